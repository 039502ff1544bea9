"""One-time faults that handlers inject after writing to the database."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from django.db import transaction

from groupqueue import Delivery, Reject, get_queue
from groupqueue.exceptions import Snooze
from proof.commits.defects import kill_process
from proof.commits.models import Effect, Publication
from proof.commits.oracle import DECLINED, INJECTED
from proof.commits.state import CONFIG, is_first_time, record, record_disruption

STALL_SECONDS = 1.5
CRASH_REQUESTED = CONFIG.attempts / "crash-requested"


class InjectedHalt(Exception):
    """An error that halts the group until the operator resumes it or skips the message."""


class Declined(Exception):
    """An expected error."""


def decline_if_requested(payload: Mapping[str, Any]) -> None:
    """Decline a message that asks for it, unless a later message of its group has committed.

    Call this before writing any effect.
    """
    if payload["defect"] != DECLINED:
        return
    number = payload["number"]
    group = Publication.objects.filter(number=number).values("group")
    later = Publication.objects.filter(group__in=group, number__gt=number)
    if not Effect.objects.filter(number__in=later.values("number")).exists():
        record("handlers.decline")
        raise Declined


def inject(delivery: Delivery) -> None:
    """Inject the fault named in the payload, at most once per message."""
    name = delivery.payload["fault"]
    if name and is_first_time(delivery.payload["number"]):
        HANDLER_FAULTS[name](delivery, partial(record, f"handlers.{name}"))
    else:
        crash_if_requested()


def crash_if_requested() -> None:
    """Kill the process after the current transaction commits, if the injector requested it."""
    if CRASH_REQUESTED.exists():
        transaction.on_commit(_crash)


HandlerFault = Callable[[Delivery, Callable[[], None]], None]
"""A function that takes a delivery and a callback for reporting that the fault was injected."""


def _raise(error: Callable[[], Exception], _delivery: Delivery, count: Callable[[], None]) -> None:
    count()
    raise error()


def _reject(delivery: Delivery, count: Callable[[], None]) -> None:
    record("dead_lettered", id=delivery.id)
    count()
    raise Reject(INJECTED)


def _halt(delivery: Delivery, count: Callable[[], None]) -> None:
    record("halted", id=delivery.id)
    count()
    raise InjectedHalt


def _after_commit(fault: HandlerFault, delivery: Delivery, count: Callable[[], None]) -> None:
    transaction.on_commit(partial(fault, delivery, count))


def _release(delivery: Delivery, count: Callable[[], None]) -> None:
    """Release the lease so that the running handler races with the redelivery."""
    record_disruption("release", token=delivery.fencing_token)
    if get_queue(fail_fast=True).release(delivery.group, delivery.fencing_token):
        count()


def _return_on_lease_lost(delivery: Delivery, count: Callable[[], None]) -> None:
    """Simulate a handler that returns early after losing its lease, as the docs recommend."""
    queue = get_queue(fail_fast=True)
    # Pause the group, or the redelivery could commit first and invalidate this handler's token.
    queue.pause(delivery.group)
    record_disruption("release", token=delivery.fencing_token)
    queue.release(delivery.group, delivery.fencing_token)
    deadline = time.monotonic() + STALL_SECONDS
    while not delivery.lease_lost and time.monotonic() < deadline:
        time.sleep(0.02)
    if delivery.lease_lost:
        effects = Effect.objects.filter(number=delivery.payload["number"])
        effects.filter(token=delivery.fencing_token).update(is_complete=False)
        count()


def _crash() -> None:
    try:
        CRASH_REQUESTED.unlink()
    except FileNotFoundError:
        return
    kill_process()


HANDLER_FAULTS: dict[str, HandlerFault] = {
    "fail": partial(_raise, partial(RuntimeError, "injected")),
    # Long enough for the operator to find the parked group and retry it on a slow machine.
    "snooze": partial(_raise, partial(Snooze, 2)),
    "reject": _reject,
    "halt": _halt,
    "reject_after_commit": partial(_after_commit, _reject),
    "halt_after_commit": partial(_after_commit, _halt),
    "finish_after_release": _release,
    "return_on_lease_lost": _return_on_lease_lost,
}
