"""Read the inbox for prefetched leases in one query. Requires the outbox app.

The inbox can safely be read at any time after the claim. If another worker commits after the read,
recording the message fails and the call is rolled back.
"""

from __future__ import annotations

from collections.abc import Sequence

from groupqueue import signals
from groupqueue.core.delivery import Delivery
from groupqueue.outbox import inbox_queries
from groupqueue.worker.in_flight import InFlight


def read_inbox(
    in_flight: InFlight, using: str, deliveries: Sequence[Delivery]
) -> inbox_queries.State:
    """Return the inbox state of the deliveries.

    If possible, the same query also reads and caches the state of prefetched messages.
    """
    # A middleware or receiver may point the alias at a different database for each message.
    if (
        len(in_flight.deliveries) > 1
        or in_flight.queue.middleware
        or signals.message_started.receivers
    ):
        return inbox_queries.read(using, deliveries)
    if state := in_flight.inbox_state:
        return state
    others = [
        other
        for other in list(in_flight.prefetched_with)
        if other.handler and other.handler.once == using and other.queue is in_flight.queue
        if len(other.deliveries) == 1 and not other.is_inbox_requested
    ]
    # Without this flag, every handler that starts while the query is running would repeat it.
    for other in others:
        other.is_inbox_requested = True
    state = inbox_queries.read(using, [*deliveries, *(other.deliveries[0] for other in others)])
    for other in others:
        other.inbox_state = state.of(other.deliveries[0])
    return state.of(deliveries[0])
