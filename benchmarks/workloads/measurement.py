"""Publish a workload's backlog and measure one worker process while it handles the backlog."""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from benchmarks.metrics import MESSAGES_PER_SECOND, Bench, Reading
from benchmarks.peers.base_program import Job
from benchmarks.peers.environments import Environment
from benchmarks.peers.processes import running
from benchmarks.workloads.catalogue import BATCH_SIZE, WORKLOADS, Workload
from benchmarks.workloads.project import get_environment
from support.databases import PostgreSQL
from support.proxy import Proxy

TIMEOUT_SECONDS = 120.0
# Measure between these fractions of the backlog, to exclude worker startup and idle time.
WARM, NEARLY_DRAINED = 0.1, 0.9


@contextlib.contextmanager
def temporary_database() -> Iterator[dict[str, Any]]:
    """Run PostgreSQL without fsync delays, and yield its settings."""
    with tempfile.TemporaryDirectory(prefix="groupqueue-workloads-") as name:
        folder = Path(name)
        folder.chmod(0o711)  # The database may run as another user.
        database = PostgreSQL(folder / "postgresql", "-c", "fsync=off")
        try:
            yield database.settings()
        finally:
            database.kill()


def measure(
    workload: Workload, database: Mapping[str, Any] | None, bench: Bench
) -> Sequence[Reading]:
    """Return the worker's rate, its CPU time per message and its number of threads."""
    workload = _scale(workload, bench)
    environment = get_environment(workload, database)
    job = get_job(workload, bench.server.url(), bench.scaled_seconds(workload.seconds))
    run_program(environment, job)
    with contextlib.ExitStack() as stack:
        url = job.url
        if workload.latency_seconds:
            proxy = stack.enter_context(Proxy(bench.server.port, raw=True))
            proxy.delay(workload.latency_seconds, ["requests"])
            url = proxy.url
        result = run_program(environment, job._replace(role="work", url=url))
    name, messages = workload.name, result["messages"]
    rate = messages / result["seconds"]
    return [
        Reading(name, rate, MESSAGES_PER_SECOND),
        Reading(f"{name}_cpu", result["cpu_seconds"] / messages * 1e6, "µs"),
        Reading(f"{name}_threads", result["threads"], "threads"),
        *(
            Reading(f"{other.name}_baseline", other.add_wait(rate), MESSAGES_PER_SECOND)
            for other in WORKLOADS
            if other.baseline == name and other.wait_seconds
        ),
    ]


def get_job(workload: Workload, url: str, seconds: float) -> Job:
    """Return the job that publishes a workload, with the window in which its worker is measured."""
    backlog = workload.groups * workload.depth
    if workload.is_drained:
        # The busiest group finishes last and alone, so any cutoff would omit the slowest part.
        return Job(
            "publish", url, "small", backlog, TIMEOUT_SECONDS, warm_up_count=0, warm_up_seconds=0
        )
    return Job(
        "publish",
        url,
        "small",
        count=int(backlog * NEARLY_DRAINED),
        seconds=seconds,
        warm_up_count=int(backlog * WARM),
        warm_up_seconds=seconds / 2,
    )


def run_program(environment: Environment, job: Job) -> dict[str, Any]:
    """Run a program until it sends its result."""
    with running(environment, job) as program:
        program.read_result(TIMEOUT_SECONDS)  # The first line only describes the settings.
        return program.read_result(TIMEOUT_SECONDS)


def _scale(workload: Workload, bench: Bench) -> Workload:
    """Scale the number of groups or the number of messages per group, whichever is greater."""
    if workload.depth > workload.groups:
        return workload._replace(depth=bench.scaled(workload.depth))
    # The warm-up must not use up the backlog, even if it ends with a full batch.
    min_groups = 3 * BATCH_SIZE if "across" in workload.topic else 1
    return workload._replace(groups=max(bench.scaled(workload.groups), min_groups))
