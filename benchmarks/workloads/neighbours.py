"""Measure whether a task's options delay an unrelated task, with 1 and 8 web processes."""

from __future__ import annotations

import argparse
import os
import statistics
import sys

import django

from benchmarks import report
from benchmarks.goals import Goal
from benchmarks.workloads.servers import running_servers

WEB_PROCESSES = (1, 8)
GOAL = Goal("start_ratio", 1.5)
"""The limit on the unrelated task's median start, relative to the case without options."""


def main() -> int:
    """Measure several rounds, print a table and write a report."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.workloads.neighbours", description=__doc__
    )
    report.add_options(parser, "neighbours")
    options = parser.parse_args()
    with running_servers(fsync="on") as (plain_project, _):
        project = plain_project._replace(handlers="notes", queues=(("default", "production"),))
        os.environ.update(project.variables)
        django.setup()
        from benchmarks.workloads.neighbour_measurement import measure  # noqa: PLC0415 - models

        starts_ms = measure(project, WEB_PROCESSES, options.rounds, options.scale)

    baseline = next(iter(starts_ms))
    header = ["Options of the other task"]
    for count in WEB_PROCESSES:
        header += [f"{count} {'process' if count == 1 else 'processes'} (ms)", "Ratio"]
    rows = [header]
    ratios = {}
    for case, by_count in starts_ms.items():
        row = [case]
        for count, rounds in by_count.items():
            ratio = statistics.median(rounds) / statistics.median(starts_ms[baseline][count])
            row += [report.format_spread(rounds, 1), "" if case == baseline else f"{ratio:.2f}"]
            ratios[case, count] = ratio
        rows.append(row)
    table = report.format_markdown(rows)
    report.write({"starts_ms": starts_ms, "tables": {"neighbours": table}}, options.output)
    print(table)
    (case, count), highest = max(ratios.items(), key=lambda item: item[1])
    outcome = "met" if GOAL.is_met(highest) else "missed"
    print(
        f"Goal {outcome}: the highest {GOAL.name} is {highest:.2f}"
        f" ({case}; web processes: {count}); the limit is {GOAL.limit}"
    )
    return 0


if __name__ == "__main__":
    sys.exit(main())
