"""Send the rows that their publishers have left in the outbox."""

from __future__ import annotations

import time
from functools import partial

from groupqueue import conf
from groupqueue.outbox import pending_rows, queries
from groupqueue.outbox.durable.rows import KeptRows
from groupqueue.outbox.failures import Failures
from groupqueue.outbox.pending_rows import Listing
from groupqueue.outbox.queries import RowInfo
from groupqueue.outbox.senders.base import Sender
from groupqueue.outbox.senders.unconfirmed_rows import UnconfirmedRows
from groupqueue.transport.deadlines import SharedWaits, shared_waits
from groupqueue.transport.redis import RedisTransport

MAX_LISTED_ROWS = 10_000
MAX_SORTED_ROWS = 100_000
MAX_GROUPS_PER_QUERY = 500


class Progress:
    """What a relay's senders pass on from one poll to the next."""

    def __init__(self, queue: str, using: str) -> None:
        probe = KeptRows(queue, using).check_access if conf.get_config(queue).durable else None
        self.failures = Failures(queue, using, "send the group of message", probe)
        self.unconfirmed = UnconfirmedRows()
        self.last_inherited = 0
        """Without DURABLE, the key up to which rows must wait; see durable/origins.py."""
        self.cursor: str | None = None
        """While blocked groups hide the others, the key of the last group that was tried."""


class BacklogSender(Sender):
    """Sends all of a queue's rows, oldest first. A group that fails only delays itself."""

    def __init__(
        self, queue: str, using: str, transport: RedisTransport, progress: Progress | None = None
    ) -> None:
        self._progress = progress or Progress(queue, using)
        super().__init__(queue, using, transport, self._progress.unconfirmed)
        self._waits: SharedWaits | None = None

    @property
    def has_blocked_groups(self) -> bool:
        """Whether rows were skipped because their groups can't accept them yet."""
        return bool(self._worklist.blocked_keys)

    def send_all(self, seconds: float) -> int:
        """Send pending rows for up to about `seconds`, and return how many were sent.

        Raises:
            NotConfirmed: After the last row, if some rows were sent but had to be left.
        """
        before, deadline = self.sent, time.monotonic() + seconds
        if self._waits is None:
            self._waits = SharedWaits()
            self._progress.unconfirmed.release_probes(self._using, self._config.shards.layout)
        with shared_waits(self._waits):
            while self.has_more and time.monotonic() < deadline:
                try:
                    self._send_page()
                finally:
                    self._send_signals()
        return self.sent - before

    def retry_restored(self, groups: set[str]) -> None:
        """Try some of the `broken_groups` again."""
        keys = set(map(queries.get_group_key, groups))
        self._worklist.blocked_keys -= keys
        self._worklist.list_again(keys)

    def _send_page(self) -> None:
        if not self._worklist.rows:
            self._worklist.rows = self._list()
        page = self._worklist.take_page()
        last_inherited = self._progress.last_inherited
        self._worklist.blocked_keys.update(
            row.group_key for row in page if row.key <= last_inherited
        )
        first_ids = {row.group_key: row.message_id for row in reversed(page)}
        keys = (row.group_key for row in page)
        for attempt in self._progress.failures.isolate(keys, self._worklist.blocked_keys):
            with attempt.catch(first_ids.__getitem__):
                # The rows are read again, so the listing's age doesn't matter.
                rows = [row for row in page if row.group_key in attempt.keys]
                self._send(Listing(rows), time.monotonic(), attempt.limit)
        self._end_page()

    def _list(self) -> list[RowInfo]:
        """Return the next rows, in sending order."""
        progress, groups = self._progress, None
        if progress.cursor is None:
            rows, listed = self._list_sendable(groups, MAX_LISTED_ROWS)
            if not self._worklist.is_complete and 2 * len(rows) < listed:
                progress.cursor = ""  # Go through the groups instead, skipping the blocked ones.
        if progress.cursor is not None:
            keys = pending_rows.list_group_keys(
                self._using, self._queue, progress.cursor, MAX_GROUPS_PER_QUERY
            )
            groups = set(keys) - self._worklist.blocked_keys
            rows, _ = self._list_sendable(groups, MAX_LISTED_ROWS)
            if self._worklist.is_complete:
                progress.cursor = keys[-1] if len(keys) == MAX_GROUPS_PER_QUERY else None
        is_complete = self._worklist.is_complete
        if len(rows) > queries.get_page_size(rows):
            rows, overdue_groups = self._sort(rows)
            if overdue_groups and not is_complete:
                rows, _ = self._sort(self._list_sendable(groups, MAX_SORTED_ROWS)[0])
        self._worklist.is_complete = is_complete and progress.cursor is None
        return rows

    def _list_sendable(self, groups: set[str] | None, limit: int) -> tuple[list[RowInfo], int]:
        """Return the rows that aren't blocked, and the number including those that are."""
        skipped = self._disposal.skipped_ids
        list_rows = (
            pending_rows.list_queue
            if groups is None
            else partial(pending_rows.list_groups, group_keys=groups)
        )
        # A cursor can't replace skipping, because keys are not in commit order.
        rows = list_rows(self._using, self._queue, limit=limit + len(skipped)).rows
        self._worklist.is_complete = len(rows) < limit + len(skipped)
        rows = [row for row in rows if row.message_id not in skipped]
        return [row for row in rows if row.group_key not in self._worklist.blocked_keys], len(rows)
