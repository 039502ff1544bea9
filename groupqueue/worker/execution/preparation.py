"""Decode the messages of a lease, find their handler and validate their payloads.

A lease covers its group's first message, the *head*, and may cover later ones in `lease.rest`.
A message's *index* is its position in the lease, so the head has index 0.

Only the head is settled as invalid or unhandled. A later message with such a problem just ends the
batch. It is released with the lease, and reported once it has become the head.

All tasks share one topic. Only that topic's handler has `resolve`, which imports a message's task
and returns the task's own handler.
"""

from __future__ import annotations

import time
from typing import Any

from groupqueue.core.delivery import Delivery
from groupqueue.core.display_names import to_label
from groupqueue.core.messages import Lease
from groupqueue.core.settlements import Settlement
from groupqueue.core.text_formatting import format_error
from groupqueue.exceptions import CorruptMessage
from groupqueue.handlers import Handler, get_handler
from groupqueue.handlers.validation import validate_payload
from groupqueue.middleware import partition_key
from groupqueue.worker.call import CallResult, HandlerCall
from groupqueue.worker.execution import task_progress
from groupqueue.worker.execution.failures import exhausted_settlement
from groupqueue.worker.execution.unknown_topics import record_unknown_topic
from groupqueue.worker.lease_table import LeaseTable
from groupqueue.worker.leases import OwnedLease

# A multi-message lease is settled after this long and its remaining messages are released. This
# limits how much work a crash repeats. `cancel_message.lua` relies on this limit.
MAX_RUN_SECONDS = 1.0
# How long to park a group whose topic is paused. Resuming the topic unparks its groups, so this
# delay only matters after a downgrade.
PAUSE_SECONDS = 600.0


def prepare(table: LeaseTable, owned: OwnedLease) -> bool:
    """Prepare a lease for its first call. Return False if it was finished instead."""
    handler = decode(table, owned)
    if handler is None:
        return False
    return load(table, owned, handler)


def decode(table: LeaseTable, owned: OwnedLease) -> Handler[Any] | None:
    """Decode the first message and return its topic's handler, leaving the lease in preparation.

    If there is no handler to call, finish the lease and return None.
    """
    lease = owned.lease
    config = owned.source.queue
    table.prepare(owned, config.handler_timeout)  # Tell the supervisor, in case the codec hangs.
    owned.deliveries = []
    try:
        content = config.codec.decode(lease.payload)
    except Exception as error:  # A custom codec can raise anything.
        table.resolve(owned, _get_undecodable_settlement(owned, error), error)
        return None
    head = Delivery(lease, content, config.name)
    owned.deliveries.append(head)

    if owned.source.paused_topics:
        paused_topic = _get_paused_topic(owned, head)
        if paused_topic:
            label = to_label(content.topic, head.name)
            table.resolve(owned, Settlement.paused(lease, PAUSE_SECONDS, label, paused_topic))
            return None

    owned.handler = get_handler(content.topic)
    if owned.handler is None:
        delay_seconds = record_unknown_topic(content.topic, lease.group, config.name)
        table.resolve(owned, Settlement.unhandled(lease, delay_seconds, content.topic))
    return owned.handler


def load(table: LeaseTable, owned: OwnedLease, handler: Handler[Any]) -> bool:
    """Import a decoded message's task, validate its payload and decode the rest of its batch.

    Return False if the lease was finished because the payload is invalid.
    """
    config = owned.source.queue
    head = owned.deliveries[0]
    if handler.resolve:  # Tasks share a topic, but each has a handler with its own options.
        handler = handler.resolve(head)
        owned.handler = handler
    if handler.read_payload:
        # Validation may run the project's code, so the handler's own timeout applies.
        table.prepare(owned, handler.timeout_for(config), handler.label)
        error_text = validate_payload(handler, head)
        if error_text:
            policy = handler.policy_for(config.policy)
            settlement = exhausted_settlement(
                owned.lease, policy, "payload", error_text, queue=config.name, label=handler.label
            )
            table.resolve(owned, settlement.with_details(handler.label))
            return False
    if handler.batch is not None and not _exhausts_on_first_crash(owned, handler):
        owned.batch_size = handler.batch
        owned.deliveries += _decode_batch(owned, handler, head, first_index=0)
    table.mark_waiting(owned)
    return True


def finish_call(
    table: LeaseTable, call: HandlerCall, result: CallResult, *, is_stopping: bool
) -> HandlerCall | None:
    """Apply a call's result. With --batch, return the call for the lease's next messages, if any.

    Messages that aren't handled are released with the lease, as if they had never been delivered.
    """
    owned = call.leases[0]
    is_last_call = (
        # Without --batch, a lease has a single call.
        owned.source.max_batch is None
        or is_stopping
        # A message is unfinished, and later messages must not overtake it.
        or result.settlement is not None
        # A batch of several groups has no single lease to continue with.
        or len(call.leases) > 1
        # The head and all later messages have been delivered.
        or len(owned.deliveries) >= 1 + len(owned.lease.rest)
        # The lease has expired, or has run for long enough.
        or time.monotonic() >= min(owned.expires_at, call.admitted_at + MAX_RUN_SECONDS)
        # This was the head's call, and a crash in a later call would exhaust the head.
        or (not owned.done and _exhausts_on_first_crash(owned, call.handler))
    )
    if is_last_call:
        table.finish(call, result)
        return None

    # The ended call keeps its share of --concurrency until the next call replaces it.
    table.record_success(call, result)
    prepared = None
    try:
        prepared = _prepare_following(call, owned)
    finally:  # Even after an error: without a next call, this finishes the lease.
        following = table.replace_call(call, prepared)
    if following is None:
        return None
    involves_task = call.handler.get_result is not None or following.handler.get_result is not None
    if involves_task:
        # A task's status must not wait for the lease's settlement, so store it in the background.
        task_progress.unsettled.add(owned)
    return following


def is_within_window(handler: Handler[Any], lease: Lease) -> bool:
    """Return whether a message was claimed before its batching window ended."""
    claimed_ms = lease.token // 1000  # A token is the server time of the claim in microseconds.
    age_ms = max(0, claimed_ms - lease.published_ms)
    return age_ms < handler.window_ms


def _get_undecodable_settlement(owned: OwnedLease, error: Exception) -> Settlement:
    if isinstance(error, CorruptMessage):
        reason = "corrupt"
        error_text = str(error)
    else:
        reason = "codec"
        error_text = format_error(error)
    config = owned.source.queue
    return exhausted_settlement(owned.lease, config.policy, reason, error_text, queue=config.name)


def _exhausts_on_first_crash(owned: OwnedLease, handler: Handler[Any]) -> bool:
    """Return whether a single crash exhausts a message of this handler.

    If so, the head must run alone in its lease, because any crash is blamed on the head.
    """
    return handler.policy_for(owned.source.queue.policy).is_poison(1)


def _get_paused_topic(owned: OwnedLease, delivery: Delivery) -> str | None:
    """Return the message's display name or topic, whichever an operator has paused."""
    for name in (delivery.name, delivery.topic):
        if name in owned.source.paused_topics:
            return name
    return None


def _prepare_following(call: HandlerCall, owned: OwnedLease) -> HandlerCall | None:
    """Return the call for a lease's next message, or None if that message needs its own claim."""
    index = len(owned.deliveries)
    delivery = _decode_later(owned, index)
    if delivery is None:
        return None
    handler = get_handler(delivery.topic)
    if handler is None:
        return None
    if (
        # The topic is paused, so the group must be parked.
        (owned.source.paused_topics and _get_paused_topic(owned, delivery))
        # Sync and async handlers run in different threads.
        or handler.is_async != call.handler.is_async
        # Only the planner can wait for a batching window.
        or (handler.window_ms and is_within_window(handler, delivery.lease))
    ):
        return None
    if handler.read_payload:
        error_text = validate_payload(handler, delivery)
        if error_text:
            return None
    if handler.resolve:
        handler = handler.resolve(delivery)
    if handler.coalesce:
        return None  # Only the planner can merge messages.
    batch = _decode_batch(owned, handler, delivery, index) if handler.batch else ()
    return HandlerCall(handler, call.leases, [delivery, *batch])


def _decode_batch(
    owned: OwnedLease, handler: Handler[Any], first: Delivery, first_index: int
) -> list[Delivery]:
    """Return the consecutive messages after `first` that can share its call."""
    middleware = owned.source.queue.middleware
    # Middleware runs once per call, so it may keep messages apart, such as those of two tenants.
    partition = partition_key(middleware, first.headers)
    batch_size = handler.batch or 1
    batch = []
    for index in range(first_index + 1, first_index + batch_size):
        delivery = _decode_later(owned, index)
        if delivery is None or delivery.topic != handler.topic:
            break
        if partition and partition_key(middleware, delivery.headers) != partition:
            break
        if handler.read_payload:
            error_text = validate_payload(handler, delivery)
            if error_text:
                break
        batch.append(delivery)
    return batch


def _decode_later(owned: OwnedLease, index: int) -> Delivery | None:
    """Decode a message after the head. Return None if that fails, or the lease has no more."""
    config = owned.source.queue
    try:
        leased = owned.lease.rest[index - 1]
        return Delivery(owned.lease, config.codec.decode(leased.payload), config.name, leased)
    except Exception:  # IndexError after the last message, or any error from the codec.
        return None
