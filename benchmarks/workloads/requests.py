"""Count a message's round trips in a request and its WAL, compared with Procrastinate.

Requires PostgreSQL 15 to 17.
"""

from __future__ import annotations

import argparse
import bisect
import contextlib
import statistics
import sys
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from benchmarks import report
from benchmarks.peers.base_program import Job
from benchmarks.peers.catalogue import OURS, Peer
from benchmarks.peers.environments import Environment
from benchmarks.peers.processes import running
from benchmarks.workloads import wal
from benchmarks.workloads.contenders import (
    DURABLE,
    END_TO_END,
    INLINE_TASK,
    OUTBOX,
    PROCRASTINATE,
    TASK,
    configure,
    measure_rounds,
)
from benchmarks.workloads.project import Project
from benchmarks.workloads.servers import add_latency, connect, reset, running_servers
from support.servers import wait_until

PROGRAM = "benchmarks.workloads.programs.requests"
GROUPS, MIN_GROUPS = 50, 10
DEPTH = 10
"""The number of messages per group."""
WARM_UP_REQUESTS = 3
TIMEOUT_SECONDS = 120.0
DATABASE_SETTINGS = {
    "fsync": "on",
    # Background work would add flushes and full-page images at unpredictable times.
    "autovacuum": "off",
    "checkpoint_timeout": "1d",
    "max_wal_size": "10GB",
    "wal_writer_delay": "10s",
}
NAMES = {
    "outbox": OUTBOX,
    "durable": DURABLE,
    "task": TASK,
    "inline": INLINE_TASK,
    "procrastinate": PROCRASTINATE.name,
}
UNFINISHED = {
    OURS: "SELECT FROM groupqueue_outbox_outgoingmessage"
    " UNION ALL SELECT FROM groupqueue_outbox_keptmessage",
    "procrastinate": "SELECT FROM procrastinate_jobs WHERE status <> 'succeeded'",
}
# The heading and the decimal places of each column.
COLUMNS = {
    "database_round_trips": ("Added round trips to PostgreSQL", 1),
    "redis_round_trips": ("To Redis", 1),
    "flushes": ("Flushes", 1),
    "wal_bytes": ("WAL bytes", 0),
    "vacuum_bytes": ("WAL bytes of vacuum", 0),
}

Figures = dict[str, float]


def main() -> int:
    """Measure each variant and print a table."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.workloads.requests", description=__doc__
    )
    report.add_options(parser, "requests")
    parser.add_argument("--only", nargs="+", choices=NAMES, default=list(NAMES))
    parser.add_argument(
        "--breakdown", action="store_true", help="attribute the WAL of the backlog to its sources"
    )
    options = parser.parse_args()
    groups = max(round(GROUPS * options.scale), MIN_GROUPS)
    extra = {"shared_preload_libraries": "pg_stat_statements"} if options.breakdown else {}
    with running_servers(**DATABASE_SETTINGS, **extra) as (base, _):

        def measure(contender: Peer, environment: Environment) -> Figures:
            project = configure(base, contender)._replace(handlers="notes")
            with contextlib.ExitStack() as stack:
                return Run(stack, project, environment, groups).measure(breakdown=options.breakdown)

        names = [NAMES[name] for name in options.only]
        result = measure_rounds(END_TO_END, names, options.rounds, measure)
    table = _format_table(result["rounds"])
    report.write(result | {"tables": {"requests": table}}, options.output)
    print(table)
    return int(bool(result["failures"]))


class Run:
    """The measurements of one variant."""

    def __init__(
        self, stack: contextlib.ExitStack, project: Project, environment: Environment, groups: int
    ) -> None:
        assert project.database is not None
        self._project = project
        self._environment = environment._replace(command=(environment.command[0], "-m", PROGRAM))
        self._groups = groups
        self._connection = stack.enter_context(connect(project.database))
        self._site, self._round_trips = stack.enter_context(add_latency(project, 0))

    def measure(self, *, breakdown: bool) -> Figures:
        """Publish all messages, let the relay see them, and then handle them.

        No worker runs during the requests, because PostgreSQL counts the flushes of all processes.
        """
        baseline, count = self._prepare(), self._groups * DEPTH
        if breakdown:
            wal.start_breakdown(self._connection)
        start = wal.get_position(self._connection)
        result = self._run_step("publish_backlog", count)
        if self._project.library == OURS:
            self._run_step("relay")
        self._work(count)
        end = wal.get_position(self._connection)
        if breakdown:
            self._print_breakdown(start, end, count)
        _, *flushes = result["flushes"]
        figures = self._compare(result["periods"][self._groups :], baseline)
        figures |= {"flushes": statistics.mean(flushes), "wal_bytes": (end - start) / count}
        return figures | {"vacuum_bytes": self._vacuum() / count}

    def _prepare(self) -> Figures:
        """Create empty tables, and return the figures of a request that publishes nothing."""
        reset(self._project)
        baseline = self._summarize(self._run_step("prepare", self._groups)["periods"])
        self._connection.execute("TRUNCATE workloads_note")
        return baseline

    def _run_step(self, name: str, count: int = 0) -> dict[str, Any]:
        environment = self._site.apply_to(self._environment)
        with running(environment, self._get_job(name, count)) as program:
            program.read_result(TIMEOUT_SECONDS)  # The first line only describes the settings.
            return program.read_result(TIMEOUT_SECONDS)

    def _work(self, count: int) -> None:
        """Run a worker until it has finished `count` messages."""
        unfinished = UNFINISHED[self._project.library]
        query = f"SELECT count(*) = %s AND NOT EXISTS ({unfinished}) FROM workloads_note"  # noqa: S608

        def is_finished() -> bool:
            time.sleep(0.2)
            [(result,)] = self._connection.execute(query, [2 * count])
            return bool(result)

        with running(self._project.apply_to(self._environment), self._get_job("work", count)):
            wait_until(is_finished, f"{count} messages to finish", seconds=TIMEOUT_SECONDS)

    def _get_job(self, step: str, count: int) -> Job:
        return Job(step, "", "", count, 0, 0, 0, options=(("groups", self._groups),))

    def _compare(self, periods: Sequence[Sequence[float]], baseline: Figures) -> Figures:
        return {name: value - baseline[name] for name, value in self._summarize(periods).items()}

    def _summarize(self, periods: Sequence[Sequence[float]]) -> Figures:
        periods = periods[WARM_UP_REQUESTS:]
        return {
            f"{server}_round_trips": statistics.mean(
                bisect.bisect(times, end) - bisect.bisect(times, start) for start, end in periods
            )
            for server, times in self._round_trips.items()
        }

    def _vacuum(self) -> int:
        """Vacuum the project's tables, and return the bytes that this adds to the log."""
        tables = self._connection.execute("SELECT relname FROM pg_stat_user_tables").fetchall()
        start = wal.get_position(self._connection)
        self._connection.execute(f"VACUUM {', '.join(name for (name,) in tables)}")
        return wal.get_position(self._connection) - start

    def _print_breakdown(self, start: int, end: int, count: int) -> None:
        statements = wal.count_by_statement(self._connection)
        records, relations = wal.count_by_record(self._connection, start, end), Counter[str]()
        for (relation, _), size in records.items():
            relations[relation] += size
        by_record = Counter({": ".join(key): size for key, size in records.items()})
        sections = {"Table or index": relations, "Record": by_record, "Statement": statements}
        for heading, sizes in sections.items():
            rows = [(name, f"{size / count:,.0f}") for name, size in sizes.most_common()]
            rows = [(heading, "Bytes per message"), *(row for row in rows if row[1] != "0")]
            print(report.format_rows(rows, left=(0,)), end="\n\n")


def _format_table(rounds: Mapping[str, Sequence[Figures]]) -> str:
    rows = [["Queue", *(heading for heading, _ in COLUMNS.values())]]
    for name, measured in rounds.items():
        cells = (
            report.format_spread([figures[key] for figures in measured], digits)
            for key, (_, digits) in COLUMNS.items()
        )
        rows.append([name, *cells])
    return report.format_markdown(rows)


if __name__ == "__main__":
    sys.exit(main())
