"""Skip to the newest of several consecutive messages for handlers that use `coalesce`.

The older messages are removed before the handler is called, so a crash cannot bring them back.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.calls.worker import Candidates, Survivor
from groupqueue.core.delivery import Delivery
from groupqueue.core.messages import Leased
from groupqueue.core.settlements import Settlement
from groupqueue.handlers import Handler
from groupqueue.middleware import partition_key
from groupqueue.worker.execution.preparation import prepare, validate_payload
from groupqueue.worker.lease_table import LeaseTable
from groupqueue.worker.leases import WAITING, HeldLease

# The first read is small, because the next message may already have another topic.
FIRST_READ_SIZE, READ_GROWTH = 16, 8
# Limits how long the dispatcher is occupied. An unfinished group continues at its next claim.
MAX_ROUNDS = 100


def coalesce(table: LeaseTable, leases: Sequence[HeldLease]) -> Flow[None]:
    """Coalesce the messages of prepared leases from one shard.

    Leases are ignored if the handler doesn't coalesce or the group is concurrent. If a call fails,
    the heads of the groups are unknown, and the caller must release the leases.
    """
    pending = {
        held: Survivor(held.lease._replace(rest=()), 0, FIRST_READ_SIZE, held.handler.window_ms)
        for held in leases
        if held.handler and held.handler.coalesce and not held.lease.lane and held.state is WAITING
    }
    replaced: dict[HeldLease, tuple[str, ...]] = {}
    for _ in range(MAX_ROUNDS):
        if not pending:
            return
        source = leases[0].source
        replies = yield calls.worker.supersede(
            source.prefix, list(pending.values()), rates=source.queue.rates
        )
        pending = {
            held: next_survivor
            for (held, survivor), reply in zip(pending.items(), replies, strict=True)
            if (next_survivor := _apply_reply(table, held, survivor, reply, replaced))
        }
    for held in pending:
        table.resolve(held, Settlement.release(held.lease))


def _apply_reply(
    table: LeaseTable,
    held: HeldLease,
    survivor: Survivor,
    reply: Candidates,
    replaced: dict[HeldLease, tuple[str, ...]],
) -> Survivor | None:
    """Update a lease from a script's reply, and return the next request to send, if any.

    `replaced` holds the ids of the messages that each lease's last request was to remove.
    """
    removed_ids = replaced.pop(held, ())
    if reply.status == "moved" and survivor.position:
        return survivor._replace(lease=held.lease, position=0, read_limit=FIRST_READ_SIZE)
    if reply.status in ("moved", "stale"):
        table.resolve(held, Settlement.release(held.lease._replace(rest=())))
        return None
    held.superseded_ids += removed_ids
    if held.lease != survivor.lease:
        held.lease = survivor.lease
        prepare(table, held)
    if held.state is not WAITING or held.handler is None:
        return None
    lease, config = held.lease, held.source.queue
    table.prepare(held, held.handler.timeout_for(config), held.handler.label)
    count = _count_matching(held, held.handler, reply.messages)
    table.hold(held)
    has_more = reply.status == "more" and count == len(reply.messages)
    if not count:
        return survivor._replace(position=0) if has_more else None
    # The newer message probably crashes for the same reason, but it always gets one delivery.
    crashes = max(0, min(lease.crashes, held.handler.policy_for(config.policy).max_crashes - 1))
    if config.durable and held.handler.once:  # A failover could bring them back after the survivor.
        replaced[held] = (lease.id, *(message.id for message in reply.messages[: count - 1]))
    newest = lease.of(reply.messages[count - 1])
    return survivor._replace(
        lease=newest._replace(deliveries=1 + crashes, is_alone=lease.is_alone),
        position=count,
        read_limit=min(survivor.read_limit * READ_GROWTH, calls.worker.MAX_BATCH)
        if has_more
        else 0,
    )


def _count_matching(held: HeldLease, handler: Handler[Any], messages: Sequence[Leased]) -> int:
    """Count how many messages at the start of `messages` can be coalesced with the head.

    Each must be valid, and must have the same topic and `partition_headers` values as the head.
    """
    config, head = held.source.queue, held.deliveries[0]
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
        if validate_payload(handler, Delivery(held.lease, content, config.name)):
            return count
    return len(messages)
