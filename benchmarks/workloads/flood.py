"""Measure a flood of a task that has `concurrency`, with the production settings."""

from __future__ import annotations

import argparse
import os
import statistics
import sys

import django

from benchmarks import report
from benchmarks.goals import Goal
from benchmarks.workloads.servers import running_servers

TITLES = {
    "mails_first": "Mails that start while a new task waits",
    "rate_ratio": "Mails per second, relative to no limit",
    "median_request_ratio": "Time added to a request, relative to a grouped task (median)",
    "mean_request_ratio": "Time added to a request, relative to a grouped task (mean)",
}
GOALS = (
    Goal("mails_first", 50),
    Goal("rate_ratio", 0.9, is_minimum=True),
    Goal("median_request_ratio", 1.1),
)


def main() -> int:
    """Measure several rounds, print a table and write a report."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.workloads.flood", description=__doc__
    )
    report.add_options(parser, "flood")
    options = parser.parse_args()
    with running_servers(fsync="on") as (plain_project, _):
        project = plain_project._replace(handlers="notes", queues=(("default", "production"),))
        os.environ.update(project.variables)
        django.setup()
        from benchmarks.workloads.flood_measurement import measure  # noqa: PLC0415 - needs Django

        rounds = [measure(project, options.scale) for _ in range(options.rounds)]
    rows = [["Figure", "Result"]]
    for name, title in TITLES.items():
        digits = 2 if name.endswith("_ratio") else 0
        rows.append([title, report.format_spread([figures[name] for figures in rounds], digits)])
    table = report.format_markdown(rows)
    report.write({"rounds": rounds, "tables": {"flood": table}}, options.output)
    print(table)
    for goal in GOALS:
        value = statistics.median(figures[goal.name] for figures in rounds)
        outcome = "met" if goal.is_met(value) else "missed"
        print(f"Goal {outcome}: {goal.name} is {value:.2f}; the limit is {goal.limit}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
