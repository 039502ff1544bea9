"""Publish a workload's backlog and measure one worker process while it handles the backlog."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Sequence
from typing import Any

from benchmarks.metrics import MESSAGES_PER_SECOND, Bench, Reading
from benchmarks.peers.base_program import Job
from benchmarks.peers.environments import Environment
from benchmarks.peers.processes import running
from benchmarks.workloads.catalogue import BATCH_SIZE, WORKLOADS, Workload
from benchmarks.workloads.project import Project
from benchmarks.workloads.servers import reset
from support.databases import PostgreSQL
from support.proxy import Proxy

TIMEOUT_SECONDS = 120.0
# Measure between these fractions of the backlog, to exclude worker startup and idle time.
WARM, NEARLY_DRAINED = 0.1, 0.9
PROGRAM = Environment(
    (sys.executable, "-m", "benchmarks.workloads.programs.workload"), dict(os.environ), versions={}
)

Database = PostgreSQL | None


def measure(workload: Workload, database: Database, bench: Bench) -> Sequence[Reading]:
    """Return the worker's rate, its CPU time per message and its number of threads."""
    workload = _scale(workload, bench)
    job = get_job(workload, bench.server.url(), bench.scaled_seconds(workload.seconds))
    publish_backlog(workload, database, job)
    with contextlib.ExitStack() as stack:
        if workload.latency_seconds:
            proxy = stack.enter_context(Proxy(bench.server.port, raw=True))
            proxy.delay(workload.latency_seconds, ["requests"])
            job = job._replace(url=proxy.url)
        result = run_worker(workload, database, job)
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


def publish_backlog(workload: Workload, database: Database, job: Job) -> None:
    """Reset the servers and publish a workload's messages."""
    project = _get_project(workload, database, job)
    reset(project)
    run_program(project.apply_to(PROGRAM), job)


def run_worker(workload: Workload, database: Database, job: Job) -> dict[str, Any]:
    """Run a workload's worker and return its result."""
    project = _get_project(workload, database, job)
    return run_program(project.apply_to(PROGRAM), job._replace(role="work"))


def run_program(environment: Environment, job: Job) -> dict[str, Any]:
    """Run a program until it sends its result."""
    with running(environment, job) as program:
        program.read_result(TIMEOUT_SECONDS)  # The first line only describes the settings.
        return program.read_result(TIMEOUT_SECONDS)


def _get_project(workload: Workload, database: Database, job: Job) -> Project:
    settings = database.settings() if database and workload.uses_database else None
    return Project(job.url, settings, workload=workload)


def _scale(workload: Workload, bench: Bench) -> Workload:
    """Scale the number of groups or the number of messages per group, whichever is greater."""
    if workload.depth > workload.groups:
        return workload._replace(depth=bench.scaled(workload.depth))
    # The warm-up must not use up the backlog, even if it ends with a full batch.
    min_groups = 3 * BATCH_SIZE if "across" in workload.topic else 1
    return workload._replace(groups=max(bench.scaled(workload.groups), min_groups))
