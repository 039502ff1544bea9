"""Send outbox rows to their queue, exactly once and in order.

Senders take no locks. Each reads all of a group's rows in order, so a message is never sent before
an earlier one. The server stores each id only once (see `find_relayed` in lua/publish/_outbox.lua),
so it is safe for several processes to send the same row, or to crash at any point.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any

from django.db import Error

from groupqueue import conf
from groupqueue.core import calls
from groupqueue.core.calls import ScriptCall
from groupqueue.core.calls.publish import Duplicates, RelayResult
from groupqueue.core.identifiers import new_id
from groupqueue.core.messages import Envelope, EnvelopeOptions
from groupqueue.core.shard_layout import MessagesMigrating
from groupqueue.core.shard_router import Batch
from groupqueue.exceptions import DedupConflict, GroupQueueError, WrongShards
from groupqueue.outbox import commit_times, queries
from groupqueue.outbox.commit_times import ClockReading
from groupqueue.outbox.connection_recovery import discard_if_broken
from groupqueue.outbox.durable.restoring import Restorer
from groupqueue.outbox.durable.rows import Accepted, KeptRows
from groupqueue.outbox.queries import Row
from groupqueue.outbox.unconfirmed_rows import UnconfirmedRows
from groupqueue.signals import send_published_signals
from groupqueue.transport.deadlines import SharedWaits, shared_waits, time_limit
from groupqueue.transport.driver.write_confirmation import Unconfirmed
from groupqueue.transport.redis import RedisTransport

log = logging.getLogger("groupqueue")

MAX_PAGES_AFTER_COMMIT = 2
# The total wait for Redis after a commit. It leaves a margin below the documented five seconds.
MAX_SECONDS_AFTER_COMMIT = 4.8
# List many rows at once: with stale table statistics, each query sorts the whole table.
MAX_LISTED_ROWS = 10_000
MAX_SORTED_ROWS = 100_000
MAX_GROUPS_PER_QUERY = 1000
MAX_RELISTS_PER_GROUP = 3
CLOCK_MAX_AGE_SECONDS = 30.0
# Time-based options need a more recent clock reading, because a failover changes the clock.
OFFSET_MAX_AGE_SECONDS = 1.0

_clock_readings: dict[str, ClockReading] = {}
_deleted: dict[tuple[str, str], list[str]] = {}
"""Ids of deleted rows that have yet to be reported to their shard, by prefix and database.

If this process never reports them, the relay detects the deletion.
"""
_unconfirmed_shards: set[str] = set()
"""The prefixes of the shards whose replicas didn't confirm this process's last call."""
conf.on_reset(_unconfirmed_shards.clear)
_reported_outages: set[str] = set()
"""The shard prefixes, or for other errors the queues, whose current failure has been logged."""
conf.on_reset(_reported_outages.clear)


class Sender:
    """Sends rows of one database to one queue."""

    def __init__(
        self,
        queue: str,
        using: str,
        transport: RedisTransport,
        *,
        cursor: int = 0,
        unconfirmed: UnconfirmedRows | None = None,
    ) -> None:
        """Prepare to send rows. `cursor` and `unconfirmed` continue an earlier sender's work."""
        self._queue = queue
        self._using = using
        self._transport = transport
        self._config = conf.get_config(queue)
        self._shard_errors: dict[str, GroupQueueError] = {}
        """Errors by shard prefix. They are raised after the other shards have been served."""
        self._waits = SharedWaits()
        self._unconfirmed = unconfirmed or UnconfirmedRows()
        self._confirmation_error: Unconfirmed | None = None
        self._has_started = False
        self._blocked_groups: set[str] = set()
        """The keys of groups that currently cannot accept messages."""
        self._pending: list[queries.RowInfo] = []
        """The rows to send next."""
        self._listed_at = 0.0
        """The monotonic time just before the pending rows were read."""
        self._is_done = False
        """Whether the last query reached the end of the table."""
        self._own: Sequence[Envelope] = ()
        """The messages that the calling publisher has just committed, if any."""
        self._own_times: dict[str, int] = {}
        """Commit times of the publisher's unsent messages that have time-based options."""
        self._original_ids: dict[str, str] = {}
        """Maps the id of each skipped duplicate to the id of the original message."""
        self._kept_rows = KeptRows(queue, using) if self._config.durable else None
        self._tails: dict[str, str] | None = None
        """For a durable queue, the last kept row of each of the current page's groups."""
        self._committed_ms: dict[str, int] = {}
        """The commit times of the last page's timed messages, on their servers' clocks."""
        self._relists: dict[str, int] = {}
        self.broken_groups: set[str] = set()
        """The groups that lack earlier messages, but have too many to restore while sending."""
        self.cursor = cursor
        """The id of the last row that was skipped because its group is blocked.

        A later sender can resume from this row.
        """
        self.sent = 0
        """The number of rows that were sent and have left the outbox."""
        self.kept = 0
        """The number of rows sent but kept, because the replicas didn't confirm them."""

    @property
    def has_more(self) -> bool:
        """Whether there may be pending rows that have not been tried yet."""
        return bool(self._pending) or not self._is_done

    @property
    def has_blocked_groups(self) -> bool:
        """Whether rows were skipped because their groups can't accept them yet."""
        return bool(self._blocked_groups)

    def send_committed(self, envelopes: Sequence[Envelope]) -> Duplicates:
        """Send newly committed messages, along with any earlier rows of their groups.

        Rows that cannot be sent now are left to the relay.
        """
        if not envelopes:
            return {}
        self._own = envelopes
        if timed := [envelope.id for envelope in envelopes if commit_times.is_timed(envelope)]:
            time_ms = commit_times.local_time_ms(timed[0]) or queries.commit_time_ms()
            self._own_times = dict.fromkeys(timed, time_ms)
        try:
            with shared_waits() as self._waits:
                for _ in range(MAX_PAGES_AFTER_COMMIT):
                    if self.has_more and self._rows_left_after_commit:
                        self._send_page()
        # Don't raise: the transaction has committed, and the relay will send the rows.
        except (GroupQueueError, Error) as error:
            discard_if_broken(self._using, error)
            self._report_outage(error)
        if self._own_times:
            commit_times.record(self._using, self._own_times, time_ms)
        return {
            index: self._original_ids[envelope.id]
            for index, envelope in enumerate(envelopes)
            if envelope.id in self._original_ids
        }

    def send_all(self, seconds: float) -> int:
        """Send pending rows for up to about `seconds`, and return how many were sent.

        Raises:
            NotConfirmed: After the last row, if some rows were sent but had to be kept.
        """
        before, deadline = self.sent, time.monotonic() + seconds
        if not self._has_started:
            self._has_started = True
            self._unconfirmed.release_probes(self._using, self._config.shards.layout)
        with shared_waits(self._waits):
            while self.has_more and time.monotonic() < deadline:
                self._send_page()
        return self.sent - before

    def retry_restored(self, groups: set[str]) -> None:
        """Try some of the `broken_groups` again."""
        keys = set(map(queries.get_group_key, groups))
        self.broken_groups -= groups
        self._blocked_groups -= keys
        self._list_again(keys)

    @property
    def _rows_left_after_commit(self) -> int:
        """The rest of the limit that all of a commit's senders for this queue share."""
        limit = MAX_PAGES_AFTER_COMMIT * queries.MAX_BATCH_ROWS
        return max(0, limit - self._waits.outbox_rows[self._queue])

    def _report_outage(self, error: Exception) -> None:
        causes = set(self._shard_errors) or {self._queue}
        if not causes <= _reported_outages:
            _reported_outages.update(causes)
            fields = {"action": "outbox_waits", "queue": self._queue, "messages": len(self._own)}
            log.warning(
                "Could not send messages; they remain in the outbox: %s", error, extra=fields
            )

    def _send_page(self) -> None:
        """Send as many rows as fit in one call."""
        has_tails = bool(self._own and not self._pending)
        if not self._pending:
            self._listed_at = time.monotonic()
            self._pending = self._list_own() if self._own else self._list_backlog()
        page_size = self._get_page_size(self._pending)
        if self._own:
            self._waits.outbox_rows[self._queue] += page_size
        else:  # All rows are re-read below, so the listing's age doesn't matter.
            self._listed_at = time.monotonic()
        entries = self._pending[:page_size]
        del self._pending[:page_size]
        if self._kept_rows:
            page = self._read_with_tails(entries, has_tails=has_tails)
        else:
            page = self._read(sorted(entries))
        self._committed_ms = {}
        by_id: dict[str, Row] = {}
        copies = [row for row in page if by_id.setdefault(row.envelope.id, row) is not row]
        queries.delete(self._using, copies)
        for batch, (result, marker) in self._publish(by_id) if page else ():
            self._apply_result(batch, result, marker, by_id)
        if self._blocked_groups:
            self._pending = [
                row for row in self._pending if row.group_key not in self._blocked_groups
            ]
        all_shards_failed = len(self._shard_errors) >= self._config.shards.layout.in_use
        if all_shards_failed or (self._shard_errors and not self.has_more):
            raise next(iter(self._shard_errors.values()))
        if self._confirmation_error and not self.has_more:
            raise self._confirmation_error

    def _get_page_size(self, entries: Sequence[queries.RowInfo]) -> int:
        """Return how many of these rows the next call may send."""
        size = min(queries.get_page_size(entries), len(entries))
        return min(size, self._rows_left_after_commit) if self._own else size

    def _list_own(self) -> list[queries.RowInfo]:
        limit = MAX_PAGES_AFTER_COMMIT * queries.MAX_BATCH_ROWS
        groups = {queries.get_group_key(envelope.group) for envelope in self._own[:limit]}
        if _unconfirmed_shards and not _unconfirmed_shards.isdisjoint(self._config.shards.prefixes):
            # Earlier rows are piling up. Only the relay can skip them, so leave these groups to it.
            own_ids = {envelope.id for envelope in self._own}
            rows = queries.list_pending(
                self._using, self._queue, limit=min(len(own_ids) + 1, limit), only=groups
            )
            if any(row.message_id not in own_ids for row in rows):
                self._is_done = True
                return []
        entries, overdue_groups = self._list(limit, groups - self._blocked_groups)
        if self._is_done:
            return entries
        # Rows beyond the limit may be due earlier. Leave these groups to the relay.
        self._blocked_groups |= overdue_groups
        return [row for row in entries if row.group_key not in overdue_groups]

    def _list_backlog(self) -> list[queries.RowInfo]:
        groups, is_last = None, True
        if self.cursor or len(self._blocked_groups) > MAX_GROUPS_PER_QUERY:
            # Too many groups are blocked to exclude them in SQL. The cursor only finds other
            # groups: their rows are listed from the start, since ids are not in commit order.
            rows = queries.list_pending(
                self._using, self._queue, limit=MAX_GROUPS_PER_QUERY, after=self.cursor
            )
            groups = {row.group_key for row in rows} - self._blocked_groups
            if is_last := len(rows) < MAX_GROUPS_PER_QUERY:
                self.cursor = 0
            elif not groups:
                self.cursor = rows[-1].key
        entries, overdue_groups = self._list(MAX_LISTED_ROWS, groups)
        if overdue_groups and not self._is_done:
            entries, _ = self._list(MAX_SORTED_ROWS, groups)
        self._is_done &= is_last
        return entries

    def _list(self, limit: int, groups: set[str] | None) -> tuple[list[queries.RowInfo], set[str]]:
        """Return the pending rows in sending order, and the keys of groups with overdue messages.

        If all the rows fit in one call, due times aren't checked and the set of keys is empty.
        """
        blocked = self._blocked_groups if groups is None else ()
        entries = queries.list_pending(
            self._using,
            self._queue,
            limit=limit,
            only=groups,
            exclude=blocked,
            skip=self._unconfirmed.ids,
            with_tails=bool(self._kept_rows and self._own),
        )
        self._is_done = len(entries) < limit
        if self._get_page_size(entries) == len(entries):
            return entries, set()
        headers = self._read(entries, bodies=False)
        due = {row.key: due_ms for row in headers if (due_ms := commit_times.due_ms(row))}
        if not due:
            return entries, set()
        by_key, now_ms = {row.key: row for row in entries}, queries.now_ms()
        overdue = {by_key[key].group_key for key, due_ms in due.items() if due_ms <= now_ms}
        return [by_key[row.key] for row in commit_times.sort_by_enqueue_time(headers)], overdue

    def _read(self, entries: Sequence[queries.RowInfo], *, bodies: bool = True) -> list[Row]:
        rows = queries.read(self._using, entries, self._own, bodies=bodies)
        return commit_times.resolve(self._using, rows, self._own_times)

    def _read_with_tails(self, entries: list[queries.RowInfo], *, has_tails: bool) -> list[Row]:
        """Read a page of a durable queue, and the kept rows that its messages must follow."""
        if not has_tails:
            entries = queries.list_with_tails(self._using, self._queue, entries)
        rows = {row.key: row for row in self._read(sorted(entries))}
        # A row that has been kept since it was listed is neither in the page nor behind the tail.
        outdated = {entry.group_key for entry in entries if entry.key not in rows}
        self._list_again(outdated)
        entries = sorted(entry for entry in entries if entry.group_key not in outdated)
        self._tails = {rows[row.key].envelope.group: row.tail for row in entries if row.tail}
        return [rows[entry.key] for entry in entries]

    def _list_again(self, group_keys: set[str]) -> None:
        """Start some groups afresh, or leave them to a later sender if that keeps happening."""
        if not group_keys:
            return
        self._pending = [row for row in self._pending if row.group_key not in group_keys]
        self._is_done = False
        for key in group_keys:
            self._relists[key] = self._relists.get(key, 0) + 1
            if self._relists[key] > MAX_RELISTS_PER_GROUP:
                self._blocked_groups.add(key)

    def _publish(self, by_id: Mapping[str, Row]) -> list[tuple[Batch, tuple[RelayResult, str]]]:
        """Send messages to their shards, and return the results from the shards that responded."""
        envelopes = [row.envelope for row in by_id.values()]
        results = []

        def perform(step: Batch | ScriptCall[Any]) -> Any:
            if isinstance(step, ScriptCall):
                return self._transport.perform(step)
            try:
                if step.prefix not in self._shard_errors:
                    return results.append((step, self._send_batch(step, by_id)))
            except (MessagesMigrating, WrongShards):
                raise
            except GroupQueueError as error:
                self._shard_errors[step.prefix] = error
            return self._blocked_groups.update(
                queries.get_group_key(envelope.group) for envelope in step.envelopes
            )

        with self._limit_wait() if self._own else nullcontext():
            calls.run_flow(self._config.shards.spread(envelopes), perform, time.sleep)
        return results

    @contextmanager
    def _limit_wait(self) -> Iterator[None]:
        """Charge the block to the time limit that all messages of a commit share."""
        started_at = time.monotonic()
        try:
            with time_limit(MAX_SECONDS_AFTER_COMMIT - self._waits.outbox_seconds):
                yield
        finally:
            self._waits.outbox_seconds += time.monotonic() - started_at

    def _send_batch(self, batch: Batch, by_id: Mapping[str, Row]) -> tuple[RelayResult, str]:
        """Return the shard's reply and, if the replicas didn't confirm the call, its marker."""
        is_timed = any(map(commit_times.is_timed, batch.envelopes))
        clock = self._clock(
            batch.prefix, OFFSET_MAX_AGE_SECONDS if is_timed else CLOCK_MAX_AGE_SECONDS
        )
        committed_ms = None
        if is_timed:
            offset_ms = clock.offset_ms()
            committed_ms = {
                envelope.id: max(0, by_id[envelope.id].committed_ms + offset_ms)
                for envelope in batch.envelopes
            }
            self._committed_ms |= committed_ms
        needs_marker = self._transport.confirm and not (self._own or self._kept_rows)
        marker = new_id() if needs_marker else ""
        call = calls.publish.publish_rows(
            batch.prefix,
            batch.envelopes,
            database=queries.get_database_name(self._using),
            read_ms=clock.before_ms(self._listed_at),
            committed_ms=committed_ms,
            deleted=_deleted.pop((batch.prefix, self._using), ()),
            marker=marker,
            required_marker=self._unconfirmed.markers.get(batch.prefix, ""),
            tails=self._tails,
            arrival=self._config.arrival,
            max_group_depth=self._config.max_group_depth or 0,
            route=batch.route,
        )
        sent_at = time.monotonic()
        try:
            result, marker = self._transport.perform(call), ""
        except Unconfirmed as error:
            _unconfirmed_shards.add(batch.prefix)
            if self._own:
                raise
            result, self._confirmation_error = error.result, self._confirmation_error or error
        else:
            _unconfirmed_shards.discard(batch.prefix)
        if not result.is_late:
            _clock_readings[batch.prefix] = ClockReading(result.now_ms, sent_at, time.monotonic())
        return result, marker

    def _apply_result(
        self, batch: Batch, result: RelayResult, marker: str, by_id: Mapping[str, Row]
    ) -> None:
        """Delete the rows that a shard accepted, or keep them if the call is unconfirmed."""
        prefix, _, envelopes = batch
        if result.is_late:  # The process stalled for over a minute, or the shard has lost writes.
            self._unconfirmed.forget(prefix)
            _clock_readings.pop(prefix, None)
            self._pending, self._is_done = [], False
            return
        for index, first_id in result.conflicts.items():
            self._reject(by_id[envelopes[index].id], first_id)
        self._blocked_groups |= {
            queries.get_group_key(envelopes[index].group) for index in result.full
        }
        unsent, kept = {*result.conflicts, *result.full}, set[str]()
        if self._kept_rows:
            rows = [by_id[envelope.id] for envelope in envelopes]
            kept = self._keep(self._kept_rows, rows, result)
            unsent |= {
                index
                for index, (position, _) in enumerate(result.kept)
                if position and envelopes[index].id not in kept
            }
        sent_ids = [envelope.id for index, envelope in enumerate(envelopes) if index not in unsent]
        if marker:
            self.kept += self._unconfirmed.add(prefix, sent_ids, marker)
            return
        if self._unconfirmed.forget(prefix):  # The replicas are back, so list the kept rows again.
            self._is_done = False
        queries.delete(self._using, [by_id[name] for name in sent_ids if name not in kept])
        _deleted.setdefault((prefix, self._using), []).extend(sent_ids)
        self._original_ids |= {
            envelopes[index].id: first for index, first in result.duplicates.items()
        }
        send_published_signals(self._queue, envelopes, {*unsent, *result.duplicates})
        self.sent += len(sent_ids)
        _reported_outages.difference_update((prefix, self._queue))
        for message_id in sent_ids:
            self._own_times.pop(message_id, None)

    def _keep(self, table: KeptRows, rows: Sequence[Row], result: RelayResult) -> set[str]:
        """Keep the rows that a shard has stored, and restore the groups that it rejected.

        Return the ids of the kept rows.
        """
        tails = self._tails or {}
        previous = {group: int(tail.partition(":")[2]) for group, tail in tails.items()}
        accepted, broken = [], set()
        for (position, due_ms), row in sorted(zip(result.kept, rows, strict=True)):
            group = row.envelope.group
            if position < 0:
                broken.add(group)
            elif position:
                committed_ms = min(self._committed_ms.get(row.envelope.id, 0), result.now_ms)
                accepted.append(
                    Accepted(row, position, previous.get(group, 0), committed_ms, due_ms)
                )
                previous[group] = position
        kept = table.keep(accepted) if accepted else set()
        if broken:
            self._restore(table, broken)
        unfinished = {
            item.row.envelope.group for item in accepted if item.row.envelope.id not in kept
        }
        self._list_again(set(map(queries.get_group_key, unfinished | broken)))
        return kept

    def _restore(self, table: KeptRows, groups: set[str]) -> None:
        with self._limit_wait() if self._own else nullcontext():
            skipped = Restorer(table).restore_now(groups, self._transport.perform, is_quick=True)
        self.broken_groups |= skipped
        self._blocked_groups.update(map(queries.get_group_key, skipped))

    def _reject(self, row: Row, first_id: str) -> None:
        """Mark a row as rejected because of a dedup conflict."""
        options = row.envelope.options or EnvelopeOptions()
        error = DedupConflict(options.dedup_key, first_id)
        if not queries.reject(self._using, row, str(error)):
            return
        fields = {"action": "outbox_refused", "queue": self._queue}
        log.error("Outbox message %s was rejected: %s", row.envelope.id, error, extra=fields)

    def _clock(self, prefix: str, max_age_seconds: float) -> ClockReading:
        reading, now = _clock_readings.get(prefix), time.monotonic()
        if reading is None or now - reading.sent_at > max_age_seconds:
            reply = self._transport.perform(calls.publish.relay(prefix))
            reading = _clock_readings[prefix] = ClockReading(reply.now_ms, now, time.monotonic())
        return reading
