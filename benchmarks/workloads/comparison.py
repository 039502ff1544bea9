"""Compare queues with a handler that reads and writes a PostgreSQL row. Requires Linux."""

from __future__ import annotations

import argparse
import sys
import tempfile
from collections.abc import Mapping, Sequence

from benchmarks import report
from benchmarks.peers.catalogue import OURS
from benchmarks.workloads.contenders import CONTENDERS, DURABLE, PROCRASTINATE, measure_rounds
from benchmarks.workloads.deposit_job import Job
from benchmarks.workloads.deposit_measurement import Figures, measure
from benchmarks.workloads.servers import running_servers

ACCOUNTS, DEPTH = 150, 5
# These queues also keep their messages in PostgreSQL and deliver them at least once.
COMPARED_WITH_DURABLE = (f"{DURABLE} and once", PROCRASTINATE.name, "DBOS", "django-tasks-db")
CPU_COLUMNS = {
    "handler_microseconds": "Handler",
    "worker_microseconds": "Worker",
    "redis_microseconds": "Redis",
    "postgresql_microseconds": "PostgreSQL",
    "total_microseconds": "Total CPU µs",
}
NOT_IN_MANUAL = ("Handler", "Worker", "Redis", "PostgreSQL", "Overlapping")
LEGEND = "The columns from Handler to Total show CPU time in µs per message."


def main() -> int:
    """Measure each queue in several rounds, print a table and write a report."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.workloads.comparison", description=__doc__
    )
    report.add_options(parser, "postgresql")
    parser.add_argument("--only", nargs="+", default=["*"], help="peers to run, such as 'Cel*'")
    options = parser.parse_args()
    with running_servers() as (project, servers), tempfile.NamedTemporaryFile() as journal:
        job = Job(journal.name, max(round(ACCOUNTS * options.scale), 1), DEPTH)
        result = measure_rounds(
            CONTENDERS,
            [OURS, *options.only],
            options.rounds,
            lambda contender, found: measure(contender, found, job, project, servers),
        )
    tables = {"postgresql": format_table(result["rounds"], without=NOT_IN_MANUAL)}
    report.write(result | {"tables": tables}, options.output)
    print(format_table(result["rounds"]), LEGEND, sep="\n\n")
    return int(bool(result["failures"]))


def format_table(rounds: Mapping[str, Sequence[Figures]], *, without: Sequence[str] = ()) -> str:
    """Format the results as a Markdown table. Counts are totals of all rounds."""
    header = ["Queue", "Messages per second", "Baseline", "Ratio", *CPU_COLUMNS.values()]
    rows = [[*header, "Overlapping", "Out of order"]]
    for name, measured in rounds.items():
        values = {key: [figures[key] for figures in measured] for key in measured[0]}
        baseline, comparison = DURABLE if name in COMPARED_WITH_DURABLE else OURS, ["", ""]
        if baseline != name and baseline in rounds:
            baseline_rates = [figures["per_second"] for figures in rounds[baseline]]
            comparison = [baseline, report.format_ratio(values["per_second"], baseline_rates)]
        costs = (report.format_median(values[key]) for key in CPU_COLUMNS)
        counts = (
            f"{sum(values[key]):,} of {sum(values['handled']):,}"
            for key in ("overlapping", "out_of_order")
        )
        rows.append(
            [name, report.format_spread(values["per_second"]), *comparison, *costs, *counts]
        )
    return report.format_markdown(rows, without=without)


if __name__ == "__main__":
    sys.exit(main())
