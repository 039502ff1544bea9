"""Skip to the newest of several consecutive messages for handlers and tasks that use `coalesce`.

The older messages are removed before the handler is called, so a crash cannot bring them back.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from groupqueue import conf
from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.calls.worker import Candidates, Survivor
from groupqueue.core.delivery import Delivery
from groupqueue.core.generated_groups import is_generated
from groupqueue.core.messages import Lease, Leased
from groupqueue.core.settlements import Settlement
from groupqueue.handlers import Handler
from groupqueue.middleware import partition_key
from groupqueue.worker.execution.preparation import prepare, validate_payload
from groupqueue.worker.lease_table import LeaseTable
from groupqueue.worker.leases import WAITING, OwnedLease

# The first read is small, because the next message may already have another topic.
FIRST_READ_SIZE, READ_GROWTH = 16, 8
# Limits how long the dispatcher is occupied. An unfinished group continues at its next claim.
MAX_ROUNDS = 100


def coalesce(table: LeaseTable, leases: Sequence[OwnedLease]) -> Flow[None]:
    """Coalesce the messages of prepared leases from one shard.

    Leases are ignored if the handler doesn't coalesce or the group is concurrent. If a call fails,
    the heads of the groups are unknown, and the caller must release the leases.
    """
    pending = {
        owned: _build_first_request(owned, owned.handler)
        for owned in leases
        if owned.handler
        and owned.handler.coalesce
        and not owned.lease.lane
        and owned.state is WAITING
    }
    replaced: dict[OwnedLease, tuple[str, ...]] = {}
    for _ in range(MAX_ROUNDS):
        if not pending:
            return
        source = leases[0].source
        replies = yield calls.worker.supersede(
            source.prefix, list(pending.values()), rates=source.queue.rates
        )
        pending = {
            owned: next_survivor
            for (owned, survivor), reply in zip(pending.items(), replies, strict=True)
            if (next_survivor := _apply_reply(table, owned, survivor, reply, replaced))
        }
    for owned in pending:
        table.resolve(owned, Settlement.release(owned.lease))


def _build_first_request(owned: OwnedLease, handler: Handler[Any]) -> Survivor:
    request = Survivor(owned.lease._replace(rest=()), 0, FIRST_READ_SIZE, handler.window_ms)
    head = owned.deliveries[0]
    retention_ms = conf.get_result_ms(head.topic, head.payload)
    if retention_ms is None:  # Not a task.
        return request
    # The calls in a generated group are equal. But an older one may have been restored after it
    # ran, and `once` would then skip it.
    any_order = is_generated(head.group) and not handler.once
    return request._replace(kind="result" if retention_ms else "task", any_order=any_order)


def _apply_reply(
    table: LeaseTable,
    owned: OwnedLease,
    survivor: Survivor,
    reply: Candidates,
    replaced: dict[OwnedLease, tuple[str, ...]],
) -> Survivor | None:
    """Update a lease from a script's reply, and return the next request to send, if any.

    `replaced` holds the ids of the messages that each lease's last request was to remove.
    """
    removed_ids = replaced.pop(owned, ())
    if reply.status == "moved" and survivor.position:
        return survivor._replace(lease=owned.lease, position=0, read_limit=FIRST_READ_SIZE)
    if reply.status in ("moved", "stale"):
        table.resolve(owned, Settlement.release(owned.lease._replace(rest=())))
        return None
    owned.superseded_ids += removed_ids
    if owned.lease != survivor.lease:
        owned.lease = survivor.lease
        prepare(table, owned)
    if owned.state is not WAITING or owned.handler is None:
        return None
    lease, config = owned.lease, owned.source.queue
    table.prepare(owned, owned.handler.timeout_for(config), owned.handler.label)
    count = _count_matching(owned, owned.handler, reply.messages)
    table.mark_waiting(owned)
    has_more = reply.status == "more" and count == len(reply.messages)
    if not count:
        return survivor._replace(position=0) if has_more else None
    newest = lease.of(reply.messages[count - 1])
    once_database = owned.handler.once
    if once_database and config.outbox and _may_have_committed(config, once_database, newest):
        return None
    # The newer message probably crashes for the same reason, but it always gets one delivery.
    crashes = max(0, min(lease.crashes, owned.handler.policy_for(config.policy).max_crashes - 1))
    # A failover could bring them back after the survivor, which only matters if they differ.
    # Without DURABLE, it could also lose the survivor for good, and then they must run.
    if once_database and config.durable and not is_generated(lease.group):
        replaced[owned] = (lease.id, *(message.id for message in reply.messages[: count - 1]))
    return survivor._replace(
        lease=newest._replace(deliveries=1 + crashes, is_alone=lease.is_alone),
        position=count,
        read_limit=min(survivor.read_limit * READ_GROWTH, calls.worker.MAX_BATCH)
        if has_more
        else 0,
    )


def _may_have_committed(config: conf.QueueConfig, using: str, lease: Lease) -> bool:
    """Return whether `once` may skip a call, which then must not replace others.

    After a loss, the outbox can resend a call that has run behind one that was committed later.
    If that call is still running, `verifies_lease` in `call_once` keeps it from committing.
    """
    from groupqueue.worker.execution import inbox  # noqa: PLC0415 - needs the outbox app

    delivery = Delivery(lease, config.codec.decode(lease.payload), config.name)
    try:
        return inbox.is_committed(using, delivery) is not False
    except Exception:  # The head's own call reports that the database is unavailable.
        return True


def _count_matching(owned: OwnedLease, handler: Handler[Any], messages: Sequence[Leased]) -> int:
    """Count how many messages at the start of `messages` can be coalesced with the head.

    Each must be valid, and have the same topic, task and `partition_headers` values as the head.
    """
    config, head = owned.source.queue, owned.deliveries[0]
    partition = partition_key(config.middleware, head.headers)
    resolve = handler.signal_sender.resolve
    for count, message in enumerate(messages):
        try:
            content = config.codec.decode(message.payload)
        except Exception:  # The error is reported when the message becomes the head.
            return count
        if content.topic != head.topic:
            return count
        if partition and partition_key(config.middleware, content.headers) != partition:
            return count
        delivery = Delivery(owned.lease, content, config.name)
        # Compare the names first, because resolving another task would import it.
        if resolve and (delivery.name != head.name or resolve(delivery) is not handler):
            return count
        if validate_payload(handler, delivery):
            return count
    return len(messages)
