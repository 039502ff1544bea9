"""Check the cost and memory goals with a million groups and a million messages.

Exits with status 1 if a goal is missed at full scale.
"""

from __future__ import annotations

import argparse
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
    Goal("memory_per_message_beyond_payload", 90): "Bytes per message",
    Goal("memory_per_group_beyond_payload", 450): "Bytes per one-message group",
}
LEAK_GOALS = (
    Goal("keys_left_by_messages", 0),
    Goal("keys_left_by_groups", 0),
    # The limit is smaller than a pointer, so any per-message leak exceeds it.
    Goal("worker_growth_per_message", 5),
    Goal("worker_growth_per_group", 5),
)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the benchmarks, output the report and return the exit code."""
    options = build_parser().parse_args(arguments)
    with temporary_server(options.server, options.connect) as server:
        result = measure(server, options.scale, drains=not options.no_drain)
    tables = {"scale": format_rates(result), "memory": format_memory(result)}
    report.write(result | {"tables": tables}, options.output)
    lines = (report.headline(result), report.format_table(result), report.LEGEND, *tables.values())
    print(*lines, sep="\n\n")
    for name, goal in result["goals"].items():
        if not goal["met"]:
            print(f"missed: {name} is {goal['found']:g}, but the limit is {goal['limit']:g}")
    return goals.exit_code(result)


def build_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.scale", description=__doc__)
    report.add_options(parser, "scale", rounds=False)
    parser.add_argument("--no-drain", action="store_true", help="skip the checks for leaks")
    add_server_options(parser)
    return parser


def measure(server: Server, scale: float, *, drains: bool) -> Report:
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
        *measure_all(bench, backlog_memory.get_benchmarks(drains=drains), times=1),
        *measure_all(bench, benchmarks, times=ROUNDS),
    ]
    result = report.build(rounds, comparisons, server=server.describe(), scale=scale)
    costs = [Goal(comparison.name, MAX_COST_RATIO) for comparison in comparisons]
    return goals.evaluate(result, [*MEMORY_GOALS, *(LEAK_GOALS if drains else ()), *costs])


def format_rates(result: Report) -> str:
    """Format the rates of single claims and publishes in each dataset as a Markdown table."""
    figures = result["figures"]
    rows = [["Shard contents", "Claims per second", "Publishes per second"]]
    for name in (key.removeprefix("claim_at_") for key in figures if key.startswith("claim_at_")):
        size, unit = name.split("_")
        title = f"{int(size):,} {unit}" + (" in one group" if unit == "messages" else "")
        rates = (figures[f"{step}_at_{name}"]["rounds"] for step in ("claim", "publish"))
        rows.append([title, *map(report.format_spread, rates)])
    return report.format_markdown(rows)


def format_memory(result: Report) -> str:
    """Format the memory use as a Markdown table."""
    cells = [f"{result['goals'][goal.name]['found']:,.0f}" for goal in MEMORY_GOALS]
    return report.format_markdown([[*MEMORY_GOALS.values()], cells])


if __name__ == "__main__":
    sys.exit(main())
