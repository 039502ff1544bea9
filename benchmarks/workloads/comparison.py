"""Compare queues with a handler that reads and writes a PostgreSQL row. Requires Linux."""

from __future__ import annotations

import argparse
import statistics
import sys
import tempfile
from collections.abc import Mapping, Sequence

from benchmarks import report
from benchmarks.metrics import limit_rounds
from benchmarks.peers.catalogue import OURS
from benchmarks.peers.processes import ProgramFailed
from benchmarks.workloads.contenders import prepare_contenders
from benchmarks.workloads.deposit_job import Job
from benchmarks.workloads.deposit_measurement import Figures, measure
from benchmarks.workloads.servers import running_servers

ACCOUNTS, DEPTH = 1000, 5
# The heading and number format of each column.
COLUMNS = {
    "per_second": ("Messages per second", ",.0f"),
    "ours": ("Ratio", ".2f"),
    "handler_microseconds": ("Handler", ",.0f"),
    "worker_microseconds": ("Worker", ",.0f"),
    "redis_microseconds": ("Redis", ",.0f"),
    "postgresql_microseconds": ("PostgreSQL", ",.0f"),
    "total_microseconds": ("Total CPU µs", ",.0f"),
    "handled": ("Handled", ",.0f"),
    "overlapping": ("Overlapping", ",.0f"),
    "out_of_order": ("Out of order", ",.0f"),
}
NOT_IN_MANUAL = ("Handler", "Worker", "Redis", "PostgreSQL", "Handled", "Overlapping")
SUMMED = ("handled", "overlapping", "out_of_order")
LEGEND = "The columns from Handler to Total show CPU time in µs per message."


def main() -> int:
    """Measure each queue in several rounds, print a table and write a report."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.workloads.comparison", description=__doc__
    )
    report.add_options(parser, "postgresql", minutes=True)
    parser.add_argument("--only", nargs="+", default=["*"], help="peers to run, such as 'Cel*'")
    options = parser.parse_args()
    prepared = list(prepare_contenders(options.only))
    rounds: dict[str, list[Figures]] = {}
    has_failed = False
    with running_servers() as (project, servers), tempfile.NamedTemporaryFile() as journal:
        job = Job(journal.name, max(round(ACCOUNTS * options.scale), 1), DEPTH)
        for number in limit_rounds(options.rounds, options.minutes):
            for contender, environment in reversed(prepared) if number % 2 else prepared:
                print(f"round {number + 1}: {contender.name}", file=sys.stderr)
                try:
                    figures = measure(contender, environment, job, project, servers)
                except ProgramFailed as error:
                    print(f"{contender.name} failed: {error}", file=sys.stderr)
                    has_failed = True
                else:
                    rounds.setdefault(contender.name, []).append(figures)
    summaries = summarize(rounds)
    table = format_table(summaries, without=NOT_IN_MANUAL)
    tables = {"postgresql": report.format_with_rounds(table, len(rounds[OURS]))}
    versions = {contender.name: environment.versions for contender, environment in prepared}
    result = {"figures": summaries, "rounds": rounds, "versions": versions, "tables": tables}
    report.write(result, options.output)
    print(format_table(summaries), LEGEND, sep="\n\n")
    return int(has_failed)


def summarize(rounds: Mapping[str, Sequence[Figures]]) -> dict[str, Figures]:
    """Combine each queue's rounds. The ratio and the total are calculated from the medians."""
    summaries = {
        name: {
            key: (sum if key in SUMMED else statistics.median)(row[key] for row in measured)
            for key in measured[0]
        }
        for name, measured in rounds.items()
    }
    for figures in summaries.values():
        parts = [round(value) for key, value in figures.items() if key.endswith("_microseconds")]
        figures["total_microseconds"] = sum(parts)
        figures["ours"] = summaries[OURS]["per_second"] / figures["per_second"]
    return summaries


def format_table(summaries: Mapping[str, Figures], *, without: Sequence[str] = ()) -> str:
    """Format the results as a Markdown table."""
    rows = [["Queue", *(heading for heading, _ in COLUMNS.values())]]
    for name, figures in summaries.items():
        rows.append([name, *(f"{figures[key]:{spec}}" for key, (_, spec) in COLUMNS.items())])
    return report.format_markdown(rows, without=without)


if __name__ == "__main__":
    sys.exit(main())
