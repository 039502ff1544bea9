"""Compare queues while requests publish at a steady rate and a worker keeps up. Requires Linux.

PostgreSQL waits for disk writes, and both servers are 1 ms away.
"""

from __future__ import annotations

import argparse
import contextlib
import statistics
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

import redis

from benchmarks import report
from benchmarks.peers.catalogue import Peer
from benchmarks.peers.environments import Environment
from benchmarks.peers.processes import ProgramFailed, running
from benchmarks.workloads import handler_log
from benchmarks.workloads.contenders import END_TO_END, NO_MESSAGE, configure, measure_rounds
from benchmarks.workloads.deposit_job import Job
from benchmarks.workloads.deposit_measurement import TIMEOUT_SECONDS, Figures, read_cpu_seconds
from benchmarks.workloads.project import Project
from benchmarks.workloads.servers import add_latency, reset, running_servers
from benchmarks.workloads.steady_requests import WARM_UP_REQUESTS

REQUESTS, MIN_REQUESTS = 150, 10
LATENCY_SECONDS = 0.001
COLUMNS = {
    "added_ms": "Added to a request (ms)",
    "start_ms": "Until the handler starts (ms)",
    "start_p95_ms": "p95 (ms)",
    "cpu_ms": "Total CPU (ms)",
}


def main() -> int:
    """Measure each queue in several rounds, print a table and write a report."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.workloads.end_to_end", description=__doc__
    )
    report.add_options(parser, "end_to_end")
    parser.add_argument("--only", nargs="+", default=["*"], help="queues to run, such as 'Cel*'")
    options = parser.parse_args()
    count = max(round(REQUESTS * options.scale), MIN_REQUESTS)
    with running_servers(fsync="on") as (project, servers):
        with redis.from_url(project.url) as client:
            client.config_set("appendfsync", "everysec")
        result = measure_rounds(
            END_TO_END,
            [NO_MESSAGE, *options.only],
            options.rounds,
            lambda contender, found: measure(contender, found, count, project, servers),
        )
    table = format_table(result["rounds"])
    report.write(result | {"tables": {"end_to_end": table}}, options.output)
    print(table)
    return int(bool(result["failures"]))


def measure(
    contender: Peer,
    environment: Environment,
    count: int,
    project: Project,
    servers: Mapping[str, int],
) -> Figures:
    """Run `count` requests and a worker. `servers` maps server names to pids."""
    has_worker = contender.name != NO_MESSAGE
    reset(project)
    with contextlib.ExitStack() as stack:
        journal = stack.enter_context(tempfile.NamedTemporaryFile(buffering=0))
        distant, _ = stack.enter_context(add_latency(project, LATENCY_SECONDS))
        environment = configure(distant, contender).apply_to(environment)
        job = Job(journal.name, WARM_UP_REQUESTS + count, 1, contender.options, role="request")
        site = stack.enter_context(running(environment, job))
        site.read_result(TIMEOUT_SECONDS)  # The tables exist.
        pids = {"site": site.pid, **servers}
        if has_worker:
            worker = stack.enter_context(running(environment, job._replace(role="work")))
            pids["worker"] = worker.pid
        site.read_result(TIMEOUT_SECONDS)  # The warm-up has ended.
        before = read_cpu_seconds()
        periods = site.read_result(TIMEOUT_SECONDS)["periods"]
        starts = _wait_for_starts(Path(journal.name), job.accounts) if has_worker else {}
        after = read_cpu_seconds()
    cpu_ms = {name: (after[pid] - before[pid]) / count * 1000 for name, pid in pids.items()}
    figures = {
        "per_second": (count - 1) / (periods[-1][1] - periods[0][1]),
        "request_ms": statistics.median(end - start for _, start, end in periods) * 1000,
        "cpu_ms": sum(cpu_ms.values()),
        **{f"{name}_cpu_ms": part for name, part in cpu_ms.items()},
    }
    if has_worker:
        waits_ms = [(starts[account] - start) * 1000 for account, start, _ in periods]
        figures["start_ms"] = statistics.median(waits_ms)
        figures["start_p95_ms"] = statistics.quantiles(waits_ms, n=20, method="inclusive")[-1]
    return figures


def format_table(rounds: Mapping[str, Sequence[Figures]]) -> str:
    """Format the results as a Markdown table, relative to the requests without a message."""
    baseline_ms = statistics.median(figures["request_ms"] for figures in rounds[NO_MESSAGE])
    rows = [["Queue", *COLUMNS.values()]]
    for name, measured in rounds.items():
        values = {key: [figures[key] for figures in measured] for key in measured[0]}
        if name != NO_MESSAGE:
            values["added_ms"] = [time_ms - baseline_ms for time_ms in values["request_ms"]]
        cells = (report.format_spread(values[key], 1) if key in values else "" for key in COLUMNS)
        rows.append([name, *cells])
    rate = min(figures["per_second"] for measured in rounds.values() for figures in measured)
    caption = (
        f"A request without a message took {baseline_ms:.1f} ms."
        f" Every round reached {rate:.0f} requests per second."
    )
    return f"{report.format_markdown(rows)}\n\n{caption}"


def _wait_for_starts(journal: Path, count: int) -> dict[int, float]:
    """Return the time at which each account's handler started."""
    starts: dict[int, float] = {}
    deadline = time.monotonic() + TIMEOUT_SECONDS
    with journal.open("rb", buffering=0) as file:
        while len(starts) < count:
            if time.monotonic() > deadline:
                raise ProgramFailed(f"only {len(starts)} of {count} messages were handled")
            time.sleep(0.01)
            starts = {entry.account: entry.started_at for entry in handler_log.read(file)} | starts
    return starts


if __name__ == "__main__":
    sys.exit(main())
