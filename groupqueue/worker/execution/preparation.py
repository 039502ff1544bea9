"""Decode the messages of a lease, find their handler and validate their payloads."""

from __future__ import annotations

import time
from typing import Any

from groupqueue.core.delivery import Delivery
from groupqueue.core.display_names import to_label
from groupqueue.core.messages import Lease
from groupqueue.core.payload_types import PayloadMismatch
from groupqueue.core.settlements import Settlement
from groupqueue.core.text_formatting import format_error
from groupqueue.exceptions import CorruptMessage
from groupqueue.handlers import Handler, get_handler
from groupqueue.middleware import partition_key
from groupqueue.worker.call import CallResult, HandlerCall
from groupqueue.worker.execution import task_progress
from groupqueue.worker.execution.failures import exhausted_settlement, record_unknown_topic
from groupqueue.worker.lease_table import LeaseTable
from groupqueue.worker.leases import OwnedLease

# A multi-message lease is settled after this long and its remaining messages are released. This
# limits how much work a crash repeats.
MAX_RUN_SECONDS = 1.0
# Resuming a topic unparks its groups. This delay only matters after a downgrade.
PAUSE_SECONDS = 600.0


def prepare(table: LeaseTable, owned: OwnedLease) -> bool:
    """Prepare a lease for its first call. Return False if it was finished instead."""
    handler = decode(table, owned)
    return handler is not None and load(table, owned, handler)


def decode(table: LeaseTable, owned: OwnedLease) -> Handler[Any] | None:
    """Decode the first message and return its topic's handler, leaving the lease in preparation.

    If there is no handler to call, finish the lease and return None.
    """
    lease, config = owned.lease, owned.source.queue
    table.prepare(owned, config.handler_timeout)
    owned.deliveries = []
    try:
        content = config.codec.decode(lease.payload)
    except Exception as error:  # A custom codec can raise anything.
        is_corrupt = isinstance(error, CorruptMessage)
        cause = ("corrupt", str(error)) if is_corrupt else ("codec", format_error(error))
        settlement = exhausted_settlement(lease, config.policy, *cause, queue=config.name)
        table.resolve(owned, settlement, error)
        return None
    owned.deliveries.append(Delivery(lease, content, config.name))
    if owned.source.paused_topics and (paused := _get_paused_topic(owned, owned.deliveries[0])):
        label = to_label(content.topic, owned.deliveries[0].name)
        table.resolve(owned, Settlement.paused(lease, PAUSE_SECONDS, label, paused))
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
    config, first = owned.source.queue, owned.deliveries[0]
    if handler.resolve:
        handler = owned.handler = handler.resolve(first)
    if handler.read_payload:
        table.prepare(owned, handler.timeout_for(config), handler.label)
        if text := validate_payload(handler, first):
            policy = handler.policy_for(config.policy)
            settlement = exhausted_settlement(
                owned.lease, policy, "payload", text, queue=config.name, label=handler.label
            )
            table.resolve(owned, settlement.with_details(handler.label))
            return False
    if handler.batch is not None and not _exhausts_on_first_crash(owned, handler):
        owned.batch_size = handler.batch
        owned.deliveries += _decode_batch(owned, handler, first, 0)
    table.mark_waiting(owned)
    return True


def finish_call(
    table: LeaseTable, call: HandlerCall, result: CallResult, *, is_stopping: bool
) -> HandlerCall | None:
    """Apply a call's result. With --batch, return the call for the lease's next messages, if any.

    Messages that aren't handled are released with the lease, as if they had never been delivered.
    """
    owned = call.leases[0]
    if (
        owned.source.max_batch is None
        or is_stopping
        or result.settlement is not None
        or len(call.leases) > 1
        or len(owned.deliveries) > len(owned.lease.rest)
        or time.monotonic() >= min(owned.expires_at, call.admitted_at + MAX_RUN_SECONDS)
        or (not owned.done and _exhausts_on_first_crash(owned, call.handler))
    ):
        table.finish(call, result)
        return None
    table.advance(call, result)
    following = None
    try:
        following = _prepare_following(call, owned)
    finally:
        following = table.proceed(call, following)
    if following and (call.handler.get_result or following.handler.get_result):
        task_progress.unsettled.add(owned)
    return following


def validate_payload(handler: Handler[Any], delivery: Delivery) -> str:
    """Convert a payload to the handler's declared type.

    Return an error message, or an empty string on success.
    """
    try:
        if handler.read_payload is not None:
            delivery.convert_payload(handler.read_payload)
    except PayloadMismatch as error:
        return str(error)
    return ""


def is_within_window(handler: Handler[Any], lease: Lease) -> bool:
    """Return whether a message was claimed before its batching window ended."""
    # A token is the server time of the claim in microseconds.
    return handler.window_ms > max(0, lease.token // 1000 - lease.published_ms)


def _exhausts_on_first_crash(owned: OwnedLease, handler: Handler[Any]) -> bool:
    """If so, the head must be the lease's only message to run, since a crash is blamed on it."""
    return handler.policy_for(owned.source.queue.policy).is_poison(1)


def _get_paused_topic(owned: OwnedLease, delivery: Delivery) -> str | None:
    names = (delivery.name, delivery.topic)
    return next((name for name in names if name in owned.source.paused_topics), None)


def _prepare_following(call: HandlerCall, owned: OwnedLease) -> HandlerCall | None:
    """Return the next call, unless its message needs the planner or another kind of thread."""
    index = len(owned.deliveries)
    delivery = _decode_later(owned, index)
    handler = get_handler(delivery.topic) if delivery else None
    if (
        delivery is None
        or handler is None
        or (owned.source.paused_topics and _get_paused_topic(owned, delivery))
        or handler.is_async != call.handler.is_async
        or (handler.window_ms and is_within_window(handler, delivery.lease))
        or (handler.read_payload and validate_payload(handler, delivery))
    ):
        return None
    if handler.resolve:
        handler = handler.resolve(delivery)
    if handler.coalesce:
        return None
    batch = _decode_batch(owned, handler, delivery, index) if handler.batch else ()
    return HandlerCall(handler, call.leases, [delivery, *batch])


def _decode_batch(
    owned: OwnedLease, handler: Handler[Any], first: Delivery, index: int
) -> list[Delivery]:
    """Return the messages after `first` that have its topic and partition and fit in its batch."""
    middleware = owned.source.queue.middleware
    partition, batch = partition_key(middleware, first.headers), []
    for later in range(index + 1, index + (handler.batch or 1)):
        delivery = _decode_later(owned, later)
        if (
            delivery is None
            or delivery.topic != handler.topic
            or (partition and partition_key(middleware, delivery.headers) != partition)
            or (handler.read_payload and validate_payload(handler, delivery))
        ):
            break
        batch.append(delivery)
    return batch


def _decode_later(owned: OwnedLease, index: int) -> Delivery | None:
    """Decode a message after the first. Errors are only reported once it is first in its group."""
    config = owned.source.queue
    try:
        leased = owned.lease.rest[index - 1]
        return Delivery(owned.lease, config.codec.decode(leased.payload), config.name, leased)
    except Exception:
        return None
