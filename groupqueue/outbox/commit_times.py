"""Track and apply commit times, from which delays, expiry and deduplication windows are measured.

A row is inserted before its commit time is known, so it initially holds the time of the publish
call, and is called *provisional*. The publisher knows the commit time, but writes it to the row
only if another process is likely to need it: after a long transaction, or when it cannot send the
row itself.

Another sender that finds an old provisional row waits for its commit time. A sender always records
its own commit times before it waits, so that two senders never wait for each other.
"""

from __future__ import annotations

import contextlib
import logging
import math
import time
import weakref
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, cast

from django.db import Error
from django.db.backends.base.base import BaseDatabaseWrapper

from groupqueue import conf
from groupqueue.core.database_errors import describe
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
"""The commits that are in progress in this process. An entry vanishes with its `Commit`."""
_failing_databases: set[str] = set()
"""The aliases for which `record` has logged a failure since it last succeeded."""
conf.on_reset(_failing_databases.clear)


class Commit:
    """The commit time of a transaction's messages."""

    def __init__(self, using: str, waits: SharedWaits) -> None:
        self._using = using
        self._waits = waits
        self.message_ids: list[str] = []
        self.time_ms: int | None = None
        """None until the transaction has committed."""

    def on_commit(self) -> None:
        """Note the commit time. If the transaction was long, also write it to the outbox rows."""
        self.time_ms = queries.commit_time_ms()
        first_published_ms = get_timestamp_ms(self.message_ids[0])
        if self.time_ms - first_published_ms > TOLERANCE_MS:
            record(self._using, dict.fromkeys(self.message_ids, self.time_ms), self._waits)


class ClockReading(NamedTuple):
    """A server timestamp, with the local monotonic times before and after it was read."""

    server_ms: int
    sent_at: float
    received_at: float

    def before_ms(self, local_time: float) -> int:
        """Return a server time that is certainly no later than a local monotonic time."""
        if local_time >= self.received_at:
            return self.server_ms
        return self.server_ms - math.ceil((self.received_at - local_time) * 1000)

    def offset_ms(self) -> int:
        """Return the offset of the server's clock from the local wall clock.

        Because of network latency, the offset is only known to lie within a range. The value in
        that range that is closest to zero is returned.
        """
        # The thread may be suspended at any point, so read the wall clock between two other times.
        before = time.monotonic()
        wall_ms = time.time() * 1000
        after = time.monotonic()
        # The server read its clock at some point between `sent_at` and `received_at`.
        min_elapsed_ms = (before - self.received_at) * 1000
        max_elapsed_ms = (after - self.sent_at) * 1000
        min_offset_ms = self.server_ms + min_elapsed_ms - wall_ms
        max_offset_ms = self.server_ms + max_elapsed_ms - wall_ms
        closest_to_zero = min(max(0, min_offset_ms), max_offset_ms)
        return round(closest_to_zero / OFFSET_STEP_MS) * OFFSET_STEP_MS


def track(
    connection: BaseDatabaseWrapper, envelopes: Iterable[Envelope], waits: SharedWaits
) -> Commit | None:
    """Track the current transaction's commit time, if any of the messages depends on it.

    `local_time_ms` knows the messages for as long as the caller keeps the returned object.
    """
    message_ids = [envelope.id for envelope in envelopes if is_timed(envelope)]
    if not message_ids:
        return None
    # With autocommit off, hooks don't run at the commit, so the rows keep their insertion time.
    if not connection.commit_on_exit:
        return None
    commit = _get_or_add_commit(connection, waits)
    commit.message_ids += message_ids
    _by_message_id.update(dict.fromkeys(message_ids, commit))
    return commit


def track_committed(using: str, envelopes: Iterable[Envelope]) -> Commit | None:
    """Like `track`, for messages that have just been committed but will be sent later."""
    message_ids = [envelope.id for envelope in envelopes if is_timed(envelope)]
    if not message_ids:
        return None
    commit = _by_message_id.get(message_ids[0])
    if commit is None:  # They were published outside a transaction.
        commit = Commit(using, SharedWaits())
        commit.time_ms = queries.commit_time_ms()
        _by_message_id.update(dict.fromkeys(message_ids, commit))
    return commit


def is_timed(envelope: Envelope) -> bool:
    """Return whether a message has an option that depends on its commit time."""
    options = envelope.options
    if not options:
        return False
    return bool(options.due or options.dedup_key or options.expires_ms is not None)


def local_time_ms(message_id: str) -> int | None:
    """Return a message's commit time, or None if this process isn't committing the message."""
    commit = _by_message_id.get(message_id)
    if commit is None:
        return None
    # Another thread can see the row just before the publisher's hook has noted the time.
    return commit.time_ms or queries.now_ms()


@contextlib.contextmanager
def limit_after_commit(waits: SharedWaits, share: float = 1) -> Iterator[None]:
    """Limit a block to the time that is left of `share` times MAX_SECONDS_AFTER_COMMIT.

    All such blocks after one commit have the same `waits`, which adds up the time they take.
    """
    started_at = time.monotonic()
    try:
        with time_limit(share * MAX_SECONDS_AFTER_COMMIT - waits.outbox_seconds):
            yield
    finally:
        waits.outbox_seconds += time.monotonic() - started_at


def record(using: str, times_ms: Mapping[str, int], waits: SharedWaits) -> None:
    """Write commit times, given by message id, to outbox rows.

    Errors are logged rather than raised, because the commit has already succeeded.
    """
    try:
        with limit_after_commit(waits):
            queries.set_commit_times(using, times_ms)
        _failing_databases.discard(using)
    except Error as error:
        with limit_after_commit(waits):
            discard_if_broken(using, error)
        if using in _failing_databases:
            return
        _failing_databases.add(using)
        fields = {"action": "outbox_commit_time_failed", "database": using}
        log.warning(
            "Could not record the commit time of outbox rows: %s", describe(error), extra=fields
        )


def resolve(rows: Sequence[Row], own_times: Mapping[str, int]) -> tuple[list[Row], list[Row]]:
    """Return the rows with the commit times that this process knows, and the *uncertain* rows.

    A row is uncertain if it is provisional, and too old for its publish time to be accurate enough.
    `own_times` maps the ids of the caller's messages to their commit times.
    """
    times: dict[int, int] = {}
    uncertain = []
    for row in rows:
        if not is_timed(row.envelope):
            continue
        time_ms = own_times.get(row.envelope.id) or local_time_ms(row.envelope.id)
        if time_ms:
            times[row.key] = time_ms
        elif row.is_provisional:
            # The row is visible, so it was committed between its publish time and now.
            max_error_ms = queries.now_ms() - row.committed_ms
            if max_error_ms > TOLERANCE_MS:
                uncertain.append(row)
    return _replace_times(rows, times), uncertain


def wait_for_publishers(using: str, rows: Sequence[Row], uncertain: Sequence[Row]) -> list[Row]:
    """Wait briefly for the uncertain rows' commit times, and return `rows` with those times."""
    provisional_times = {row.key: row.committed_ms for row in uncertain}
    times: dict[int, int] = {}
    unchanged = list(provisional_times)
    deadline = time.monotonic() + PUBLISHER_TIMEOUT_SECONDS
    while unchanged and time.monotonic() < deadline:
        time.sleep(POLL_SECONDS)
        stored = queries.stored_times(using, unchanged)
        times |= stored
        # A row that is missing from `stored` is no longer pending, so stop waiting for it too.
        unchanged = [key for key in unchanged if stored.get(key) == provisional_times[key]]
    # These rows' publishers are presumed dead. Update the rows, so that no other sender waits too.
    queries.keep_publish_time(using, unchanged)
    return _replace_times(rows, times)


def due_ms(row: Row) -> int | None:
    """Return a scheduled message's due time, or None if it joins its group on commit."""
    options = row.envelope.options
    if options is None or not options.due:
        return None
    if options.hold:  # A holding message waits inside its group.
        return None
    due = int(options.due)
    if options.due.startswith("+"):  # A delay rather than a timestamp.
        due += row.committed_ms
    return due if due > row.committed_ms else None


def sort_by_enqueue_time(backlog: Sequence[Row]) -> list[Row]:
    """Sort rows by the time at which they would have been enqueued without an outage.

    For example, a row that was committed at 12:00 with a delay of five minutes belongs behind an
    undelayed row from 12:03, and ahead of an undelayed row from 12:07.

    The rows must be passed in insertion order. The result only determines which rows go in which
    call. Within a call, `order_rows` in lua/publish/_outbox.lua sorts them, so a change to
    `_get_earliest_times` or `_get_rank` must be made there too.
    """
    due_times = _get_due_times(backlog)
    earliest_times = _get_earliest_times(backlog, scheduled_keys=due_times.keys())
    ranks = {row.key: _get_rank(earliest_times[row.key], due_times.get(row.key)) for row in backlog}
    ranks = _rank_originals_first(backlog, ranks, earliest_times)
    return sorted(backlog, key=lambda row: ranks[row.key])


class _Rank(NamedTuple):
    """The sort key of a row. Rows with equal ranks stay in insertion order."""

    joins_ms: int
    """When the message would have joined its group."""
    due_ms: int
    """Orders the scheduled messages that would have joined at the same time."""


def _get_due_times(backlog: Sequence[Row]) -> dict[int, int]:
    """Return the due times of the scheduled rows, by key.

    Publishers' clocks can differ, so a later row may have an earlier commit time. Even so, it must
    not become due before an earlier row of its group that has the same delay.
    """
    due_times = {}
    last_due_ms: dict[tuple[str, str], int] = {}
    for row in backlog:
        options = row.envelope.options
        due = due_ms(row)
        if options and due:
            group_and_delay = (row.envelope.group, options.due)
            due = max(due, last_due_ms.get(group_and_delay, 0))
            last_due_ms[group_and_delay] = due
            due_times[row.key] = due
    return due_times


def _get_earliest_times(backlog: Sequence[Row], scheduled_keys: Collection[int]) -> dict[int, int]:
    """Return when each row would have joined its group if it weren't scheduled, by key.

    This is the row's commit time, unless a publisher's slow clock would then let the row overtake
    an unscheduled row of its group.
    """
    earliest_times = {}
    last_unscheduled_ms: dict[str, int] = {}
    for row in backlog:
        group = row.envelope.group
        earliest_ms = max(row.committed_ms, last_unscheduled_ms.get(group, 0))
        earliest_times[row.key] = earliest_ms
        if row.key not in scheduled_keys:
            last_unscheduled_ms[group] = earliest_ms
    return earliest_times


def _get_rank(earliest_ms: int, due: int | None) -> _Rank:
    """Return the rank of a row that can't join its group before `earliest_ms`."""
    if due is None:  # The row isn't scheduled.
        return _Rank(joins_ms=earliest_ms, due_ms=earliest_ms)
    # The group's previous unscheduled row may join at `earliest_ms`. Without the extra millisecond,
    # the two rows could tie, and an earlier due time would then put this row first.
    return _Rank(joins_ms=max(due, earliest_ms + 1), due_ms=due)


def _rank_originals_first(
    backlog: Sequence[Row], ranks: dict[int, _Rank], earliest_times: dict[int, int]
) -> dict[int, _Rank]:
    """Return a copy of `ranks` in which the first row with a dedup key precedes its duplicates.

    If a delayed row were sent after an undelayed duplicate, Redis would drop the wrong message.
    """
    ranks = ranks.copy()
    next_row_by_dedup_key: dict[str, Row] = {}
    for row in reversed(backlog):  # Backwards, so that the next row's rank is already final.
        options = row.envelope.options
        if not options or not options.dedup_key:
            continue
        next_row = next_row_by_dedup_key.get(options.dedup_key)
        window_end_ms = row.committed_ms + (options.dedup_ms or 0)
        if next_row and next_row.committed_ms < window_end_ms:  # `next_row` is a duplicate.
            # An equal rank is enough, because ties stay in insertion order.
            wanted_rank = min(ranks[row.key], ranks[next_row.key])
            # The group's order matters more, so move no further than an unscheduled row would be.
            unscheduled_rank = _get_rank(earliest_times[row.key], due=None)
            ranks[row.key] = max(wanted_rank, unscheduled_rank)
        next_row_by_dedup_key[options.dedup_key] = row
    return ranks


def _replace_times(rows: Sequence[Row], times: Mapping[int, int]) -> list[Row]:
    return [row._replace(committed_ms=times[row.key]) if row.key in times else row for row in rows]


def _get_or_add_commit(connection: BaseDatabaseWrapper, waits: SharedWaits) -> Commit:
    """Return the current transaction's `Commit`, whose method is the first commit hook."""
    hooks = cast(list[Any], connection.run_on_commit)
    if hooks:
        _savepoints, callback, _robust = hooks[0]
        owner = getattr(callback, "__self__", None)
        if isinstance(owner, Commit):
            return owner
    commit = Commit(connection.alias, waits)
    # A TestCase never commits, and captureOnCommitCallbacks() relies on the hooks' positions.
    if not getattr(connection.atomic_blocks[0], "_from_testcase", False):
        # Run this hook first, because the project's hooks may be slow or raise an exception. Its
        # set of savepoints is empty, so that rolling back a savepoint doesn't discard it.
        hooks.insert(0, (set(), commit.on_commit, False))
    return commit
