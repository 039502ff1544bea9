"""Read the inbox for `once` handlers. Requires the outbox app.

The inbox can safely be read at any time after the claim. If another worker commits after the read,
recording the message fails and the call is rolled back.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence

from django.db import connections, transaction

from groupqueue import signals
from groupqueue.core.delivery import Delivery
from groupqueue.database.query_timeouts import query_timeout
from groupqueue.outbox.inbox import queries as inbox_queries
from groupqueue.outbox.inbox.transaction import autocommit
from groupqueue.worker.call import HandlerCall


def read_inbox(
    call: HandlerCall, using: str, deliveries: Sequence[Delivery]
) -> inbox_queries.State:
    """Return the inbox state of the deliveries.

    If possible, the same query also reads and caches the state of prefetched messages.
    """
    for owned in call.leases:
        if owned.superseded_ids:
            inbox_queries.record_superseded(using, owned.deliveries[0], owned.superseded_ids)
    # A middleware or receiver may point the alias at a different database for each message.
    if len(call.deliveries) > 1 or call.queue.middleware or signals.message_started.receivers:
        return inbox_queries.read(using, deliveries)
    if call.inbox:
        return call.inbox
    others = [
        other
        for other in list(call.queued)
        if other.handler.once == using and other.queue is call.queue
        if len(other.deliveries) == 1 and not other.is_inbox_requested
    ]
    # Without this flag, every handler that starts while the query is running would repeat it.
    for other in others:
        other.is_inbox_requested = True
    state = inbox_queries.read(using, [*deliveries, *(other.deliveries[0] for other in others)])
    for other in others:
        other.inbox = state.of(other.deliveries[0])
    return state.of(deliveries[0])


def recover_commit(call: HandlerCall) -> bool:
    """Return whether earlier deliveries committed all messages of a call that can't start."""
    handler, deliveries = call.handler, call.deliveries
    with contextlib.suppress(Exception):  # The inbox may depend on the middleware that failed.
        with (
            autocommit(handler.once),
            query_timeout(connections[handler.once]),
            transaction.atomic(using=handler.once),
        ):
            handled_ids = inbox_queries.read(handler.once, deliveries).handled_ids
        if all(delivery.id in handled_ids for delivery in deliveries):
            call.record_commit()
            if handler.get_result:
                deliveries[0].task_result = handler.get_result(deliveries[0])
    return call.is_committed


def is_committed(using: str, delivery: Delivery) -> bool | None:
    """Return whether an earlier delivery of a message committed, or None if it still may.

    For the dispatcher, which closes or keeps the connection as CONN_MAX_AGE says.
    """
    with autocommit(using):
        if delivery.id in inbox_queries.read(using, [delivery]).handled_ids:
            return True
        return inbox_queries.probe(using, delivery)
