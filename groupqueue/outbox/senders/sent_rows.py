"""Keep the rows that publishers have sent and left pending, without sending any others."""

from __future__ import annotations

import time
from collections.abc import Collection

from groupqueue.core.calls.durable import keep_sent
from groupqueue.core.calls.publish import RelayResult
from groupqueue.outbox import pending_rows, queries
from groupqueue.outbox.pending_rows import Listing
from groupqueue.outbox.senders.base import Sender
from groupqueue.outbox.senders.disposal import CallBuilder
from groupqueue.outbox.senders.keeping import KeepingDisposal
from groupqueue.transport.redis import RedisTransport


class SentRowKeeper(Sender):
    """Moves sent rows from the outbox to the kept rows.

    It only asks the shards for the messages' positions, so it works even if Redis is full.
    """

    def __init__(self, queue: str, using: str, transport: RedisTransport) -> None:
        super().__init__(queue, using, transport, _LookupDisposal(queue, using, transport))

    def keep(self, group_keys: set[str]) -> None:
        """Keep the pending rows of these groups, as far as their shards have them."""
        limit = queries.MAX_BATCH_ROWS
        while self.has_more:
            # A row that its shard doesn't have blocks its group, so it isn't listed again.
            keys = group_keys - self._worklist.blocked_keys
            rows = pending_rows.list_groups(self._using, self._queue, keys, limit).rows
            self._worklist.fill(rows, is_last=len(rows) < limit)
            page = self._worklist.take_page()
            try:
                if page:
                    self._send(Listing(page), time.monotonic())
            finally:
                self._send_signals()
            self._end_page()


class _LookupDisposal(KeepingDisposal):
    """Calls the script `keep_sent`, which replies like a durable send but stores no message."""

    def send(self, prefix: str, build: CallBuilder) -> tuple[RelayResult, str]:  # noqa: ARG002
        call = keep_sent(build(get_tail=self._describe_tail))
        return self._transport.perform(call), ""

    def restore(self, groups: Collection[str]) -> set[str]:
        """Restore nothing, because the caller may be about to change the groups' kept rows."""
        return set(groups)
