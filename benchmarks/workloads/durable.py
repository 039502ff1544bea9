"""Compare a durable queue with the plain outbox on PostgreSQL. Requires Linux.

The two queues take turns, so that changes in the machine's speed affect both alike. To replay a
million messages, pass `--only replay --scale 40`.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import re
import signal
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import django
import redis
from django.apps import apps
from django.core.management import call_command
from django.db import connection, transaction
from django.test.utils import CaptureQueriesContext

from benchmarks import report
from benchmarks.workloads.project import get_project
from benchmarks.workloads.servers import running_servers
from groupqueue import Outgoing, get_queue, publish, publish_many
from support.servers import guardian

QUEUES = ("outbox", "durable")
GROUPS = 1000
TURN_SECONDS = 0.1
STALL_SECONDS = 120
RATE = "(messages/s)"
KEPT_TABLE = "groupqueue_outbox_keptmessage"

Pids = Mapping[str, int]


class Row(NamedTuple):
    """One round of a measurement, by queue."""

    label: str
    figures: Mapping[str, float]
    digits: int = 0


def main() -> None:
    """Take each measurement and print a table."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.workloads.durable", description=__doc__
    )
    report.add_options(parser, "durable")
    parser.add_argument("--only", choices=("publishing", "handling", "replay"))
    options = parser.parse_args()
    cases: Sequence[tuple[str, Callable[[int], Iterator[Row]], int]] = (
        ("publishing", lambda count: _measure_publishing(count, 0), 400),
        ("publishing", lambda count: _measure_publishing(max(count // 100, 10), count), 10_000),
        ("handling", lambda count: _measure_handling(count, "plain", "one write"), 4000),
        ("handling", lambda count: _measure_handling(count, "empty", "no write"), 30_000),
        ("handling", _measure_unchecked_backlog, 15_000),
        ("replay", _measure_replay, 25_000),
    )
    rounds: dict[str, list[Row]] = {}
    with running_servers() as (project, _):
        queues = tuple((queue, queue) for queue in QUEUES)
        os.environ |= project._replace(handlers="notes", queues=queues).variables
        django.setup()
        call_command("migrate", run_syncdb=True, verbosity=0)
        for name, measure, count in [*cases] * options.rounds:
            if options.only in (None, name):
                _flush_redis()
                _execute(
                    f"TRUNCATE {KEPT_TABLE}, groupqueue_outbox_outgoingmessage, workloads_note"
                )
                for row in measure(max(100, round(count * options.scale))):
                    print(*row, sep="  ", file=sys.stderr)
                    rounds.setdefault(row.label, []).append(row)
    table = _format_table(rounds)
    report.write({"rounds": rounds, "tables": {"durable": table}}, options.output)
    print(table)


def _measure_publishing(count: int, depth: int) -> Iterator[Row]:
    """Time transactions that write a row and publish, to one group of `depth` messages if given."""
    groups = 1 if depth else GROUPS
    for queue in QUEUES:
        _fill(queue, "plain", depth, groups=1)
    notes = apps.get_model("workloads.Note").objects
    timings: dict[str, list[float]] = {queue: [] for queue in QUEUES}
    for number in range(count):
        for queue in QUEUES[:: 1 if number % 2 else -1]:
            started_at = time.perf_counter()
            with transaction.atomic():
                notes.create(number=number)
                publish("plain", number, group=f"group-{number % groups}", queue=queue)
            timings[queue].append(time.perf_counter() - started_at)
    label = f"Publishing to a group of {depth:,}" if depth else "Publishing in a transaction"
    yield Row(f"{label} {RATE}", {q: 1 / statistics.median(timings[q]) for q in QUEUES})


def _measure_handling(count: int, topic: str, label: str) -> Iterator[Row]:
    """Drain a backlog with one worker process per queue, which also maintains the kept rows."""
    for queue in QUEUES:
        _fill(queue, topic, count)
    _run_relay("durable").resign()  # A running worker checks new rows within a second.
    _execute("VACUUM ANALYZE")
    yield from _drain(count, label)


def _measure_unchecked_backlog(count: int) -> Iterator[Row]:
    """Drain a backlog that was published while no worker ran, so it must be checked as well."""
    for queue in QUEUES:
        _fill(queue, "empty", count)
    yield next(_drain(count, "no write, unchecked backlog"))


def _drain(count: int, label: str) -> Iterator[Row]:
    with _paused_programs(
        "acked", "-m", "django", "run_group_workers", "--processes=1", "-v0"
    ) as pids:
        rates = _take_turns(pids, "acked", count * 0.9)
        [(kept,)] = _execute(f"SELECT count(*) FROM {KEPT_TABLE}")  # noqa: S608
        finished = kept - (count - _get_counter("durable", "acked"))
    yield Row(f"Handling, {label} {RATE}", rates)
    yield Row(f"Cleanup lag, {label} (s)", {"durable": finished / rates["durable"]}, 1)


def _measure_replay(count: int) -> Iterator[Row]:
    """Relay unsent rows to one queue and restore the other, then poll the idle backlog."""
    _fill("durable", "plain", count)
    _fill("outbox", "plain", count, send=False)
    _flush_redis()
    with _paused_programs("published", "-m", "benchmarks.workloads.relay") as pids:
        rates = _take_turns(pids, "published", count * 0.9)
        for queue, pid in pids.items():
            os.killpg(pid, signal.SIGCONT)
            _wait_for(queue, "published", count)
        memory = {queue: _get_peak_megabytes(pid) for queue, pid in pids.items()}
    yield Row(f"Relaying or restoring {count:,} {RATE}", rates)
    yield Row(f"Peak memory for {count:,} (MB)", memory)
    polls = {queue: _measure_idle_poll(queue) for queue in QUEUES}
    for index, unit in enumerate(("queries", "kept rows read", "ms")):
        yield Row(f"Idle poll with {count:,} ({unit})", {q: polls[q][index] for q in QUEUES}, 1)


def _measure_idle_poll(queue: str, polls: int = 50) -> tuple[float, float, float]:
    """Return the queries, the kept rows read and the milliseconds per poll of the relay."""
    table = _run_relay(queue)
    poll = partial(table.poll, leader_only=False)
    poll()  # PostgreSQL reads the index entries of any dead rows once more.
    rows_before, started_at = _count_rows_read(), time.perf_counter()
    with CaptureQueriesContext(connection) as queries:
        for _ in range(polls):
            poll()
    seconds = time.perf_counter() - started_at
    if table.is_failing:
        raise RuntimeError(f"queue {queue!r} could not be relayed")
    return len(queries) / polls, (_count_rows_read() - rows_before) / polls, seconds / polls * 1000


def _run_relay(queue: str) -> Any:
    """Poll in this process until there is nothing left to do, and return the relay."""
    from groupqueue.outbox.relay import TableRelay  # noqa: PLC0415 - requires django.setup()

    table = TableRelay(queue, "default", "benchmark")
    while table.poll(leader_only=False):  # A killed relay may still have the role.
        pass
    return table


def _fill(queue: str, topic: str, count: int, *, groups: int = GROUPS, send: bool = True) -> None:
    for start in range(0, count, 1000):
        with transaction.atomic():
            numbers = range(start, min(start + 1000, count))
            messages = (Outgoing(topic, n, group=f"group-{n % groups}") for n in numbers)
            publish_many(messages, queue=queue)
            if not send:
                connection.run_on_commit.clear()
    _execute("VACUUM ANALYZE")


@contextlib.contextmanager
def _paused_programs(counter: str, *arguments: str) -> Iterator[Pids]:
    """Start a program for each queue, and pause it once it has started to raise the counter."""
    with contextlib.ExitStack() as stack:
        pids = {}
        for queue in QUEUES:
            # A worker relays every queue in its settings.
            variables = os.environ | get_project()._replace(queues=((queue, queue),)).variables
            process = subprocess.Popen(
                [sys.executable, *arguments, queue],
                env=variables,
                stdout=subprocess.DEVNULL,
                start_new_session=True,
            )
            pids[queue] = pid = stack.enter_context(process).pid
            guardian.watch(pid)
            stack.callback(guardian.unwatch, pid)
            stack.callback(os.killpg, pid, signal.SIGKILL)
            _wait_for(queue, counter, 1)
            os.killpg(pid, signal.SIGSTOP)
        yield pids


def _take_turns(pids: Pids, counter: str, target: float) -> dict[str, float]:
    """Run the programs in turn until a counter reaches the target, and return their rates."""
    before = counts = {queue: _get_counter(queue, counter) for queue in pids}
    if max(before.values()) >= target:
        raise RuntimeError("the warm-up used up the backlog; raise --scale")
    seconds = dict.fromkeys(pids, 0.0)
    while max(counts.values()) < target:
        for queue, pid in pids.items():
            started_at = time.perf_counter()
            os.killpg(pid, signal.SIGCONT)
            time.sleep(TURN_SECONDS)
            os.killpg(pid, signal.SIGSTOP)
            seconds[queue] += time.perf_counter() - started_at
        counts = {queue: _get_counter(queue, counter) for queue in pids}
    return {queue: (counts[queue] - before[queue]) / seconds[queue] for queue in pids}


def _wait_for(queue: str, counter: str, target: int) -> None:
    last, changed_at = 0, time.monotonic()
    while (count := _get_counter(queue, counter)) < target:
        if count > last:
            last, changed_at = count, time.monotonic()
        if time.monotonic() - changed_at > STALL_SECONDS:
            raise RuntimeError(f"queue {queue!r} has {counter} only {count} of {target} messages")
        time.sleep(0.05)


def _get_counter(queue: str, name: str) -> int:
    counters = get_queue(queue).snapshot(limit=1).counters
    names = (name, "restored") if name == "published" else (name,)
    return sum(counters.get(name, 0) for name in names)


def _get_peak_megabytes(pid: int) -> float:
    [kilobytes] = re.findall(r"VmHWM:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())
    return int(kilobytes) / 1024


def _count_rows_read() -> int:
    """Return the number of kept rows and index entries that PostgreSQL has read."""
    _execute("SELECT pg_stat_force_next_flush()")
    [(count,)] = _execute(
        "SELECT seq_tup_read + (SELECT sum(idx_tup_read) FROM pg_stat_user_indexes"  # noqa: S608
        f" WHERE relid = t.relid) FROM pg_stat_user_tables t WHERE relname = '{KEPT_TABLE}'"
    )
    return int(count)


def _flush_redis() -> None:
    with redis.from_url(get_project().url) as client:
        client.flushall()


def _execute(sql: str) -> list[Any]:
    with connection.cursor() as cursor:
        cursor.execute(sql)
        return cursor.fetchall() if cursor.description else []


def _format_table(rounds: Mapping[str, Sequence[Row]]) -> str:
    """Format the rates with their ratios, followed by the costs, which have none."""
    rows = [["Measurement", "`OUTBOX`", "`DURABLE`", "Ratio"]]
    for label in sorted(rounds, key=lambda label: RATE not in label):
        measured = rounds[label]
        plain, durable = ([row.figures[q] for row in measured if q in row.figures] for q in QUEUES)
        digits = measured[0].digits
        cells = (report.format_spread(side, digits) if side else "" for side in (plain, durable))
        rows.append([label, *cells, report.format_ratio(durable, plain) if RATE in label else ""])
    return report.format_markdown(rows)


if __name__ == "__main__":
    main()
