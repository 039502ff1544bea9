"""Send the rows that their publishers have left in the outbox.

Rows are normally listed oldest first. If most of the oldest rows are in *blocked* groups, such as
full ones, they would fill every listing and hide the newer rows. The sender then makes one pass
over the groups in the order of their keys instead, and skips the blocked groups.

The *worklist* holds the listed rows that have yet to be sent, and a *page* is as many of them as
fit in one script call. base.py sends the pages.
"""

from __future__ import annotations

import time
from typing import NamedTuple

from django.db import connections

from groupqueue import conf
from groupqueue.outbox import pending_rows, queries
from groupqueue.outbox.durable.rows import KeptRows
from groupqueue.outbox.failures import Failures
from groupqueue.outbox.pending_rows import Listing
from groupqueue.outbox.queries import RowInfo
from groupqueue.outbox.senders.base import Sender, create_disposal
from groupqueue.outbox.senders.unconfirmed_rows import UnconfirmedRows
from groupqueue.transport.deadlines import SharedWaits, shared_waits
from groupqueue.transport.redis import RedisTransport

MAX_LISTED_ROWS = 10_000
MAX_SORTED_ROWS = 100_000
MAX_GROUPS_PER_QUERY = 500
_BEFORE_FIRST_GROUP = ""


class Progress:
    """What a relay's senders pass on from one poll to the next."""

    def __init__(self, queue: str, using: str) -> None:
        probe = KeptRows(queue, using).check_access if conf.get_config(queue).durable else None
        self.failures = Failures(queue, using, "send the group of message", probe)
        self.unconfirmed = UnconfirmedRows()
        self.last_inherited = 0
        """Rows up to this key came with a copy of another database, and must not be sent.

        This is only set without DURABLE; see durable/provenances.py.
        """
        self.cursor: str | None = None
        """During a pass over the groups, the last group key that was tried. Otherwise None."""


class _Listed(NamedTuple):
    rows: list[RowInfo]
    is_complete: bool
    """Whether the query stayed below its limit."""


class BacklogSender(Sender):
    """Sends all of a queue's rows, oldest first. A group that fails only delays itself."""

    def __init__(
        self, queue: str, using: str, transport: RedisTransport, progress: Progress | None = None
    ) -> None:
        self._progress = progress or Progress(queue, using)
        disposal = create_disposal(queue, using, transport, self._progress.unconfirmed)
        super().__init__(queue, using, transport, disposal)
        self._waits = SharedWaits()
        """Lets all calls of this sender wait for missing replicas only once."""
        self._has_started = False
        self._listing_session: object = None
        """The driver's connection that the worklist's rows were listed on."""

    @property
    def has_blocked_groups(self) -> bool:
        """Whether rows were skipped because their groups can't accept them yet."""
        return bool(self._worklist.blocked_keys)

    def send_all(self, seconds: float) -> int:
        """Send pending rows for up to about `seconds`, and return how many were sent.

        Raises:
            NotConfirmed: After the last row, if the replicas didn't confirm some of the rows.
        """
        sent_before = self.sent
        deadline = time.monotonic() + seconds
        if not self._has_started:
            self._has_started = True
            # Sent rows that the replicas haven't confirmed are skipped. Send one per shard again,
            # to find out whether the replicas are back or the shard has lost those rows.
            self._progress.unconfirmed.release_probes(self._using, self._config.shards.layout)
        with shared_waits(self._waits):
            while self.has_more and time.monotonic() < deadline:
                try:
                    self._send_page()
                finally:
                    self._send_signals()
        return self.sent - sent_before

    def retry_restored(self, groups: set[str]) -> None:
        """Unblock groups whose lost messages have been restored, and list their rows again."""
        keys = set(map(queries.get_group_key, groups))
        self._worklist.blocked_keys -= keys
        self._worklist.list_again(keys)

    def _send_page(self) -> None:
        if not self._worklist.rows:
            listed = self._list()
            self._listing_session = connections[self._using].connection
            has_more_groups = self._progress.cursor is not None
            self._worklist.fill(listed.rows, is_last=listed.is_complete and not has_more_groups)
        page = self._worklist.take_page()
        first_ids: dict[str, str] = {}  # The id of each group's first message, by group key.
        for row in page:
            first_ids.setdefault(row.group_key, row.message_id)
            is_from_other_database = row.key <= self._progress.last_inherited
            if is_from_other_database:
                self._worklist.blocked_keys.add(row.group_key)

        def describe_group(group_key: str) -> str:
            return first_ids[group_key]  # Unlike a group key, an operator can look this up.

        # The first attempt has all healthy groups. If it fails, further attempts find the group
        # that is the cause, and block it.
        attempts = self._progress.failures.isolate(first_ids.keys(), self._worklist.blocked_keys)
        for attempt in attempts:
            with attempt.catch(describe_group):
                rows = [row for row in page if row.group_key in attempt.keys]
                with attempt.limit():
                    rows = self._omit_overtaking(rows)
                if not rows:
                    continue
                # `_send` reads the rows again, so the age of the listing doesn't matter.
                self._send(Listing(rows), listed_at=time.monotonic(), limit_sql=attempt.limit)
        self._end_page()

    def _omit_overtaking(self, rows: list[RowInfo]) -> list[RowInfo]:
        """After a reconnection, block the groups that have earlier rows than the listing shows.

        A crash of the database can undo the keeping of rows. They are then pending again, and no
        tail makes the shard verify that it still has them.
        """
        has_reconnected = connections[self._using].connection is not self._listing_session
        if not (has_reconnected and self._disposal.needs_tails):
            return rows
        listed_keys = {row.key for row in (*rows, *self._worklist.rows)}
        last_keys = {row.group_key: row.key for row in sorted(rows, key=lambda row: row.key)}
        for row in self._query(set(last_keys), MAX_LISTED_ROWS).rows:
            if row.key < last_keys[row.group_key] and row.key not in listed_keys:
                self._worklist.blocked_keys.add(row.group_key)
        return self._omit_blocked(rows)

    def _list(self) -> _Listed:
        """Return the next rows in sending order."""
        if self._progress.cursor is None:
            listed = self._query(group_keys=None, limit=MAX_LISTED_ROWS)
            rows = self._omit_blocked(listed.rows)
            is_mostly_blocked = len(rows) < len(listed.rows) / 2
            if listed.is_complete or not is_mostly_blocked:
                return self._put_in_order(listed._replace(rows=rows), group_keys=None)
            self._progress.cursor = _BEFORE_FIRST_GROUP
        return self._list_groups_after(self._progress.cursor)

    def _list_groups_after(self, cursor: str) -> _Listed:
        """Return the next rows of the pass over the groups, and advance its cursor."""
        keys = pending_rows.list_group_keys(self._using, self._queue, cursor, MAX_GROUPS_PER_QUERY)
        group_keys = set(keys) - self._worklist.blocked_keys
        listed = self._query(group_keys, MAX_LISTED_ROWS)
        if listed.is_complete:  # Otherwise, these groups must be listed again.
            has_more_groups = len(keys) == MAX_GROUPS_PER_QUERY
            self._progress.cursor = keys[-1] if has_more_groups else None
        return self._put_in_order(listed, group_keys)

    def _put_in_order(self, listed: _Listed, group_keys: set[str] | None) -> _Listed:
        """Sort the rows of a query for `group_keys`. Add further rows if they may come first."""
        if len(listed.rows) <= queries.get_page_size(listed.rows):
            return listed  # The script sorts the rows of a single call.
        rows, overdue_groups = self._sort(listed.rows)
        if overdue_groups and not listed.is_complete:
            # An overdue scheduled row belongs behind every row that was committed before its due
            # time. Such a row may lie beyond the listing's limit, so sort a much longer listing.
            longer = self._query(group_keys, MAX_SORTED_ROWS)
            rows, _ = self._sort(self._omit_blocked(longer.rows))
        return listed._replace(rows=rows)

    def _query(self, group_keys: set[str] | None, limit: int) -> _Listed:
        """Return the oldest unsent rows of some groups or, given None, of the whole queue."""
        # Rows that await confirmation are listed and then dropped. Starting after their last key
        # could miss a row, because a lower key can be committed later.
        skipped_ids = self._disposal.skipped_ids
        limit += len(skipped_ids)
        if group_keys is None:
            listing = pending_rows.list_queue(self._using, self._queue, limit)
        else:
            listing = pending_rows.list_groups(self._using, self._queue, group_keys, limit)
        rows = [row for row in listing.rows if row.message_id not in skipped_ids]
        return _Listed(rows, is_complete=len(listing.rows) < limit)

    def _omit_blocked(self, rows: list[RowInfo]) -> list[RowInfo]:
        return [row for row in rows if row.group_key not in self._worklist.blocked_keys]
