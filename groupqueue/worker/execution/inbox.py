"""Connect the calls of `once` handlers to the inbox. Requires the outbox app.

The *inbox* is a table of handled messages, which is written in the handler's own transaction.
`handler.once` is the alias of its database.

The inbox can safely be read at any time after the claim. If another worker commits after the read,
recording the message fails and the call is rolled back.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from django.db import connections, transaction

from groupqueue import signals
from groupqueue.core.delivery import Delivery
from groupqueue.database.query_timeouts import query_timeout
from groupqueue.outbox.inbox import queries as inbox_queries
from groupqueue.outbox.inbox.transaction import autocommit
from groupqueue.worker.call import HandlerCall
from groupqueue.worker.execution.exactly_once import acall_once, call_once

MIN_IDLE_SECONDS = 5.0
"""The least time that `once` allows between the inbox write and the commit."""


def run_once(call: HandlerCall, function: Callable[[Any], Any], argument: Any) -> Any:
    """Call a function in the transaction of `once`. For an async handler, return a coroutine."""
    handler = call.handler
    run = acall_once if handler.is_async else call_once
    return run(
        function,
        argument,
        using=handler.once,
        has_lease=lambda: call.expires_at > time.monotonic(),
        first_read=partial(read_inbox, call),
        on_commit=call.record_commit,
        on_error=call.record_error,
        idle_seconds=max(call.leases[0].source.visibility_seconds, MIN_IDLE_SECONDS),
        # If Redis loses this message during the call, the restored copy may be coalesced with
        # messages that this call hasn't seen. After a commit, the inbox would skip the copy, and so
        # those messages too. Therefore only commit if Redis confirms the lease. Without DURABLE
        # there is usually no copy, and rolling back would lose the message.
        verifies_lease=handler.coalesce and call.queue.durable,
    )


def read_inbox(
    call: HandlerCall, using: str, deliveries: Sequence[Delivery]
) -> inbox_queries.State:
    """Return the inbox state of the deliveries, and record the messages that they superseded.

    If possible, the same query also reads and caches the state of prefetched messages.
    """
    for owned in call.leases:
        # Coalescing has removed these messages. If a failover restores them, they must be skipped.
        if owned.superseded_ids:
            inbox_queries.record_superseded(using, owned.deliveries[0], owned.superseded_ids)
    is_batch = len(call.deliveries) > 1
    # A middleware or receiver may point the alias at a different database for each message.
    may_switch_database = call.queue.middleware or signals.message_started.receivers
    if is_batch or may_switch_database:
        return inbox_queries.read(using, deliveries)
    if call.inbox:  # Another call has read it in advance.
        return call.inbox

    others = _reserve_queued_calls(call, using)
    prefetched = [other.deliveries[0] for other in others]
    state = inbox_queries.read(using, [*deliveries, *prefetched])
    for other in others:
        other.inbox = state.of(other.deliveries[0])
    return state.of(deliveries[0])


def record_superseded(using: str, delivery: Delivery, message_ids: Sequence[str]) -> None:
    """Record the messages that a delivery has replaced, outside a call."""
    with autocommit(using):
        inbox_queries.record_superseded(using, delivery, message_ids)


def recover_commit(call: HandlerCall) -> bool:
    """Mark a call as committed if the inbox has all of its messages, and return whether it is.

    For a call whose handler can't start, because a required middleware has failed.
    """
    handler = call.handler
    deliveries = call.deliveries
    using = handler.once
    with contextlib.suppress(Exception):  # The inbox may depend on the middleware that failed.
        with autocommit(using), query_timeout(connections[using]), transaction.atomic(using=using):
            handled_ids = inbox_queries.read(using, deliveries).handled_ids
        if all(delivery.id in handled_ids for delivery in deliveries):
            call.record_commit()
            if handler.get_result:  # It is a task, whose settlement must store a result.
                deliveries[0].task_result = handler.get_result(deliveries[0])
    return call.is_committed


def is_committed(using: str, delivery: Delivery) -> bool | None:
    """Return whether an earlier delivery of a message committed, or None if it still may commit.

    The connection stays open. The dispatcher, which calls this, applies CONN_MAX_AGE to it.
    """
    with autocommit(using):
        if delivery.id in inbox_queries.read(using, [delivery]).handled_ids:
            return True
        # A dead process's transaction may still be open. Its record is invisible, but not its lock.
        return inbox_queries.probe(using, delivery)


def _reserve_queued_calls(call: HandlerCall, using: str) -> list[HandlerCall]:
    """Return the queued calls whose inbox state this call will read together with its own."""
    others = []
    for other in list(call.queued):  # Other threads change the original.
        has_same_inbox = other.handler.once == using and other.queue is call.queue
        if has_same_inbox and len(other.deliveries) == 1 and not other.is_inbox_requested:
            # Without this flag, every handler that starts during the query would repeat it.
            other.is_inbox_requested = True
            others.append(other)
    return others
