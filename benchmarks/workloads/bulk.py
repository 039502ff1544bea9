"""Compare the publisher's CPU time for enqueuing many tasks outside a transaction."""

from __future__ import annotations

import argparse
import contextlib
import sys
from collections.abc import Iterator

import redis

from benchmarks import report
from benchmarks.peers.catalogue import Peer
from benchmarks.peers.environments import Environment
from benchmarks.peers.processes import running
from benchmarks.workloads.contenders import BULK, configure, measure_rounds
from benchmarks.workloads.deposit_job import Job
from benchmarks.workloads.deposit_measurement import TIMEOUT_SECONDS, Figures
from benchmarks.workloads.project import Project
from benchmarks.workloads.servers import reset, running_servers
from support.servers import wait_until


def main() -> int:
    """Measure each way of enqueuing in several rounds, print a table and write a report."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.workloads.bulk", description=__doc__
    )
    report.add_options(parser, "bulk")
    parser.add_argument("--only", nargs="+", default=["*"], help="rows to run, such as 'Cel*'")
    options = parser.parse_args()
    with running_servers() as (project, _):
        result = measure_rounds(
            BULK,
            options.only,
            options.rounds,
            lambda contender, found: measure(contender, found, project, options.scale),
        )
    rows = [["Method", "Tasks", "CPU per task (µs)"]]
    for name, measured in result["rounds"].items():
        cpu_us = report.format_spread([figures["cpu_us"] for figures in measured], 0)
        rows.append([name, f"{measured[0]['tasks']:,}", cpu_us])
    table = report.format_markdown(rows)
    report.write(result | {"tables": {"bulk": table}}, options.output)
    print(table)
    return int(bool(result["failures"]))


def measure(contender: Peer, environment: Environment, project: Project, scale: float) -> Figures:
    """Enqueue one task for each account. No worker handles them."""
    count = max(1, round(dict(contender.options)["tasks"] * scale))
    job = Job("", count, 1, options=contender.options, role="enqueue")
    reset(project)
    environment = configure(project, contender).apply_to(environment)
    with contextlib.ExitStack() as stack:
        if "relay" in dict(contender.options):
            _enqueue(environment, job._replace(accounts=1))  # Creates the relay's tables.
            stack.enter_context(_running_relay(environment, job, project))
        cpu_seconds = _enqueue(environment, job)
    return {"tasks": count, "cpu_us": cpu_seconds / count * 1e6}


def _enqueue(environment: Environment, job: Job) -> float:
    with running(environment, job) as publisher:
        return float(publisher.read_result(TIMEOUT_SECONDS)["cpu_seconds"])


@contextlib.contextmanager
def _running_relay(environment: Environment, job: Job, project: Project) -> Iterator[None]:
    """Run a worker's relay. Without one, each task beyond 1,000 takes a second statement."""
    command = (environment.command[0], "-m", "benchmarks.workloads.relay", "default")
    with running(environment._replace(command=command), job), redis.from_url(project.url) as client:
        wait_until(lambda: client.keys("*:relay:*"), "the relay to start")
        yield


if __name__ == "__main__":
    sys.exit(main())
