"""Handlers that fail, run on a schedule or use a second queue."""

from __future__ import annotations

import time

from groupqueue import Delivery, handler

SEATS_PER_ROW = "ABCDEF"
MAX_BAG_KG = 32
HANDLER_SECONDS = 0.05


@handler("seats.assigned", max_attempts=1)
def assign_seat(delivery: Delivery) -> None:
    """Fail if the seat doesn't exist. The group then halts until an operator edits the payload."""
    seat = delivery.payload["seat"]
    if seat[-1] not in SEATS_PER_ROW:
        raise ValueError(f"{delivery.group} has an unknown seat: {seat}")


@handler("bags.checked", max_attempts=1, on_exhausted="dead_letter")
def check_bag(delivery: Delivery) -> None:
    """Check a bag, and dead-letter its message if the bag is overweight."""
    if (weight := delivery.payload["kg"]) > MAX_BAG_KG:
        raise ValueError(f"the bag weighs {weight} kg, but the limit is {MAX_BAG_KG} kg")


@handler("checkin.opened")
@handler("weather.fetch", every="1m")
@handler("reports.daily", every="1d")
@handler("mail.boarding_pass", queue="mail")
def simulate_work(_delivery: Delivery) -> None:
    """Simulate a short piece of work that always succeeds."""
    time.sleep(HANDLER_SECONDS)
