"""Batch handlers whose behaviour is controlled by each message's payload."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterable
from typing import TypedDict

from django.db import transaction

from groupqueue import Delivery, handler
from groupqueue.exceptions import Snooze
from tests.worker.project.handlers import (
    BLOCK_SECONDS,
    async_wait_until,
    build_exception,
    is_gate_open,
    query,
    should_fail,
    traces,
    wait_until,
    write_note,
)


def record_call(deliveries: list[Delivery]) -> None:
    """Record a trace for the call and one for each message."""
    first = deliveries[0]
    numbers = [delivery.payload.get("n") for delivery in deliveries]
    assert {delivery.group for delivery in deliveries} == {first.group}
    assert {delivery.fencing_token for delivery in deliveries} == {first.fencing_token}
    traces.record("called", first, numbers=numbers)
    for delivery in deliveries:
        traces.record("started", delivery)


def record_ended(deliveries: Iterable[Delivery]) -> None:
    for delivery in deliveries:
        traces.record("ended", delivery, lease_lost=delivery.lease_lost)


def process(delivery: Delivery) -> None:
    """Crash, fail or acknowledge as the payload specifies."""
    payload = delivery.payload
    if payload.get("kill"):
        os.kill(os.getpid(), signal.SIGKILL)
    if "error" in payload and should_fail(delivery):
        if payload["error"] == "snooze":
            raise Snooze(3600)
        raise build_exception(payload)
    if payload.get("acknowledge"):
        delivery.acknowledge()
    if payload.get("late"):
        raise RuntimeError("too late")


def process_batch(deliveries: list[Delivery]) -> None:
    """Process the messages in order, blocking until each message's gate file (if any) exists."""
    record_call(deliveries)
    for delivery in deliveries:
        if "gate" in delivery.payload:
            wait_until(
                lambda current=delivery: is_gate_open(current), "the gate", seconds=BLOCK_SECONDS
            )
        process(delivery)
    record_ended(deliveries)


@handler("batch", batch=3)
def batch(deliveries: list[Delivery]) -> None:
    process_batch(deliveries)


@handler("batch.other", batch=2)
def batch_other(deliveries: list[Delivery]) -> None:
    process_batch(deliveries)


@handler("batch.single", batch=1)
def batch_single(deliveries: list[Delivery]) -> None:
    process_batch(deliveries)


class Numbered(TypedDict):
    n: int


@handler("note.typed")
def note_typed(delivery: Delivery[Numbered]) -> None:
    record_ended([delivery])


@handler("batch.async", batch=3)
async def batch_async(deliveries: list[Delivery]) -> None:
    record_call(deliveries)
    for delivery in deliveries:
        if "gate" in delivery.payload:
            await async_wait_until(lambda current=delivery: is_gate_open(current))
        process(delivery)
    record_ended(deliveries)


@handler("batch.no_crashes", batch=3, max_crashes=1)
def batch_no_crashes(deliveries: list[Delivery]) -> None:
    process_batch(deliveries)


@handler("batch.overrun", batch=3, timeout=0.3)
def batch_overrun(deliveries: list[Delivery]) -> None:
    """Time out unless the batch has a single message."""
    record_call(deliveries)
    if len(deliveries) > 1:
        time.sleep(BLOCK_SECONDS)
    record_ended(deliveries)


@handler("batch.leave_open", batch=3)
def batch_leave_open(deliveries: list[Delivery]) -> None:
    """On the first attempt, acknowledge messages inside a transaction that is left open."""
    record_call(deliveries)
    if deliveries[0].attempt == 1:
        transaction.atomic().__enter__()
    for delivery in deliveries:
        write_note()
        delivery.acknowledge()
        if delivery.payload.get("error") and delivery.attempt == 1:
            raise RuntimeError("simulated failure")
    traces.record("ended", deliveries[0], rows=query("SELECT COUNT(*) FROM notes"))


def process_mixed(deliveries: list[Delivery]) -> None:
    traces.record("called", deliveries[0], numbers=[item.payload["n"] for item in deliveries])
    for delivery in deliveries:
        if "gate" in delivery.payload:
            wait_until(
                lambda current=delivery: is_gate_open(current), "the gate", seconds=BLOCK_SECONDS
            )
        if delivery.lease_lost:
            return
        process(delivery)
    record_ended(deliveries)


handler("mixed", batch=10, across_groups=True)(process_mixed)


@handler("mixed.overrun", batch=10, across_groups=True, timeout=0.3)
def mixed_overrun(deliveries: list[Delivery]) -> None:
    if len(deliveries) > 1:
        time.sleep(BLOCK_SECONDS)
    record_ended(deliveries)
