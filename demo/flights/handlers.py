"""What happens when aircraft have departed."""

from __future__ import annotations

from demo.flights import fault_injection
from demo.flights.models import Flight
from groupqueue import Delivery, handler


@handler("flights.departed", batch=100)
def enter_flights(deliveries: list[Delivery]) -> None:
    """Enter the next flights of one aircraft in one transaction, all or none of them.

    A worker may die after the commit and before the queue knows of it. Then the same
    messages are delivered again; their ids are in the table already, and are ignored.
    """
    fault_injection.strike(deliveries)
    Flight.objects.bulk_create(
        [
            Flight(message=delivery.id, aircraft=delivery.group, details=delivery.payload)
            for delivery in deliveries
        ],
        ignore_conflicts=True,
    )
