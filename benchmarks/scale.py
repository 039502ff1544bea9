"""Check the cost and memory goals with a million groups and a million messages.

Exits with status 1 if a goal is missed at full scale.
"""

from __future__ import annotations

import argparse
import re
import sys
from collections.abc import Sequence

from benchmarks import backlog_memory, goals, group_scaling, report
from benchmarks.goals import Goal
from benchmarks.metrics import new_bench
from benchmarks.report import Report
from benchmarks.run import measure_all
from benchmarks.server import Server, add_server_options, temporary_server

GROUP_COUNTS = (100, 10_000, 1_000_000)
DEPTHS = (100, 1_000_000)
ROUNDS = 3

MAX_COST_RATIO = 1.3
MEMORY_GOALS = {
    Goal("memory_per_message_beyond_payload", 90): "Server memory per message (bytes)",
    Goal("memory_per_group_beyond_payload", 450): "Server memory per one-message group (bytes)",
    Goal("keys_left_by_messages", 0): "Keys left after draining 10,000 groups",
    Goal("keys_left_by_groups", 0): "Keys left after draining a million groups",
    # The limit is smaller than a pointer, so any per-message leak exceeds it.
    Goal("worker_growth_per_message", 5): "Growth of a worker per message (bytes)",
    Goal("worker_growth_per_group", 5): "Growth of a worker per one-message group (bytes)",
}


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the benchmarks, output the report and return the exit code."""
    options = build_parser().parse_args(arguments)
    with temporary_server(options.server, options.connect) as server:
        result = measure(server, options.scale)
    tables = {"scale": format_goals(result)}
    report.write(result | {"tables": tables}, options.output)
    lines = (report.headline(result), report.format_table(result), report.LEGEND, *tables.values())
    print(*lines, sep="\n\n")
    return goals.exit_code(result)


def build_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.scale", description=__doc__)
    report.add_options(parser, "scale", rounds=False)
    add_server_options(parser)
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


def format_goals(result: Report) -> str:
    """Format the goals as a Markdown table."""
    titles = {goal.name: title for goal, title in MEMORY_GOALS.items()}
    rows = [["Measurement", "Result", "Limit"]]
    for name, goal in result["goals"].items():
        if name not in titles:
            step, size, unit, smallest = re.findall(r"(.+)_cost_at_(.+)_(.+)_to_(.+)", name)[0]
            titles[name] = f"Time to {step} with {int(size):,} {unit}, relative to {smallest}"
        limit = f"{goal['limit']:g}" + ("" if goal["met"] else " (missed)")
        rows.append([titles[name], f"{round(goal['found'], 2):g}", limit])
    return report.format_markdown(rows)


if __name__ == "__main__":
    sys.exit(main())
