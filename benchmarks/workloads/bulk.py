"""Compare the publisher's CPU time for enqueuing many tasks outside a transaction."""

from __future__ import annotations

import argparse
import sys

from benchmarks import report
from benchmarks.peers.catalogue import Peer
from benchmarks.peers.environments import Environment
from benchmarks.peers.processes import running
from benchmarks.workloads.contenders import BULK, configure, measure_rounds
from benchmarks.workloads.deposit_job import Job
from benchmarks.workloads.deposit_measurement import TIMEOUT_SECONDS, Figures
from benchmarks.workloads.project import Project
from benchmarks.workloads.servers import reset, running_servers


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
    """Enqueue one task for each account, without a worker."""
    count = max(1, round(dict(contender.options)["tasks"] * scale))
    job = Job("", count, 1, options=contender.options, role="enqueue")
    reset(project)
    with running(configure(project, contender).apply_to(environment), job) as publisher:
        cpu_seconds = publisher.read_result(TIMEOUT_SECONDS)["cpu_seconds"]
    return {"tasks": count, "cpu_us": cpu_seconds / count * 1e6}


if __name__ == "__main__":
    sys.exit(main())
