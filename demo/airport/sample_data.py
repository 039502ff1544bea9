"""Create the messages, actions and statistics that the admin demo starts with."""

from __future__ import annotations

import datetime
import logging
import math
import random
import time
from collections import Counter

from demo.airport import tasks
from demo.flights.dataset import read_rows
from demo.settings import GROUPQUEUE
from groupqueue import Outgoing, get_queue, publish, publish_many
from groupqueue.actions import bulk, groups
from groupqueue.actions.base import ActionContext
from groupqueue.core.inspection.dead_letters import DeadLetterFilter
from groupqueue.transport.connections import get_transport

BOOKINGS = 24
PAUSED_AIRCRAFT = ("N14228", "N24211")
PAUSED_BOOKING = "booking-900"
MINUTES_PER_DAY = 24 * 60
FIRST_DAY_FLIGHTS = 842
STARTUP_TIMEOUT_SECONDS = 60


def populate(user: str) -> None:
    """Create sample data for every admin page. Workers must be running to process the messages."""
    for group in PAUSED_AIRCRAFT:
        _pause(group, user, "in the hangar for inspection")
    _pause(PAUSED_BOOKING, user, "waiting for the tour operator")
    _publish_bookings()
    _fill_outbox()
    tasks.announce_delay.enqueue()
    _simulate_past_traffic("default", messages_per_flight=48)
    _simulate_past_traffic("mail", messages_per_flight=1)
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


def _simulate_past_traffic(queue: str, *, messages_per_flight: int) -> None:
    """Store simulated statistics for the last 24 hours, based on the dataset's first day."""
    flights = Counter(
        int(row["scheduled_departure"][11:13]) for row in read_rows(FIRST_DAY_FLIGHTS)
    )
    transport, now = get_transport(queue), int(time.time() // 60)
    noise, backlog = random.Random(0), 0  # noqa: S311 - not used for security
    with transport.client.pipeline(transaction=False) as pipeline:
        for minute in range(now - MINUTES_PER_DAY, now):
            hour = ((minute - now) // 60 + 22) % 24  # End at 22:00 UTC, the afternoon peak.
            rate = (flights[hour] + 2) * messages_per_flight
            published = int(rate * noise.uniform(0.85, 1.15))
            # The backlog rises and falls, and reaches zero just as the real messages arrive.
            target = int(rate * math.sin((now - 1 - minute) / 13) ** 2)
            acked = max(0, backlog + published - target)
            backlog += published - acked
            retried = noise.randint(0, acked // 15)
            key = f"{transport.prefix}:stats:{minute}"
            pipeline.hset(key, mapping={"published": published, "acked": acked, "retried": retried})
            pipeline.expire(key, MINUTES_PER_DAY * 60)
        pipeline.execute()
