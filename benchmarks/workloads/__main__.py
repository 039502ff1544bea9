"""Measure common workloads against their baselines, print a table and write a JSON report.

The exit code is 1 if a full-scale run misses a goal. The "insert" workloads require PostgreSQL.
"""

from __future__ import annotations

import argparse
import contextlib
import fnmatch
import sys
from collections.abc import Sequence
from functools import partial

from benchmarks import goals, report
from benchmarks.metrics import Benchmark, new_bench, smallest_call
from benchmarks.run import measure_all
from benchmarks.server import temporary_server
from benchmarks.workloads import results
from benchmarks.workloads.catalogue import WORKLOADS, Workload
from benchmarks.workloads.measurement import measure
from benchmarks.workloads.servers import running_database


def main(arguments: Sequence[str] | None = None) -> int:
    options = build_parser().parse_args(arguments)
    workloads = select_workloads(options.only)
    with contextlib.ExitStack() as stack:
        server = stack.enter_context(temporary_server(options.server, "tcp"))
        needs_database = any(workload.uses_database for workload in workloads)
        database = stack.enter_context(running_database()) if needs_database else None
        benchmarks = [
            Benchmark(workload.name, partial(measure, workload, database), smallest_call)
            for workload in workloads
        ]
        bench = new_bench(server, scale=options.scale)
        rounds = measure_all(bench, benchmarks, times=options.rounds)
        comparisons = results.get_comparisons(workloads)
        result = report.build(rounds, comparisons, server=server.describe(), scale=options.scale)
    result = goals.evaluate(
        result, [goal for workload in workloads for goal in results.get_goals(workload)]
    )
    tables = results.format_tables(result, workloads, without=results.NOT_IN_MANUAL)
    report.write(result | {"tables": tables}, options.output)
    print(report.headline(result), *results.format_tables(result, workloads).values(), sep="\n\n")
    return goals.exit_code(result)


def build_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.workloads", description=__doc__)
    report.add_options(parser, "workloads")
    parser.add_argument(
        "--only",
        nargs="+",
        default=["*"],
        metavar="PATTERN",
        help="workloads to measure along with their baselines, such as 'task*'",
    )
    parser.add_argument("--server", choices=("valkey", "redis"), default="valkey")
    return parser


def select_workloads(patterns: Sequence[str]) -> list[Workload]:
    """Return the workloads that match any of the patterns, plus their baseline workloads."""
    names = [workload.name for workload in WORKLOADS]
    selected: set[str | None] = set()
    for pattern in patterns:
        if not (matches := fnmatch.filter(names, pattern)):
            raise SystemExit(
                f"--only {pattern} matches no workload; choose from {', '.join(names)}"
            )
        selected.update(matches)
    for workload in reversed(WORKLOADS):  # A baseline precedes the workloads that refer to it.
        if workload.name in selected:
            selected.add(workload.baseline)
    return [workload for workload in WORKLOADS if workload.name in selected]


if __name__ == "__main__":
    sys.exit(main())
