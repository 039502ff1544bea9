"""The handler for flight departures."""

from __future__ import annotations

from demo.flights import fault_injection
from demo.flights.models import Flight
from groupqueue import Delivery, handler


# Don't batch across groups when injecting faults, so that each fault affects only one aircraft.
@handler("flights.departed", batch=100, across_groups=not fault_injection.IS_ENABLED)
def record_flights(deliveries: list[Delivery]) -> None:
    """Save a batch of flights atomically. Each aircraft's flights arrive in order.

    If the worker crashes between the commit and the acknowledgement, the messages are delivered
    again. The unique constraint on the message id prevents duplicate rows.
    """
    fault_injection.inject(deliveries)
    Flight.objects.bulk_create(
        [
            Flight(message=delivery.id, aircraft=delivery.group, details=delivery.payload)
            for delivery in deliveries
        ],
        ignore_conflicts=True,
    )
