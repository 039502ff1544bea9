"""The steps of an order. If its charge fails, its shipment waits."""

from __future__ import annotations

import time

from groupqueue.tasks import task

EXPIRED_CARD = "0069"
UNKNOWN_ADDRESS = "grace@example.invalid"
STEP_SECONDS = 0.1


class CardDeclined(Exception):
    """A simulated error from the payment provider."""


@task(group="order-{number}")
def reserve_stock(number: int, *, sku: str) -> str:
    """Simulate a reservation in the warehouse."""
    time.sleep(STEP_SECONDS)
    return f"Reserved {sku} for order {number}"


@task(group="order-{number}", max_attempts=3)
def charge(number: int, *, cents: int, card: str) -> str:
    """Simulate a payment. An expired card halts the order until an operator edits the call."""
    time.sleep(STEP_SECONDS)
    if card == EXPIRED_CARD:
        raise CardDeclined(f"the card ending in {card} has expired")
    return f"Charged {cents} cents for order {number}"


@task(group="order-{number}")
def ship(number: int) -> str:
    """Simulate a shipment."""
    time.sleep(STEP_SECONDS)
    return f"Shipped order {number}"


@task(group="order-{number}")
def ask_for_review(number: int) -> str:
    """Simulate a request for a review, which is enqueued with a delay."""
    return f"Asked for a review of order {number}"


@task(max_attempts=1, on_exhausted="dead_letter")
def send_confirmation(number: int, *, to: str) -> str:
    """Simulate an email. It has no group, so its failure doesn't delay the order."""
    time.sleep(STEP_SECONDS)
    if to == UNKNOWN_ADDRESS:
        raise LookupError(f"no mail server was found for {to}")
    return f"Confirmed order {number}"
