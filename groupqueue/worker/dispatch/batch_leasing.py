"""Extend leases to cover several messages when the handler accepts batches.

Lua scripts cannot read topics. A worker therefore claims and decodes the first message of each
group, and extends the leases of batch handlers in a second call.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Sequence

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.messages import Lease
from groupqueue.exceptions import GroupQueueError
from groupqueue.worker.execution.preparation import prepare
from groupqueue.worker.lease_table import LeaseTable
from groupqueue.worker.leases import WAITING, OwnedLease

log = logging.getLogger("groupqueue.worker")

# How long to claim one message per group after encountering different batch sizes.
HEADS_ONLY_SECONDS = 10.0
MIN_READ_AHEAD = 16
MAX_REMEMBERED_GROUPS = 10_000


class LeaseExtender:
    """Decides how many messages each lease on a shard covers."""

    def __init__(self, table: LeaseTable) -> None:
        self.claim_size = 1
        """The number of messages to claim per group.

        While all handlers use the same batch size, claiming full batches saves the second call.
        """
        self.expects_batches = False
        """Whether the next fetch should report which leases cannot be extended."""
        self._batch_seen_at = -math.inf
        self._table = table
        self._heads_only_until = 0.0
        self._read_ahead: dict[str, int] = {}
        """Lease size limits for groups whose last batch was cut short, e.g. by a topic change."""

    def record_fetch(self, claimed: int, batches: Sequence[OwnedLease]) -> None:
        """Update `claim_size` after a fetch.

        `claimed` is the total number of leases claimed. `batches` lists the leases that belong to
        batch handlers.
        """
        now = time.monotonic()
        if batches:
            self._batch_seen_at = now
        self.expects_batches = now - self._batch_seen_at < HEADS_ONLY_SECONDS
        sizes = set(map(self._max_size, batches))
        if self.claim_size > 1:
            sizes.add(self.claim_size)
        if len(batches) < claimed or len(sizes) > 1:
            self.claim_size, self._heads_only_until = 1, now + HEADS_ONLY_SECONDS
        elif now >= self._heads_only_until:
            self.claim_size = sizes.pop()

    def extend(
        self,
        batches: Sequence[OwnedLease],
        max_messages: int | None = None,
        max_bytes: int | None = None,
    ) -> Flow[None]:
        """Add more messages to leases for batch handlers.

        The leases must already be prepared. `max_messages` and `max_bytes` apply to the total
        across all leases. Earlier leases are filled first.
        """
        pending = [item for item in batches if self._is_extendable(item)]
        messages = size_bytes = 0
        while pending:
            chunk = pending[: calls.worker.MAX_LEASES_PER_CALL]
            leases = yield from self._request(
                chunk,
                calls.worker.MAX_LEASED_MESSAGES
                if max_messages is None
                else max_messages - messages,
                calls.worker.MAX_LEASED_BYTES if max_bytes is None else max_bytes - size_bytes,
            )
            added: list[bytes] = []
            reached = 0
            for number, (item, lease) in enumerate(zip(chunk, leases, strict=True), 1):
                if lease is not item.lease:
                    added += lease.rest[len(item.lease.rest) :]
                    reached = number if lease.rest else reached
                    item.lease = lease
                    prepare(self._table, item)
            added_bytes = sum(map(len, added))
            messages, size_bytes = messages + len(added), size_bytes + added_bytes
            is_truncated = (
                len(added) >= calls.worker.MAX_LEASED_MESSAGES
                or added_bytes >= calls.worker.MAX_LEASED_BYTES
            )
            del pending[: reached if is_truncated else len(chunk)]
        self._update_read_ahead([item for item in batches if item.state is WAITING])

    def _request(
        self, items: Sequence[OwnedLease], max_messages: int, max_bytes: int
    ) -> Flow[list[Lease]]:
        source = items[0].source
        try:
            leases: list[Lease] = yield calls.worker.extend(
                source.prefix,
                [(item.lease, self._max_size(item)) for item in items],
                visibility_ms=source.visibility_ms,
                rates=source.queue.rates,
                max_messages=max_messages,
                max_bytes=max_bytes,
            )
        except GroupQueueError as error:
            log.warning(
                "Could not add more messages to a batch; handling only those already claimed: %s",
                error,
                extra={"action": "extend_failed", "queue": source.queue.name},
            )
            # The call may have run. Settling a head as isolated also deletes its batch record,
            # which would otherwise be mistaken for a crash.
            return [item.lease._replace(is_alone=not item.lease.rest) for item in items]
        return leases

    def _is_extendable(self, item: OwnedLease) -> bool:
        lease = item.lease
        if item.source.max_batch or lease.lane or lease.is_alone:  # --batch also limits batches.
            return False
        # A lease that is shorter than requested already has all the available messages.
        return len(item.deliveries) == item.claim_size < self._max_size(item)

    def _max_size(self, item: OwnedLease) -> int:
        return min(item.batch_size, self._read_ahead.get(item.lease.group, calls.worker.MAX_BATCH))

    def _update_read_ahead(self, batches: Sequence[OwnedLease]) -> None:
        if len(self._read_ahead) > MAX_REMEMBERED_GROUPS:
            self._read_ahead.clear()
        for item in batches:
            used = len(item.deliveries)
            if used <= len(item.lease.rest):
                self._read_ahead[item.lease.group] = max(MIN_READ_AHEAD, 2 * used)
            elif self._read_ahead:
                self._read_ahead.pop(item.lease.group, None)
