"""`python -m benchmarks.scale`: do costs and memory meet their goals with a million of each?

Exits with 1 when a goal is missed at full scale.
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
from benchmarks.server import Server, add_server_options, own_server

OUTPUT = Path(__file__).parent / "scale.json"
GROUP_COUNTS = (100, 10_000, 1_000_000)
DEPTHS = (100, 1_000_000)
ROUNDS = 3

COST_RATIO = 1.3
MEMORY = [
    Goal("memory_per_message_beyond_payload", 90),
    Goal("memory_per_group_beyond_payload", 450),
    *(Goal(f"keys_left_by_{unit}s", 0) for unit in backlog_memory.GROUPS),
    # Less than a pointer per message, so the worker keeps nothing of it.
    *(Goal(f"worker_growth_per_{unit}", 5) for unit in backlog_memory.GROUPS),
]


def main(arguments: Sequence[str] | None = None) -> int:
    """Measure what the command line asks for, print and write it; return the exit code."""
    options = parser().parse_args(arguments)
    with own_server(options.server, options.connect) as server:
        found = measure(server, options.scale)
    report.write(found, options.output)
    lines = (report.headline(found), report.table(found), report.LEGEND, goals.table(found))
    print(*lines, sep="\n\n")
    return goals.exit_code(found)


def parser() -> argparse.ArgumentParser:
    """Return the command line's options."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.scale", description=__doc__)
    parser.add_argument("--scale", type=float, default=1.0, help="share of the full load (1.0)")
    add_server_options(parser)
    parser.add_argument("--output", type=Path, default=OUTPUT, help="the JSON file to write")
    return parser


def measure(server: Server, scale: float) -> Report:
    """Return what was found, the goals included, ready for JSON."""
    bench = new_bench(server, scale=scale)
    by_groups = group_scaling.by_groups([bench.scaled(count) for count in GROUP_COUNTS])
    by_depth = group_scaling.by_depth([bench.scaled(count) for count in DEPTHS])
    compared = [
        *group_scaling.figures("groups", by_groups),
        *group_scaling.figures("depth", by_depth),
    ]
    comparisons = [*group_scaling.comparisons(by_groups), *group_scaling.comparisons(by_depth)]
    # The backlogs first: the crowds stay in the server, which would still be busy with them.
    rounds = [
        *measure_all(bench, backlog_memory.figures(), times=1),
        *measure_all(bench, compared, times=ROUNDS),
    ]
    found = report.build(rounds, comparisons, server=server.describe(), scale=scale)
    costs = [Goal(comparison.name, COST_RATIO) for comparison in comparisons]
    return goals.judged(found, [*MEMORY, *costs])


if __name__ == "__main__":
    sys.exit(main())
