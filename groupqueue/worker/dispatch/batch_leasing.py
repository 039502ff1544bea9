"""Extend leases to cover several messages when the handler accepts batches.

Lua scripts cannot read topics. A worker therefore claims and decodes the first message of each
group, and extends the leases of batch handlers in a second call. That first message is the
*head*, and the lease's later messages are in `lease.rest`.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Sequence
from typing import NamedTuple

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.messages import MAX_BATCH, Lease
from groupqueue.exceptions import GroupQueueError
from groupqueue.worker.execution.preparation import prepare
from groupqueue.worker.lease_table import LeaseTable
from groupqueue.worker.leases import WAITING, OwnedLease

log = logging.getLogger("groupqueue.worker")

# How long to claim one message per group after encountering different batch sizes, and how long
# to expect more batches after the last batch.
HEADS_ONLY_SECONDS = 10.0
MIN_READ_AHEAD = 16
MAX_REMEMBERED_GROUPS = 10_000


class _Added(NamedTuple):
    """What one `extend` script call has added to its leases."""

    messages: int
    size_bytes: int
    leases_reached: int
    """The number of leases up to and including the last lease that grew."""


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
        """The monotonic time until which `claim_size` stays at 1."""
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
        if self.claim_size > 1:  # The batches of earlier fetches must have the same size too.
            sizes.add(self.claim_size)
        has_other_handlers = len(batches) < claimed
        if has_other_handlers or len(sizes) > 1:  # No one size suits all groups.
            self.claim_size = 1
            self._heads_only_until = now + HEADS_ONLY_SECONDS
        elif now >= self._heads_only_until:
            self.claim_size = sizes.pop()  # The only size.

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
        pending = [owned for owned in batches if self._is_extendable(owned)]
        while pending:
            chunk = pending[: calls.worker.MAX_LEASES_PER_CALL]
            leases = yield from self._request(chunk, max_messages, max_bytes)
            added = self._apply_reply(chunk, leases)
            if max_messages is not None:
                max_messages -= added.messages
            if max_bytes is not None:
                max_bytes -= added.size_bytes
            has_hit_call_limit = (
                added.messages >= calls.worker.MAX_LEASED_MESSAGES
                or added.size_bytes >= calls.worker.MAX_LEASED_BYTES
            )
            if has_hit_call_limit:  # The rest of the chunk needs another call.
                del pending[: added.leases_reached]
            else:
                del pending[: len(chunk)]
        self._update_read_ahead([owned for owned in batches if owned.state is WAITING])

    def _request(
        self, chunk: Sequence[OwnedLease], max_messages: int | None, max_bytes: int | None
    ) -> Flow[list[Lease]]:
        """Ask Redis to extend leases. A lease that hasn't changed is returned as it is."""
        if max_messages is None:
            max_messages = calls.worker.MAX_LEASED_MESSAGES
        if max_bytes is None:
            max_bytes = calls.worker.MAX_LEASED_BYTES
        source = chunk[0].source
        try:
            leases: list[Lease] = yield calls.worker.extend(
                source.prefix,
                [(owned.lease, self._max_size(owned)) for owned in chunk],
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
            # The call may have run, and recorded in Redis that these leases cover batches. If such
            # a record remained, the next claim would conclude that the batch had crashed. Settling
            # a batch deletes the record, but settling a single message only does with `is_alone`.
            return [owned.lease._replace(is_alone=not owned.lease.rest) for owned in chunk]
        return leases

    def _apply_reply(self, chunk: Sequence[OwnedLease], leases: Sequence[Lease]) -> _Added:
        """Store the leases that `_request` has returned, and decode their new messages."""
        added: list[bytes] = []  # The new messages, still encoded.
        leases_reached = 0
        for index, (owned, lease) in enumerate(zip(chunk, leases, strict=True)):
            if lease is owned.lease:
                continue
            if lease.rest:  # Otherwise only `is_alone` has changed.
                added += lease.rest[len(owned.lease.rest) :]
                leases_reached = index + 1
            owned.lease = lease
            prepare(self._table, owned)
        return _Added(len(added), sum(map(len, added)), leases_reached)

    def _is_extendable(self, owned: OwnedLease) -> bool:
        if owned.source.max_batch:  # --batch also limits batches.
            return False
        if owned.lease.lane or owned.lease.is_alone:  # Subgroups and suspects have one message.
            return False
        if owned.is_last_message:
            return False
        # `owned.claim_size` is the number of messages that the claim requested. A batch that is
        # shorter than that already has all the available messages.
        may_have_more = len(owned.deliveries) == owned.claim_size
        return may_have_more and owned.claim_size < self._max_size(owned)

    def _max_size(self, owned: OwnedLease) -> int:
        """Return the number of messages that a lease should cover at most."""
        read_ahead = self._read_ahead.get(owned.lease.group, MAX_BATCH)
        return min(owned.batch_size, read_ahead)

    def _update_read_ahead(self, batches: Sequence[OwnedLease]) -> None:
        """Lease fewer messages next time for the groups whose batch couldn't use them all."""
        if len(self._read_ahead) > MAX_REMEMBERED_GROUPS:
            self._read_ahead.clear()
        for owned in batches:
            used = len(owned.deliveries)
            leased = 1 + len(owned.lease.rest)
            if used < leased:
                self._read_ahead[owned.lease.group] = max(MIN_READ_AHEAD, 2 * used)
            elif self._read_ahead:
                self._read_ahead.pop(owned.lease.group, None)
