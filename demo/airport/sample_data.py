"""Create the tasks, messages and actions that the admin demo starts with."""

from __future__ import annotations

import datetime
import logging
import time

from django.db import transaction
from django.utils import timezone

from demo.airport import tasks
from demo.settings import GROUPQUEUE
from demo.shop import tasks as shop
from groupqueue import Outgoing, get_queue, publish, publish_many
from groupqueue.actions import bulk, groups
from groupqueue.actions.base import ActionContext
from groupqueue.core.inspection.dead_letters import DeadLetterFilter

BOOKINGS = 24
PAUSED_AIRCRAFT = ("N14228", "N24211")
PAUSED_BOOKING = "booking-900"
ORDERS = range(4741, 4761)
HALTED_ORDER = 4747
UNCONFIRMED_ORDER = 4750
STARTUP_TIMEOUT_SECONDS = 60


def populate(user: str) -> None:
    """Create sample data for every admin page. Workers must be running to process the messages."""
    for group in PAUSED_AIRCRAFT:
        _pause(group, user, "in the hangar for inspection")
    _pause(PAUSED_BOOKING, user, "waiting for the tour operator")
    _place_orders()
    _publish_bookings()
    _fill_outbox()
    tasks.announce_delay.enqueue()
    _redrive_one_bag(user)


def publish_boarding_passes(count: int) -> None:
    """Publish messages to the second queue, unless it already has a backlog."""
    if sum(tier.messages for tier in get_queue("mail").snapshot().tiers) < count:
        messages = (
            Outgoing("mail.boarding_pass", {"booking": number}, group=f"passenger-{number}")
            for number in range(count)
        )
        publish_many(messages, queue="mail")


def _action_context(name: str, user: str, reason: str) -> ActionContext:
    return ActionContext(queue=get_queue(), name=name, user=user, source="demo", reason=reason)


def _pause(group: str, user: str, reason: str) -> None:
    groups.pause(_action_context("pause", user, reason), group, reason)


def _place_orders() -> None:
    """Place orders, one with an expired card and one with an unknown email address."""
    next_week = timezone.now() + datetime.timedelta(weeks=1)
    for number in ORDERS:
        card = shop.EXPIRED_CARD if number == HALTED_ORDER else "4242"
        address = shop.UNKNOWN_ADDRESS if number == UNCONFIRMED_ORDER else "alan@example.com"
        with transaction.atomic():
            shop.reserve_stock.enqueue(number, sku="MUG-12")
            shop.charge.enqueue(number, cents=1999, card=card)
            shop.ship.enqueue(number)
            shop.ask_for_review.using(run_after=next_week).enqueue(number)
            shop.send_confirmation.enqueue(number, to=address)


def _publish_bookings() -> None:
    """Publish bookings, some of which have an overweight bag or an unknown seat."""
    for number in range(1, BOOKINGS + 1):
        group, seat = f"booking-{number}", f"{number}{'ACK'[number % 3]}"
        publish("bags.checked", {"kg": 15 + number}, group=group, priority=4)
        publish("seats.assigned", {"seat": seat, "cabin": "economy"}, group=group, priority=4)
        publish("bags.checked", {"kg": 8}, group=group, priority=4)
        publish("checkin.opened", {}, group=group, delay=datetime.timedelta(hours=number))


def _fill_outbox() -> None:
    """Create waiting and rejected outbox rows.

    Some rows have to wait because their group is paused and has reached its size limit. One row is
    rejected because it reuses a dedup key with a different payload.
    """
    count = GROUPQUEUE["default"]["MAX_GROUP_DEPTH"] + 4
    logging.disable(logging.ERROR)  # These failures are deliberate, so keep them off the console.
    try:
        publish_many(
            Outgoing("seats.assigned", {"seat": f"{row}A"}, group=PAUSED_BOOKING)
            for row in range(1, count + 1)
        )
        for seat in ("1A", "2A"):
            publish("seats.assigned", {"seat": seat}, group="booking-901", dedup_key="seat-901")
    finally:
        logging.disable(logging.NOTSET)


def _redrive_one_bag(user: str) -> None:
    """Wait for a dead letter, then submit a bulk job that redrives it."""
    selection = DeadLetterFilter(group=f"booking-{BOOKINGS}")
    deadline = time.monotonic() + STARTUP_TIMEOUT_SECONDS
    while not get_queue().dead_letters(selection).letters and time.monotonic() < deadline:
        time.sleep(0.1)
    context = _action_context("redrive", user, "the scales were recalibrated")
    bulk.submit_job(context, "redrive", selection, count=1)
