"""How does a message come from its row into its queue, exactly once and in order?

Processes send without locks. Each reads all rows of a group in their order, so a message is never
sent before an earlier one; and the server stores each id once
(see find_relayed in lua/publish/_outbox.lua), so it does not matter how many processes send
a row, or where one dies.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Hashable, Mapping, Sequence
from typing import Any

from django.db import Error as DatabaseFault

from groupqueue import conf
from groupqueue.core import calls
from groupqueue.core.calls import Duplicates, RelayResult, ScriptCall
from groupqueue.core.messages import Envelope, EnvelopeOptions
from groupqueue.core.replication_timeout import shared_replica_wait
from groupqueue.core.router import Batch
from groupqueue.core.topology import MessagesMigrating
from groupqueue.exceptions import DedupConflict, GroupQueueError, WrongShards
from groupqueue.handlers import send_published_signals
from groupqueue.outbox import commit_times, ordering, queries
from groupqueue.outbox.clocks import ClockReading
from groupqueue.outbox.connections import discard_if_broken
from groupqueue.outbox.queries import Row
from groupqueue.transport.redis import RedisTransport

log = logging.getLogger("groupqueue")

MOST_PAGES_AFTER_COMMIT = 2
# A database that does not know how full the table is sorts all of it for each list.
MOST_LISTED = 10_000
MAX_SORTED_ROWS = 100_000
MAX_GROUPS_PER_QUERY = 1000
TIME_LASTS_SECONDS = 30.0
# Durations need a fresher reading: after a failover the server's clock is another one.
OFFSET_LASTS_SECONDS = 1.0

_times: dict[str, ClockReading] = {}
_deleted: dict[tuple[str, str], list[str]] = {}
"""Messages that shard and database are done with, until the shard is told. If it never is, a worker
finds out; see relaying."""


class Sender:
    """Sends rows of one database to one queue."""

    def __init__(
        self, queue: str, using: str, transport: RedisTransport, *, cursor: int = 0
    ) -> None:
        self._queue = queue
        self._using = using
        self._transport = transport
        self._config = conf.get_config(queue)
        self._away: dict[str, GroupQueueError] = {}
        """Shards that have failed. The others get what is listed, before that is raised."""
        self._lagging_nodes: set[Hashable] = set()
        self._full: set[str] = set()
        """Groups that take no more at the moment, by their keys."""
        self._listed: list[queries.Listed] = []
        """Rows that are to be sent next."""
        self._listed_at = 0.0
        """A moment before they were listed, monotonic."""
        self._is_done = False
        """Whether nothing was left behind them."""
        self._own: Sequence[Envelope] = ()
        """The messages of the publisher that is waiting for this sender, if any."""
        self._own_times: dict[str, int] = {}
        """The commit times of those that have durations and are still unsent."""
        self._firsts: dict[str, str] = {}
        """For each duplicate that was left out, the id of the first message."""
        self.cursor = cursor
        """The row up to which all groups were blocked; a later sender can continue from there."""
        self.sent = 0
        """How many messages have left the table."""

    @property
    def has_more(self) -> bool:
        """Whether rows may wait that were not tried yet."""
        return bool(self._listed) or not self._is_done

    def send_own(self, envelopes: Sequence[Envelope]) -> Duplicates:
        """Send messages after their commit, and what waits before them in their groups.

        What cannot be sent now is left to the workers.
        """
        if not envelopes:
            return {}
        self._own = envelopes
        if timed := [envelope.id for envelope in envelopes if commit_times.is_timed(envelope)]:
            time_ms = commit_times.local_time_ms(timed[0]) or queries.commit_time_ms()
            self._own_times = dict.fromkeys(timed, time_ms)
        try:
            with shared_replica_wait():
                for _ in range(MOST_PAGES_AFTER_COMMIT):
                    if self.has_more:
                        self._send_page()
        # The transaction is committed, and workers go on.
        except (GroupQueueError, DatabaseFault) as error:
            discard_if_broken(self._using, error)
            fields = {"action": "outbox_waits", "queue": self._queue, "messages": len(envelopes)}
            log.warning("messages wait in the database: %s", error, extra=fields)
        if self._own_times:
            commit_times.record(self._using, self._own_times, time_ms)
        return {
            number: self._firsts[envelope.id]
            for number, envelope in enumerate(envelopes)
            if envelope.id in self._firsts
        }

    def send_all(self, seconds: float) -> int:
        """Send what waits, for about so long at most; return how many rows are done with."""
        before, until = self.sent, time.monotonic() + seconds
        with shared_replica_wait(self._lagging_nodes):
            while self.has_more and time.monotonic() < until:
                self._send_page()
        return self.sent - before

    def _send_page(self) -> None:
        """Send as many rows as one call takes."""
        if not self._listed:
            self._listed_at = time.monotonic()
            self._listed = self._list_own() if self._own else self._list_backlog()
        fitting = queries.count_fitting(self._listed)
        if not self._own:  # Every row is read again, however long the listing took.
            self._listed_at = time.monotonic()
        page = self._read(sorted(self._listed[:fitting]))
        del self._listed[:fitting]
        by_id: dict[str, Row] = {}
        copies = [row for row in page if by_id.setdefault(row.envelope.id, row) is not row]
        queries.delete(self._using, copies)
        for batch, relayed in self._publish(by_id) if page else ():
            self._conclude(batch, relayed, by_id)
        if self._full:
            self._listed = [row for row in self._listed if row.group_key not in self._full]
        are_all_away = len(self._away) >= self._config.shards.layout.in_use
        if are_all_away or (self._away and not self.has_more):
            raise next(iter(self._away.values()))

    def _list_own(self) -> list[queries.Listed]:
        limit = MOST_PAGES_AFTER_COMMIT * queries.MOST_AT_ONCE
        groups = {queries.key_of(envelope.group) for envelope in self._own[:limit]}
        listed, overdue_groups = self._list(limit, groups - self._full)
        if self._is_done:
            return listed
        # Rows beyond the limit may be due earlier. The relay looks further.
        self._full |= overdue_groups
        return [row for row in listed if row.group_key not in overdue_groups]

    def _list_backlog(self) -> list[queries.Listed]:
        groups, is_last = None, True
        if self.cursor or len(self._full) > MAX_GROUPS_PER_QUERY:
            # Too many groups are blocked to exclude them in SQL. The cursor only finds other
            # groups: their rows are listed from the start, since ids are not in commit order.
            found = queries.waiting(
                self._using, self._queue, most=MAX_GROUPS_PER_QUERY, after=self.cursor
            )
            groups = {row.group_key for row in found} - self._full
            if is_last := len(found) < MAX_GROUPS_PER_QUERY:
                self.cursor = 0
            elif not groups:
                self.cursor = found[-1].key
        listed, overdue_groups = self._list(MOST_LISTED, groups)
        if overdue_groups and not self._is_done:
            listed, _ = self._list(MAX_SORTED_ROWS, groups)
        self._is_done &= is_last
        return listed

    def _list(self, limit: int, groups: set[str] | None) -> tuple[list[queries.Listed], set[str]]:
        """Return rows in sending order and, if they take several calls, the overdue groups."""
        blocked = self._full if groups is None else ()
        listed = queries.waiting(self._using, self._queue, most=limit, only=groups, but=blocked)
        self._is_done = len(listed) < limit
        if queries.count_fitting(listed) >= len(listed):
            return listed, set()
        heads = self._read(listed, bodies=False)
        due = {row.key: due_ms for row in heads if (due_ms := ordering.due_ms(row))}
        if not due:
            return listed, set()
        by_key, now_ms = {row.key: row for row in listed}, queries.now_ms()
        overdue = {by_key[key].group_key for key, due_ms in due.items() if due_ms <= now_ms}
        return [by_key[row.key] for row in ordering.in_joining_order(heads)], overdue

    def _read(self, listed: Sequence[queries.Listed], *, bodies: bool = True) -> list[Row]:
        found = queries.read(self._using, listed, self._own, bodies=bodies)
        return commit_times.resolve(self._using, found, self._own_times)

    def _publish(self, by_id: Mapping[str, Row]) -> list[tuple[Batch, RelayResult]]:
        """Send messages to their shards; return what those have said that answer."""
        envelopes = [row.envelope for row in by_id.values()]
        answers = []

        def perform(step: Batch | ScriptCall[Any]) -> Any:
            if isinstance(step, ScriptCall):
                return self._transport.perform(step)
            try:
                if step.prefix not in self._away:
                    return answers.append((step, self._send_batch(step, by_id)))
            except (MessagesMigrating, WrongShards):
                raise
            except GroupQueueError as error:
                self._away[step.prefix] = error
            return self._full.update(queries.key_of(each.group) for each in step.envelopes)

        calls.run_flow(self._config.shards.spread(envelopes), perform, time.sleep)
        return answers

    def _send_batch(self, batch: Batch, by_id: Mapping[str, Row]) -> RelayResult:
        is_timed = any(map(commit_times.is_timed, batch.envelopes))
        clock = self._clock(batch.prefix, OFFSET_LASTS_SECONDS if is_timed else TIME_LASTS_SECONDS)
        committed_ms = None
        if is_timed:
            offset_ms = clock.offset_ms()
            committed_ms = {
                envelope.id: max(0, by_id[envelope.id].committed_ms + offset_ms)
                for envelope in batch.envelopes
            }
        call = calls.publish_rows(
            batch.prefix,
            batch.envelopes,
            database=queries.get_database_name(self._using),
            read_ms=clock.before_ms(self._listed_at),
            committed_ms=committed_ms,
            deleted=_deleted.pop((batch.prefix, self._using), ()),
            arrival=self._config.arrival,
            max_group_depth=self._config.max_group_depth or 0,
            route=batch.route,
        )
        sent_at = time.monotonic()
        relayed = self._transport.perform(call)
        if not relayed.is_late:
            _times[batch.prefix] = ClockReading(relayed.now_ms, sent_at, time.monotonic())
        return relayed

    def _conclude(self, batch: Batch, relayed: RelayResult, by_id: Mapping[str, Row]) -> None:
        """Delete the rows that a shard has taken."""
        prefix, _, envelopes = batch
        if relayed.is_late:  # this process stood still for a minute, and reads them again
            _times.pop(prefix, None)
            self._listed, self._is_done = [], False
            return
        for number, first_id in relayed.conflicts.items():
            self._set_aside(by_id[envelopes[number].id], first_id)
        self._full |= {queries.key_of(envelopes[number].group) for number in relayed.full}
        left = {*relayed.conflicts, *relayed.full}
        taken = [each.id for number, each in enumerate(envelopes) if number not in left]
        queries.delete(self._using, [by_id[each] for each in taken])
        _deleted.setdefault((prefix, self._using), []).extend(taken)
        self._firsts |= {
            envelopes[number].id: first for number, first in relayed.duplicates.items()
        }
        send_published_signals(self._queue, envelopes, {*left, *relayed.duplicates})
        self.sent += len(taken)
        for message_id in taken:
            self._own_times.pop(message_id, None)

    def _set_aside(self, row: Row, first_id: str) -> None:
        """Keep a message apart that its queue refuses."""
        options = row.envelope.options or EnvelopeOptions()
        error = DedupConflict(options.dedup_key, first_id)
        if not queries.refuse(self._using, row, str(error)):
            return
        fields = {"action": "outbox_refused", "queue": self._queue}
        log.error("message %s of the outbox is set aside: %s", row.envelope.id, error, extra=fields)

    def _clock(self, prefix: str, max_age_seconds: float) -> ClockReading:
        reading, now = _times.get(prefix), time.monotonic()
        if reading is None or now - reading.sent_at > max_age_seconds:
            answer = self._transport.perform(calls.relay(prefix))
            reading = _times[prefix] = ClockReading(answer.now_ms, now, time.monotonic())
        return reading
