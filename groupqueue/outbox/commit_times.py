"""Track and apply commit times, from which delays, expiry and deduplication windows are measured.

A row is inserted before its commit time is known, so it initially holds the time of the publish
call. The publisher knows the commit time, but writes it to the row only if another process is
likely to need it: after a long transaction, or when it cannot send the row itself.
"""

from __future__ import annotations

import contextlib
import logging
import math
import time
import weakref
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Any, NamedTuple, cast

from django.db import Error
from django.db.backends.base.base import BaseDatabaseWrapper

from groupqueue.core.identifiers import get_timestamp_ms
from groupqueue.core.messages import Envelope
from groupqueue.database.connection_recovery import discard_if_broken
from groupqueue.outbox import queries
from groupqueue.outbox.queries import Row
from groupqueue.transport.deadlines import SharedWaits, time_limit

log = logging.getLogger("groupqueue")

# The total wait for Redis and the database. It leaves a margin below the documented five seconds.
MAX_SECONDS_AFTER_COMMIT = 4.8
# If a commit follows the publish call within this time, the publish time is accurate enough.
TOLERANCE_MS = 50
# A publisher is presumed dead if it doesn't send a row or record its commit time within this time.
PUBLISHER_TIMEOUT_SECONDS = 0.5
POLL_SECONDS = 0.01
# Rounding gives all senders the same converted commit time despite their different latencies.
OFFSET_STEP_MS = 100

_by_message_id: weakref.WeakValueDictionary[str, Commit] = weakref.WeakValueDictionary()


class Commit:
    """The commit time of a transaction's messages."""

    def __init__(self, using: str, waits: SharedWaits) -> None:
        self._using, self._waits = using, waits
        self.message_ids: list[str] = []
        self.time_ms: int | None = None

    def on_commit(self) -> None:
        """Note the commit time. If the transaction was long, also write it to the outbox rows."""
        self.time_ms = queries.commit_time_ms()
        if self.time_ms - get_timestamp_ms(self.message_ids[0]) > TOLERANCE_MS:
            record(self._using, self.message_ids, self.time_ms, self._waits)


class ClockReading(NamedTuple):
    """A server timestamp, with the local monotonic times before and after it was read."""

    server_ms: int
    sent_at: float
    received_at: float

    def before_ms(self, local_time: float) -> int:
        """Convert a local monotonic time to server time, erring on the early side."""
        return self.server_ms - max(0, math.ceil((self.received_at - local_time) * 1000))

    def offset_ms(self) -> int:
        """Return the offset of the server's clock from the local wall clock.

        Because of network latency, the offset is only known to lie within a range. The value in
        that range that is closest to zero is returned.
        """
        before, wall_ms, after = time.monotonic(), time.time() * 1000, time.monotonic()
        lowest = self.server_ms + (before - self.received_at) * 1000 - wall_ms
        highest = self.server_ms + (after - self.sent_at) * 1000 - wall_ms
        return round(min(max(0, lowest), highest) / OFFSET_STEP_MS) * OFFSET_STEP_MS


def track(
    connection: BaseDatabaseWrapper, envelopes: Iterable[Envelope], waits: SharedWaits
) -> Commit | None:
    """Track the current transaction's commit time.

    The caller must keep a reference to the returned object.
    """
    message_ids = [envelope.id for envelope in envelopes if is_timed(envelope)]
    if not message_ids or not connection.commit_on_exit:
        return None
    hooks = cast(list[Any], connection.run_on_commit)
    commit = getattr(hooks[0][1], "__self__", None) if hooks else None
    if not isinstance(commit, Commit):
        commit = Commit(connection.alias, waits)
        # A TestCase never commits, and captureOnCommitCallbacks() relies on the hooks' positions.
        if not getattr(connection.atomic_blocks[0], "_from_testcase", False):
            # Run this hook first, because the project's hooks may be slow or raise an exception.
            hooks.insert(0, (set(), commit.on_commit, False))
    commit.message_ids += message_ids
    _by_message_id.update(dict.fromkeys(message_ids, commit))
    return commit


def is_timed(envelope: Envelope) -> bool:
    """Return whether a message has an option that depends on its commit time."""
    options = envelope.options
    return bool(options and (options.due or options.dedup_key or options.expires_ms is not None))


def local_time_ms(message_id: str) -> int | None:
    """Return a message's commit time, or None if this process isn't committing the message."""
    commit = _by_message_id.get(message_id)
    return None if commit is None else commit.time_ms or queries.now_ms()


@contextlib.contextmanager
def limit_after_commit(waits: SharedWaits, share: float = 1) -> Iterator[None]:
    """Charge the block to the time limit that all of the outbox's work after a commit shares."""
    started_at = time.monotonic()
    try:
        with time_limit(share * MAX_SECONDS_AFTER_COMMIT - waits.outbox_seconds):
            yield
    finally:
        waits.outbox_seconds += time.monotonic() - started_at


def record(using: str, message_ids: Collection[str], time_ms: int, waits: SharedWaits) -> None:
    """Write a commit time to outbox rows.

    Errors are logged rather than raised, because the commit has already succeeded.
    """
    try:
        with limit_after_commit(waits):
            queries.set_commit_time(using, message_ids, time_ms)
    except Error as error:
        with limit_after_commit(waits):
            discard_if_broken(using, error)
        fields = {"action": "outbox_commit_time_failed", "database": using}
        log.warning("Could not record the commit time of outbox rows: %s", error, extra=fields)


def resolve(using: str, rows: Sequence[Row], own_times: dict[str, int]) -> list[Row]:
    """Return the rows, with their commit times filled in.

    `own_times` maps the ids of the caller's messages to their commit times. For other rows, wait
    briefly for their publishers to record the commit time.
    """
    times: dict[int, int] = {}
    pending: dict[int, int] = {}
    for row in rows:
        if not is_timed(row.envelope):
            continue
        if time_ms := own_times.get(row.envelope.id) or local_time_ms(row.envelope.id):
            times[row.key] = time_ms
        elif row.is_provisional and queries.now_ms() - row.committed_ms > TOLERANCE_MS:
            pending[row.key] = row.committed_ms
    deadline = time.monotonic() + PUBLISHER_TIMEOUT_SECONDS
    while pending and time.monotonic() < deadline:
        time.sleep(POLL_SECONDS)
        stored = queries.stored_times(using, pending)
        times |= stored
        pending = {key: time_ms for key, time_ms in pending.items() if stored.get(key) == time_ms}
    queries.keep_publish_time(using, pending)
    return [row._replace(committed_ms=times[row.key]) if row.key in times else row for row in rows]


def due_ms(row: Row) -> int | None:
    """Return a scheduled message's due time, or None if it is enqueued on commit."""
    options = row.envelope.options
    if options is None or not options.due or options.hold:
        return None
    due = int(options.due) + (row.committed_ms if options.due.startswith("+") else 0)
    return due if due > row.committed_ms else None


def sort_by_enqueue_time(backlog: Sequence[Row]) -> list[Row]:
    """Sort rows by the time at which they would have been enqueued without an outage.

    The rows must be passed in insertion order. The result only determines which rows go in which
    call. Within each call, they are sorted by `order_rows` in lua/publish/_outbox.lua.
    """
    floors: dict[str, int] = {}
    last_due: dict[tuple[str, str], int] = {}
    earliest: dict[int, tuple[int, int]] = {}
    ranks: dict[int, tuple[int, int]] = {}
    for row in backlog:
        group, options = row.envelope.group, row.envelope.options
        # Even if the publishers' clocks differ, a message is never placed before an earlier message
        # that has the same delay or is unscheduled.
        floor = max(floors.get(group, 0), row.committed_ms)
        ranks[row.key] = earliest[row.key] = (floor, floor)
        if options and (due := due_ms(row)):
            due = last_due[group, options.due] = max(due, last_due.get((group, options.due), 0))
            ranks[row.key] = (floor + 1, due) if due <= floor else (due, due)
        else:
            floors[group] = floor
    # The first use of a dedup key must reach the server before its duplicates.
    next_use: dict[str, Row] = {}
    for row in reversed(backlog):
        if (options := row.envelope.options) and options.dedup_key:
            later = next_use.get(options.dedup_key)
            if later and later.committed_ms < row.committed_ms + (options.dedup_ms or 0):
                ranks[row.key] = max(earliest[row.key], min(ranks[row.key], ranks[later.key]))
            next_use[options.dedup_key] = row
    return sorted(backlog, key=lambda row: ranks[row.key])
