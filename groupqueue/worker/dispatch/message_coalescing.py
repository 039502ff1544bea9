"""Skip to the newest of several consecutive messages for handlers that use `coalesce`.

The older messages are removed before the handler is called, so a crash cannot bring them back.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace

from groupqueue.core import calls
from groupqueue.core.calls import Candidates, Settlement, Survivor
from groupqueue.core.delivery import Delivery
from groupqueue.core.messages import Leased
from groupqueue.exceptions import GroupQueueError
from groupqueue.middleware import partition_key
from groupqueue.worker.execution.executor import prepare_again, validate_payload
from groupqueue.worker.in_flight import InFlight

# The first read is small, because the next message may already have another topic.
FIRST_READ_SIZE, READ_GROWTH = 16, 8
# Limits how long the dispatcher is occupied. An unfinished group continues at its next claim.
MAX_ROUNDS = 100
ERROR_DELAY_SECONDS = 1.0


def coalesce(
    items: Sequence[InFlight],
    perform: Callable[[calls.ScriptCall[list[Candidates]]], list[Candidates]],
    prefix: str,
    *,
    settle: Callable[[InFlight], None],
) -> None:
    """Coalesce each lease's messages. Set a settlement on leases that must not be handled.

    Args:
        items: The prepared leases of one shard. Leases are ignored if the handler doesn't coalesce
        or the group is concurrent.
        perform: Sends a script call.
        prefix: The shard's key prefix.
        settle: Called after an error with any additional leases that must be settled.

    Raises:
        GroupQueueError: If a call fails. The caller must then release the leases.
    """
    pending = {
        item: Survivor(item.lease._replace(rest=()), 0, FIRST_READ_SIZE, item.handler.window_ms)
        for item in items
        if item.handler and item.handler.coalesce and not item.lease.lane and not item.settlement
    }
    for _ in range(MAX_ROUNDS):
        if not pending:
            return
        try:
            replies = perform(
                calls.supersede(prefix, list(pending.values()), rates=items[0].queue.rates)
            )
        except GroupQueueError:
            for item, survivor in pending.items():
                if survivor.position:
                    # A settlement must name the head, which depends on whether the call ran.
                    alternative = replace(item, lease=survivor.lease)
                    release_after_error(alternative)
                    settle(alternative)
            raise
        pending = {
            item: next_survivor
            for (item, survivor), reply in zip(pending.items(), replies, strict=True)
            if (next_survivor := _apply_reply(item, survivor, reply))
        }
    for item in pending:
        item.settlement = Settlement.release(item.lease)


def release_after_error(item: InFlight) -> None:
    """Release a lease whose state is unknown after a failed call."""
    item.settlement = Settlement.release(item.lease, ERROR_DELAY_SECONDS)
    item.is_uncertain = True


def _apply_reply(item: InFlight, survivor: Survivor, reply: Candidates) -> Survivor | None:
    """Update a lease from a script's reply, and return the next request to send, if any."""
    if reply.status == "moved" and survivor.position:
        return survivor._replace(lease=item.lease, position=0, read_limit=FIRST_READ_SIZE)
    if reply.status in ("moved", "stale"):
        item.settlement = Settlement.release(item.lease)
        return None
    if item.lease != survivor.lease:
        item.lease = survivor.lease
        if not prepare_again(item):
            return None
    count = _count_matching(item, reply.messages)
    has_more = reply.status == "more" and count == len(reply.messages)
    if not count:
        return survivor._replace(position=0) if has_more else None
    return survivor._replace(
        lease=item.lease.of(reply.messages[count - 1])._replace(is_alone=item.lease.is_alone),
        position=count,
        read_limit=min(survivor.read_limit * READ_GROWTH, calls.MAX_BATCH) if has_more else 0,
    )


def _count_matching(item: InFlight, messages: Sequence[Leased]) -> int:
    """Count how many messages at the start of `messages` can be coalesced with the head.

    Each must be valid, and must have the same topic and `partition_headers` values as the head.
    """
    config, handler, head = item.queue, item.handler, item.deliveries[0]
    partition = partition_key(config.middleware, head.headers)
    for count, message in enumerate(messages):
        try:
            content = config.codec.decode(message.payload)
        except Exception:  # The error is reported when the message becomes the head.
            return count
        if content.topic != head.topic:
            return count
        if partition and partition_key(config.middleware, content.headers) != partition:
            return count
        if handler and validate_payload(handler, Delivery(item.lease, content, config.name)):
            return count
    return len(messages)
