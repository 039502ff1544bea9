"""Handlers and tasks, which write one Effect for each message."""

from __future__ import annotations

import time
from functools import partial

from asgiref.sync import sync_to_async

from groupqueue import Delivery, handler
from groupqueue.exceptions import Snooze
from groupqueue.tasks import task
from proof.commits.handler_faults import InjectedHalt, inject
from proof.commits.message_kinds import FORWARDED, Payload
from proof.commits.models import Effect
from proof.commits.state import PUBLISHING_PAUSED, is_first_time, record

BATCH_SIZE = 8
WINDOW_SECONDS = 0.5

once_handler = partial(handler, once=True, on_error={InjectedHalt: "halt"})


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
    FORWARDED.publish(f"{FORWARDED.family}-{delivery.group}")
    _write_once([delivery])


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


def _write_once(deliveries: list[Delivery]) -> None:
    Effect.objects.bulk_create(
        Effect(number=delivery.payload["number"], at=time.time(), token=delivery.fencing_token)
        for delivery in deliveries
    )
    if len(deliveries) > 1:
        record("handlers.batch_of_several")
    # An exception from a batch handler is attributed to the first message of the lease.
    heads = {delivery.place: delivery for delivery in reversed(deliveries)}
    if len(heads) > 1:
        record("handlers.mixed_batch")
        if any(head.payload["fault"] for head in heads.values()):
            record("handlers.fault_in_mixed_batch")
    for head in heads.values():
        inject(head)


def _write_at_least_once(payload: Payload) -> None:
    # Writes aren't rolled back here. Fail before writing so that a missing retry is detected.
    if payload["fault"] and is_first_time(payload["number"]):
        record("handlers.fail_without_once")
        raise RuntimeError("injected")
    Effect.objects.create(number=payload["number"], at=time.time())
