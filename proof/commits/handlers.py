"""Handlers and tasks, which write one Effect for each message."""

from __future__ import annotations

import asyncio
import time
from functools import partial

from asgiref.sync import sync_to_async
from django.dispatch import Signal, receiver

import groupqueue
from groupqueue import Delivery, apublish, handler, signals
from groupqueue.exceptions import Snooze
from groupqueue.tasks import task
from proof.commits import defects
from proof.commits.handler_faults import (
    Declined,
    InjectedHalt,
    crash_if_requested,
    decline_if_requested,
    inject,
)
from proof.commits.message_kinds import FORWARDED, Payload
from proof.commits.models import Effect
from proof.commits.state import DRAINING, PUBLISHING_PAUSED, is_first_time, record

BATCH_SIZE = 8
WINDOW_SECONDS = 0.5
BRANCH_SECONDS = 0.03
# The harness also runs against releases that lack this class.
FINAL_TIMEOUT = {getattr(groupqueue, "HandlerTimeout", TimeoutError): "dead_letter"}

defects.shorten_grace_period()

once_handler = partial(handler, once=True, on_error={InjectedHalt: "halt", Declined: "fail"})
timeout_handler = partial(handler, once=True, timeout=defects.TIMEOUT_SECONDS)


@once_handler("once")
@once_handler("coalesce", coalesce=True)
def handle_once(delivery: Delivery) -> None:
    _write_once([delivery])


@once_handler("async")
@once_handler("coalesce_window", coalesce=True, window=WINDOW_SECONDS)
async def handle_async(delivery: Delivery) -> None:
    await sync_to_async(_write_once)([delivery])


@once_handler("batch", batch=BATCH_SIZE)
@once_handler("batch_window", batch=BATCH_SIZE, window=WINDOW_SECONDS)
def handle_batch(deliveries: list[Delivery]) -> None:
    _write_once(deliveries)


@once_handler("async_batch", batch=BATCH_SIZE)
async def handle_async_batch(deliveries: list[Delivery]) -> None:
    await sync_to_async(_write_once)(deliveries)


@once_handler("mixed", batch=BATCH_SIZE, across_groups=True)
@once_handler("mixed_window", batch=BATCH_SIZE, across_groups=True, window=WINDOW_SECONDS)
def handle_mixed(deliveries: list[Delivery]) -> None:
    _write_once(deliveries)


@once_handler("async_mixed", batch=BATCH_SIZE, across_groups=True)
async def handle_async_mixed(deliveries: list[Delivery]) -> None:
    await sync_to_async(_write_once)(deliveries)


@once_handler("forward")
def forward(delivery: Delivery) -> None:
    if PUBLISHING_PAUSED.exists():
        raise Snooze(0.3)
    _forward(delivery)
    _write_once([delivery])


@once_handler("gather")
async def gather(delivery: Delivery) -> None:
    """Write and publish in parallel branches, which sometimes outlive a branch that fails."""
    if PUBLISHING_PAUSED.exists():
        raise Snooze(0.3)
    number = delivery.payload["number"]

    async def write() -> None:
        await asyncio.sleep(BRANCH_SECONDS)
        await sync_to_async(_write_once)([delivery])

    async def publish() -> None:
        await asyncio.sleep(BRANCH_SECONDS)
        await sync_to_async(_forward)(delivery)

    async def publish_without_query() -> None:
        await asyncio.sleep(BRANCH_SECONDS)
        # No publication has this number, so any effect is reported as uncommitted.
        payload = {"number": -number, "fault": "", "defect": ""}
        await apublish("plain", payload, group=None)

    async def fail() -> None:
        # Fail either well before the other branches write, or at about the same time.
        await asyncio.sleep(BRANCH_SECONDS * (number % 2))
        record("handlers.fail_in_gather")
        raise RuntimeError("injected")

    if number % 3 == 0 and is_first_time(f"gather-{number}"):
        await asyncio.gather(fail(), write(), publish(), publish_without_query())
    else:
        await asyncio.gather(write(), publish())


@once_handler("editable")
def handle_editable(delivery: Delivery) -> None:
    if "edited_until" not in delivery.payload:
        record("unchanged", message_id=delivery.id, at=delivery.fencing_token / 1_000_000)
    elif time.time() < delivery.payload["edited_until"] and not DRAINING.exists():
        raise Snooze(2)
    _write_once([delivery])


@once_handler("slow")
def handle_slow(delivery: Delivery) -> None:
    time.sleep(_get_slow_seconds(delivery))
    _write_once([delivery])


@once_handler("async_slow")
async def handle_async_slow(delivery: Delivery) -> None:
    await asyncio.sleep(_get_slow_seconds(delivery))
    await sync_to_async(_write_once)([delivery])


@timeout_handler("timeout")
@timeout_handler("final_timeout", on_error=FINAL_TIMEOUT)
def handle_with_timeout(delivery: Delivery) -> None:
    _write_once([delivery])


@timeout_handler("async_timeout")
@timeout_handler("thread_timeout")
async def handle_async_with_timeout(delivery: Delivery) -> None:
    await sync_to_async(_write_effects)([delivery])
    await defects.ahang(delivery.payload, in_thread=delivery.topic == "thread_timeout")


@handler("exit")
@handler("exit_batch", batch=BATCH_SIZE, across_groups=True)
def leave_to_middleware(_: Delivery | list[Delivery]) -> None:
    """Do nothing. `EffectWriter` writes the effect when it exits."""


@handler("async_exit")
async def aleave_to_middleware(_: Delivery) -> None:
    """Async version of `leave_to_middleware`."""


@handler("plain")
@handler("plain_coalesce", coalesce=True)
def handle_plain(delivery: Delivery) -> None:
    _write_at_least_once(delivery.payload)


@handler("plain_mixed", batch=BATCH_SIZE, across_groups=True)
@handler("plain_batch", batch=BATCH_SIZE)
def handle_plain_batch(deliveries: list[Delivery]) -> None:
    for delivery in deliveries:
        _write_at_least_once(delivery.payload)
        delivery.acknowledge()


@task()
def sync_task(payload: Payload) -> None:
    _write_at_least_once(payload)


@task()
async def async_task(payload: Payload) -> None:
    await sync_to_async(_write_at_least_once)(payload)


@task(once=True, on_error={Declined: "fail"})
def once_task(payload: Payload) -> None:
    _write_task_once(payload)


@task(once=True, on_error={Declined: "fail"})
async def async_once_task(payload: Payload) -> None:
    await sync_to_async(_write_task_once)(payload)


@task(once=True, timeout=defects.TIMEOUT_SECONDS, on_error=FINAL_TIMEOUT)
async def timeout_task(payload: Payload) -> None:
    await Effect.objects.acreate(number=payload["number"], at=time.time())
    await defects.ahang(payload)


@receiver([signals.message_dead, signals.group_halted])
def record_verdict(signal: Signal, message_id: str, reason: str, **_: object) -> None:
    """Record each exhausted message, since the operator may redrive it without having seen it."""
    is_halt = signal is signals.group_halted
    record("verdict", message_id=message_id, reason=reason, at=time.time(), is_halt=is_halt)


def _get_slow_seconds(delivery: Delivery) -> float:
    # A few calls last longer than the visibility timeout.
    number = delivery.payload["number"]
    return 2.5 if number % 100 == 0 else 0.05 * (1 + number % 4)


def _forward(delivery: Delivery) -> None:
    FORWARDED.publish(f"{FORWARDED.family}-{delivery.group}", parent=delivery.payload["number"])


def _write_effects(deliveries: list[Delivery]) -> None:
    Effect.objects.bulk_create(
        Effect(number=delivery.payload["number"], at=time.time(), token=delivery.fencing_token)
        for delivery in deliveries
    )


def _write_once(deliveries: list[Delivery]) -> None:
    for delivery in deliveries:
        decline_if_requested(delivery.payload)
    _write_effects(deliveries)
    defects.trigger(deliveries)
    if len(deliveries) > 1:
        record("handlers.batch_of_several")
    # An exception from a batch handler is attributed to the first message of the lease.
    heads = {delivery.lease_key: delivery for delivery in reversed(deliveries)}
    if len(heads) > 1:
        record("handlers.mixed_batch")
        if any(head.payload["fault"] for head in heads.values()):
            record("handlers.fault_in_mixed_batch")
    for head in heads.values():
        inject(head)


def _write_task_once(payload: Payload) -> None:
    decline_if_requested(payload)
    Effect.objects.create(number=payload["number"], at=time.time())
    if payload["fault"] and is_first_time(payload["number"]):
        raise RuntimeError("injected")
    crash_if_requested()


def _write_at_least_once(payload: Payload) -> None:
    # Writes aren't rolled back here. Fail before writing so that a missing retry is detected.
    if payload["fault"] and is_first_time(payload["number"]):
        record("handlers.fail_without_once")
        raise RuntimeError("injected")
    Effect.objects.create(number=payload["number"], at=time.time())
