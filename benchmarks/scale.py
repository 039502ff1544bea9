"""Check the cost and memory goals with a million groups and a million messages.

Exits with status 1 if a goal is missed at full scale.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path

from benchmarks import backlog_memory, goals, group_scaling, report
from benchmarks.goals import Goal
from benchmarks.metrics import new_bench
from benchmarks.report import Report
from benchmarks.run import measure_all
from benchmarks.server import Server, add_server_options, temporary_server

OUTPUT = Path(__file__).parent / "scale.json"
GROUP_COUNTS = (100, 10_000, 1_000_000)
DEPTHS = (100, 1_000_000)
ROUNDS = 3

MAX_COST_RATIO = 1.3
MEMORY_GOALS = [
    Goal("memory_per_message_beyond_payload", 90),
    Goal("memory_per_group_beyond_payload", 450),
    *(Goal(f"keys_left_by_{unit}s", 0) for unit in backlog_memory.GROUPS),
    # The limit is smaller than a pointer, so any per-message leak exceeds it.
    *(Goal(f"worker_growth_per_{unit}", 5) for unit in backlog_memory.GROUPS),
]


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the benchmarks, output the report and return the exit code."""
    options = build_parser().parse_args(arguments)
    with temporary_server(options.server, options.connect) as server:
        result = measure(server, options.scale)
    report.write(result, options.output)
    lines = (
        report.headline(result),
        report.format_table(result),
        report.LEGEND,
        goals.format_table(result),
    )
    print(*lines, sep="\n\n")
    return goals.exit_code(result)


def build_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.scale", description=__doc__)
    parser.add_argument("--scale", type=float, default=1.0, help="load factor (default: 1.0)")
    add_server_options(parser)
    parser.add_argument("--output", type=Path, default=OUTPUT, help="the JSON file to write")
    return parser


def measure(server: Server, scale: float) -> Report:
    """Run the benchmarks and return the report, including the goals."""
    bench = new_bench(server, scale=scale)
    by_groups = group_scaling.by_groups([bench.scaled(count) for count in GROUP_COUNTS])
    by_depth = group_scaling.by_depth([bench.scaled(count) for count in DEPTHS])
    benchmarks = [
        *group_scaling.get_benchmarks("groups", by_groups),
        *group_scaling.get_benchmarks("depth", by_depth),
    ]
    comparisons = [*group_scaling.comparisons(by_groups), *group_scaling.comparisons(by_depth)]
    # Measure memory first, because the scaling datasets stay on the server and would distort it.
    rounds = [
        *measure_all(bench, backlog_memory.get_benchmarks(), times=1),
        *measure_all(bench, benchmarks, times=ROUNDS),
    ]
    result = report.build(rounds, comparisons, server=server.describe(), scale=scale)
    costs = [Goal(comparison.name, MAX_COST_RATIO) for comparison in comparisons]
    return goals.evaluate(result, [*MEMORY_GOALS, *costs])


if __name__ == "__main__":
    sys.exit(main())
