"""Benchmark queues with a handler that uses PostgreSQL. Requires Linux."""

from __future__ import annotations

import argparse
import contextlib
import fnmatch
import json
import signal
import statistics
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from benchmarks.peers.catalogue import OURS, Peer
from benchmarks.peers.environments import ROOT, Environment, Unavailable, prepare
from benchmarks.report import format_markdown
from benchmarks.work.catalogue import CONTENDERS
from benchmarks.work.measurement import Figures, measure
from benchmarks.work.workload import Job
from support.databases import PostgreSQL
from support.servers import available_kinds, start_server

# The heading and number format of each column.
COLUMNS = {
    "per_second": ("Messages per second", ",.0f"),
    "ours": ("Ratio", ".2f"),
    "handler_microseconds": ("Handler", ",.0f"),
    "worker_microseconds": ("Worker", ",.0f"),
    "redis_microseconds": ("Redis", ",.0f"),
    "postgresql_microseconds": ("PostgreSQL", ",.0f"),
    "total_microseconds": ("Total", ",.0f"),
    "handled": ("Handled", ",.0f"),
    "overlapping": ("Overlapping", ",.0f"),
    "out_of_order": ("Out of order", ",.0f"),
}
REPORTED = (*COLUMNS, "queue_percent", "busy_cores")
SUMMED = ("handled", "overlapping", "out_of_order")
LEGEND = "The columns from Handler to Total show CPU time in µs per message."


def main() -> None:
    """Measure each queue in several rounds, print a table and write a report."""
    options = _parse_options()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    prepared = list(_prepare_peers(options.only))
    rounds: dict[str, list[Figures]] = {contender.name: [] for contender, _ in prepared}
    with _servers(options.groups, options.depth) as (job, servers):
        for number in range(options.rounds):
            for contender, environment in reversed(prepared) if number % 2 else prepared:
                name, figures = contender.name, measure(contender, environment, job, servers)
                rounds[name].append({key: round(value, 2) for key, value in figures.items()})
                print(f"round {number + 1}, {name}: {figures['per_second']:.0f}/s", file=sys.stderr)
    summaries = {name: _summarize(measured, rounds[OURS]) for name, measured in rounds.items()}
    versions = {contender.name: environment.versions for contender, environment in prepared}
    report = {"figures": summaries, "rounds": rounds, "versions": versions}
    options.output.write_text(json.dumps(report, indent=1) + "\n")
    print(format_table(summaries), LEGEND, sep="\n\n")


def _parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.work", description=__doc__)
    parser.add_argument("--rounds", type=int, default=3, help="number of rounds (default: 3)")
    parser.add_argument("--groups", type=int, default=1000, help="accounts (default: 1000)")
    parser.add_argument("--depth", type=int, default=5, help="messages per account (default: 5)")
    parser.add_argument("--only", nargs="+", default=["*"], help="peers to run, such as 'Cel*'")
    parser.add_argument("--output", type=Path, default=ROOT / "benchmarks" / "work.json")
    options = parser.parse_args()
    if min(options.rounds, options.groups, options.depth) < 1:
        parser.error("--rounds, --groups and --depth must be 1 or more")
    return options


def _prepare_peers(patterns: Sequence[str]) -> Iterator[tuple[Peer, Environment]]:
    for contender in CONTENDERS:
        if any(fnmatch.fnmatch(contender.name, pattern) for pattern in (OURS, *patterns)):
            try:
                yield contender, prepare(contender)
            except Unavailable as error:
                print(f"Skipping {contender.name}: it {error}", file=sys.stderr)


@contextlib.contextmanager
def _servers(accounts: int, depth: int) -> Iterator[tuple[Job, Mapping[str, int]]]:
    """Start PostgreSQL and Redis without fsync delays.

    Yield a `Job` that uses both servers, and a mapping of the servers' names to their pids.
    """
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="groupqueue-work-")))
        folder.chmod(0o711)  # The database may run as another user.
        database = PostgreSQL(folder / "postgresql", "-c", "fsync=off", "-c", "max_connections=200")
        stack.callback(database.kill)
        server = start_server(available_kinds()[0], folder / "redis")
        stack.callback(server.kill)
        job = Job(database.settings(), server.url, str(folder / "journal"), accounts, depth)
        yield job, {"redis": server.pid, "postgresql": database.pid}


def _summarize(rounds: Sequence[Figures], ours: Sequence[Figures]) -> Figures:
    """Combine one queue's results from all rounds.

    In the result, "ours" is groupqueue's throughput divided by this queue's throughput.
    """
    compared = [
        measured | {"ours": reference["per_second"] / measured["per_second"]}
        for measured, reference in zip(rounds, ours, strict=True)
    ]
    return {
        key: round((sum if key in SUMMED else statistics.median)(row[key] for row in compared), 2)
        for key in REPORTED
    }


def format_table(summaries: Mapping[str, Figures]) -> str:
    """Format the results as they appear in docs/reference/performance.md."""
    rows = [["Queue", *(heading for heading, _ in COLUMNS.values())]]
    for name, figures in summaries.items():
        rows.append([name, *(f"{figures[key]:{spec}}" for key, (_, spec) in COLUMNS.items())])
    return format_markdown(rows)


if __name__ == "__main__":
    main()
