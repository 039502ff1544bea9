"""Send the commits of many requests together, without letting one group delay the others.

A publisher that sends inline waits for other publishers' commit times, and works through its
groups' earlier rows. In the sender thread, every other request's messages would wait meanwhile.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

from groupqueue.core.messages import Envelope
from groupqueue.outbox import commit_times, queries
from groupqueue.outbox.pending_rows import Listing
from groupqueue.outbox.queries import Row
from groupqueue.outbox.senders.commit import MAX_PAGES, CommitSender
from groupqueue.outbox.senders.disposal import Reply
from groupqueue.transport.redis import RedisTransport

MIN_BACKLOG_ROWS = 250
"""A group with this many rows of other commits has a backlog. Publishers leave fewer pending."""


class BatchSender(CommitSender):
    """Defers the groups that lack a commit time, and leaves backlogs to the relay."""

    def __init__(self, queue: str, using: str, transport: RedisTransport) -> None:
        super().__init__(queue, using, transport)
        self._deferred_keys: set[str] = set()
        self._unsent: dict[str, str] = {}
        """The group keys of the batch's rows that were listed but not sent, by message id."""

    @property
    def deferred_ids(self) -> set[str]:
        """The batch's messages that can be sent once another publisher records a commit time."""
        return {
            message_id
            for message_id, group_key in self._unsent.items()
            if group_key in self._deferred_keys
        }

    def _query(self, group_keys: set[str], max_other_rows: int) -> Listing:
        """List the groups' rows. If they are too many to send, omit the groups with a backlog."""
        listing = super()._query(group_keys, max_other_rows)
        other_rows = Counter[str]()
        for row in listing.rows:
            if row.message_id in self._own.envelopes:
                self._unsent[row.message_id] = row.group_key
            else:
                other_rows[row.group_key] += 1
        backlog_keys = {key for key, count in other_rows.items() if count >= MIN_BACKLOG_ROWS}
        exceeds_budget = len(listing.rows) > MAX_PAGES * queries.MAX_BATCH_ROWS
        if not (backlog_keys and exceeds_budget):
            return listing
        self._worklist.blocked_keys |= backlog_keys
        return self._query(group_keys - backlog_keys, max_other_rows)

    def _await_commit_times(self, rows: list[Row], uncertain: list[Row]) -> list[Row]:
        """Defer the groups of the uncertain rows, and return the rows that can be sent anyway.

        The rows before a group's first uncertain row are sent. Otherwise, a busy group might always
        have such a row, and never advance.
        """
        groups = {row.envelope.group for row in uncertain}
        self._deferred_keys.update(map(queries.get_group_key, groups))
        self._worklist.block(groups)

        uncertain_keys = {row.key for row in uncertain}
        now_ms = queries.now_ms()
        stopped_groups = set()
        sendable = []
        for row in rows:
            group = row.envelope.group
            due_ms = commit_times.due_ms(row)
            # A row that is already due may belong behind one of the deferred rows.
            is_overdue = due_ms is not None and due_ms <= now_ms
            if row.key in uncertain_keys or (is_overdue and group in groups):
                stopped_groups.add(group)
            if group not in stopped_groups:
                sendable.append(row)
        return sendable

    def _record_sent(self, reply: Reply, sent: Mapping[str, Envelope]) -> None:
        super()._record_sent(reply, sent)
        for message_id in sent:
            self._unsent.pop(message_id, None)
