"""Measure what a task with the production settings costs Redis, from enqueuing to its result."""

from __future__ import annotations

import argparse
import shutil
import sys
import tempfile
from pathlib import Path

from benchmarks import report
from benchmarks.capacity import profiled_server, read_instructions
from benchmarks.peers.environments import Environment
from benchmarks.peers.processes import running
from benchmarks.workloads.deposit_job import Job
from benchmarks.workloads.deposit_measurement import TIMEOUT_SECONDS
from benchmarks.workloads.measurement import PROGRAM
from benchmarks.workloads.project import Project
from benchmarks.workloads.servers import reset, running_servers

CASES = ("Alone, to an idle worker", "Under load, to a busy worker")
TASKS = 400


def main() -> None:
    """Measure each case, print a table and write a report."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.workloads.task_capacity", description=__doc__
    )
    report.add_options(parser, "task_capacity")
    options = parser.parse_args()
    count = max(1, round(TASKS * options.scale))
    with running_servers() as (project, _):
        rounds = [measure(project, count) for _ in range(options.rounds)]
        instructions = _count_instructions(project, count) if shutil.which("valgrind") else []
    if not instructions:
        print("Skipping the instruction counts: Valgrind is not installed", file=sys.stderr)
    rows = [["A task is sent", "Tasks per second", "Server CPU µs", "Instructions"]]
    for index, case in enumerate(CASES):
        times_us = [seconds[index] / count * 1e6 for seconds in rounds]
        rates = report.format_spread([1e6 / time_us for time_us in times_us])
        total = report.format_number(instructions[index] if instructions else 0)
        rows.append([case, rates, report.format_median(times_us), total])
    table = report.format_markdown(rows, without=() if instructions else ("Instructions",))
    figures = {"tasks": count, "cpu_seconds": rounds, "instructions": instructions}
    report.write({"figures": figures, "tables": {"task_capacity": table}}, options.output)
    print(table)


def measure(project: Project, count: int) -> list[float]:
    """Return the server's CPU seconds for each case."""
    project = project._replace(handlers="notes", queues=(("default", "production"),))
    reset(project)
    command = (sys.executable, "-m", "benchmarks.workloads.programs.task_capacity")
    environment = project.apply_to(Environment(command, PROGRAM.variables, {}))
    job = Job("", count, 1)
    with running(environment, job) as publisher:
        publisher.read_result(TIMEOUT_SECONDS)  # The tables exist.
        with running(environment, job._replace(role="work")):
            return [publisher.read_result(TIMEOUT_SECONDS)["cpu_seconds"] for _ in CASES]


def _count_instructions(project: Project, count: int) -> list[float]:
    with tempfile.TemporaryDirectory() as name, profiled_server(Path(name)) as server:
        measure(project._replace(url=server.url()), count)
        return [read_instructions(Path(name), index) / count for index in range(len(CASES))]


if __name__ == "__main__":
    main()
