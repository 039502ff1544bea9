"""Skip to the newest of several consecutive messages for handlers and tasks that use `coalesce`.

Scripts can't decode messages, so this takes several rounds of the `supersede` script. Each request
names a *survivor*. The script removes the messages before the survivor, which becomes the head, and
returns the *candidates* that follow it. For a group with the matching messages A, B and C:

1. The survivor is A, at position 0. Nothing is removed, and the candidates are B and C.
2. The survivor is C, at position 2. A and B are removed, and the handler is called with C.

The older messages are removed before the handler is called, so a crash cannot bring them back.

A failover can bring them back. On a durable queue, `once` therefore records their ids in the inbox
before each round that removes them, and skips them later; see outbox/inbox/removals.py. The script
also stores the ids with the survivor, whose ending they share.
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
from groupqueue.core.messages import MAX_BATCH, Leased
from groupqueue.core.settlements import Settlement
from groupqueue.handlers import Handler
from groupqueue.handlers.validation import validate_payload
from groupqueue.middleware import partition_key
from groupqueue.worker.execution.preparation import prepare
from groupqueue.worker.lease_table import LeaseTable
from groupqueue.worker.leases import WAITING, OwnedLease, Source

# The first read is small, because the next message may already have another topic.
FIRST_READ_SIZE = 16
READ_GROWTH = 8
# Limits how long the dispatcher is occupied. An unfinished group continues at its next claim.
MAX_ROUNDS = 100
LOCKED_DELAY_SECONDS = 0.2
"""How long to park a group whose merge needs SQLite's write lock, while another call holds it."""


def coalesce(
    table: LeaseTable, leases: Sequence[OwnedLease], *, may_park: bool = False
) -> Flow[None]:
    """Coalesce the messages of prepared leases from one shard.

    Leases are ignored if the handler doesn't coalesce or the group is concurrent. If a call fails,
    the heads of the groups are unknown, and the caller must release the leases.

    The leases are updated in place. A lease that can't continue, for example because it has ended
    in Redis, is finished, so the caller must check which leases are still WAITING. Without
    `may_park`, its group can be claimed again at once.
    """
    pending: dict[OwnedLease, Survivor] = {}
    for owned in leases:
        if owned.state is not WAITING or owned.lease.lane:
            continue
        if owned.handler and owned.handler.coalesce:
            pending[owned] = _build_first_request(owned, owned.handler)
    delay_seconds = LOCKED_DELAY_SECONDS if may_park else 0
    for _ in range(MAX_ROUNDS):
        if not pending:
            return
        pending = yield from _run_round(table, leases[0].source, pending, delay_seconds)
    for owned in pending:  # These groups continue at their next claim.
        table.resolve(owned, Settlement.release(owned.lease))


def _run_round(
    table: LeaseTable, source: Source, requests: dict[OwnedLease, Survivor], delay_seconds: float
) -> Flow[dict[OwnedLease, Survivor]]:
    """Send the requests in one script call, and return the requests for the next round."""
    survivors = list(requests.values())
    replies = yield calls.worker.supersede(source.prefix, survivors, rates=source.queue.rates)
    next_requests = {}
    for (owned, request), reply in zip(requests.items(), replies, strict=True):
        next_request = _apply_reply(table, owned, request, reply, delay_seconds)
        if next_request is not None:
            next_requests[owned] = next_request
    return next_requests


def _build_first_request(owned: OwnedLease, handler: Handler[Any]) -> Survivor:
    """Return a request that keeps the head and reads the first candidates."""
    head = owned.deliveries[0]
    # Without DURABLE, a failover could lose the survivor for good, and the older messages must run.
    tracks_ids = bool(handler.once) and owned.source.queue.durable
    survivor = Survivor(
        owned.lease._replace(rest=()),
        position=0,
        read_limit=FIRST_READ_SIZE,
        window_ms=handler.window_ms,
        tracks_ids=tracks_ids,
    )
    retention_ms = conf.get_result_ms(head.topic, head.payload)
    if retention_ms is None:  # Not a task.
        return survivor
    # A generated group only merges equal tasks, so an older task may replace a newer task. Not so
    # with `once`: the older task may have been restored after it ran, and would then be skipped.
    any_order = is_generated(head.group) and not handler.once
    # "result" is for a task that keeps results: the removed tasks then report the survivor's.
    return survivor._replace(kind="result" if retention_ms else "task", any_order=any_order)


def _apply_reply(  # noqa: PLR0911 - each return is one outcome of the round
    table: LeaseTable,
    owned: OwnedLease,
    survivor: Survivor,
    reply: Candidates,
    delay_seconds: float,
) -> Survivor | None:
    """Update a lease from a script's reply, and return the next request to send, if any."""
    if reply.status == "moved" and survivor.position > 0:
        # The survivor has moved or expired, so nothing was removed. Start again from the head.
        return survivor._replace(lease=owned.lease, position=0, read_limit=FIRST_READ_SIZE)
    if reply.status in ("moved", "stale"):  # The head itself has moved, or the lease has ended.
        table.resolve(owned, Settlement.release(owned.lease._replace(rest=())))
        return None

    # The survivor is now the head, and the lease covers no other message.
    owned.superseded_ids += reply.superseded_ids
    if reply.failing_since_ms:
        owned.superseded_failure_ms = reply.failing_since_ms
    if owned.lease != survivor.lease:
        owned.lease = survivor.lease
        prepare(table, owned)  # Decode the new head.
    handler = owned.handler
    if owned.state is not WAITING or handler is None:  # Preparing has finished the lease.
        return None

    # Codecs and validators are project code, which may crash or hang. Mark the lease as being
    # prepared while they run, so that the supervisor knows which lease is affected.
    table.prepare(owned, handler.timeout_for(owned.source.queue), handler.label)
    count = _count_matching(owned, handler, reply.messages)
    table.mark_waiting(owned)
    if count and handler.once and owned.source.queue.outbox:
        allowed = _count_allowed(owned, handler.once, reply.messages[:count], reply.superseded_ids)
        if allowed is None:
            table.resolve(owned, Settlement.release(owned.lease, delay_seconds))
        if not allowed:
            return None
        count = allowed
    # "more" means that further candidates may follow. They only matter if all of these matched.
    has_more = reply.status == "more" and count == len(reply.messages)
    matching = reply.messages[:count]
    if matching:
        return _build_next_request(owned, handler, survivor, matching, has_more=has_more)
    if has_more:  # The script reached its limit before reading any of this group's candidates.
        return survivor._replace(position=0)
    return None


def _build_next_request(
    owned: OwnedLease,
    handler: Handler[Any],
    previous: Survivor,
    matching: Sequence[Leased],
    *,
    has_more: bool,
) -> Survivor:
    """Return a request that makes the last matching message the head."""
    head = owned.lease
    config = owned.source.queue
    newest = head.of(matching[-1])  # The same lease, with that message as its head.

    # The newest message inherits the head's crashes, because it probably crashes for the same
    # reason. It stays below the limit, so that it always gets one delivery.
    max_crashes = handler.policy_for(config.policy).max_crashes
    crashes = max(0, min(head.crashes, max_crashes - 1))
    # Grow from what the script returned, because it offers redriven messages one at a time.
    next_read_size = min(len(matching) * READ_GROWTH, MAX_BATCH)
    return previous._replace(
        lease=newest._replace(deliveries=1 + crashes, is_alone=head.is_alone),
        position=len(matching),
        read_limit=next_read_size if has_more else 0,
    )


def _count_allowed(
    owned: OwnedLease, using: str, matching: Sequence[Leased], earlier_ids: Sequence[str]
) -> int | None:
    """Ask the inbox how many of the matching messages may be coalesced with the head.

    A message may not replace others if `once` would skip it. For example, A has run, B is
    published, and after a data loss the outbox resends A behind B. If A replaced B and was then
    skipped, no call would see B's changes. If A's first call is still running, `verifies_lease` in
    `call_once` keeps that call from committing.

    Nor may B replace A after A has committed, or A would report B's outcome instead of its own.

    Args:
        owned: The group's lease.
        using: Alias of the inbox's database.
        matching: The candidates that can be coalesced with the head.
        earlier_ids: The messages that the head has replaced. Redis forgets them with the head, and
            a worker of an older release may not have recorded them.

    Returns:
        The number, or None if the question must be asked again at the group's next claim.
    """
    from groupqueue.worker.execution import inbox  # noqa: PLC0415 - needs the outbox app

    config = owned.source.queue
    for count in range(len(matching), 0, -1):
        newest = owned.lease.of(matching[count - 1])
        survivor = Delivery(newest, config.codec.decode(newest.payload), config.name)
        replaced_ids = [owned.lease.id, *(message.id for message in matching[: count - 1])]
        try:
            may_replace = inbox.supersede(using, survivor, replaced_ids, earlier_ids)
            if may_replace is None:
                return None
            if may_replace:
                return count
            # A call that is withdrawn, but wasn't cancelled, mustn't keep the others from merging.
            if not (config.durable and inbox.is_withdrawn(using, survivor)):
                break
        except Exception:  # The head's own call reports that the database is unavailable.
            break
    return 0


def _count_matching(owned: OwnedLease, handler: Handler[Any], messages: Sequence[Leased]) -> int:
    """Count how many messages at the start of `messages` can be coalesced with the head.

    Each must be valid, and have the same topic, task and `partition_headers` values as the head.
    In a generated group, it must also have equal arguments.
    """
    config = owned.source.queue
    head = owned.deliveries[0]
    partition = partition_key(config.middleware, head.headers)
    # For tasks, `signal_sender` is the topic's handler, which finds each task's own handler.
    resolve = handler.signal_sender.resolve
    has_equal_arguments = handler.has_equal_arguments if is_generated(head.group) else None
    for count, message in enumerate(messages):
        try:
            content = config.codec.decode(message.payload)
        except Exception:  # The error is reported when the message becomes the head.
            return count
        is_other_partition = (
            partition and partition_key(config.middleware, content.headers) != partition
        )
        if content.topic != head.topic or is_other_partition:
            return count
        delivery = Delivery(owned.lease, content, config.name)
        # Compare the names first, because resolving another task would import it.
        if resolve and (delivery.name != head.name or resolve(delivery) is not handler):
            return count
        if has_equal_arguments and not has_equal_arguments(head.payload, content.payload):
            return count
        validation_error = validate_payload(handler, delivery)
        if validation_error:
            return count
    return len(messages)
