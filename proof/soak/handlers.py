"""Handlers that log each call and inject the fault requested in the message's payload."""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections.abc import Iterator, Sequence
from functools import cache
from typing import NoReturn

from groupqueue import Delivery, Reject, Retry, handler
from groupqueue.core.retries import SLOW_FAILURE_SECONDS
from groupqueue.exceptions import Snooze
from groupqueue.worker.dispatch import retry_share
from proof.event_log import Recorder
from proof.soak.config import RunConfig, get_run_config
from proof.soak.settings import HANDLER_TIMEOUT_SECONDS, VISIBILITY_SECONDS

SLOW_SECONDS = 0.1
OVERSLEEP_SECONDS = 1.7 * VISIBILITY_SECONDS
HUNG_SECONDS = 20 * HANDLER_TIMEOUT_SECONDS

# Let brief failures make their retries wait for turns, so that testing those costs little time.
retry_share.HANG_SECONDS = SLOW_FAILURE_SECONDS


class InjectedError(Exception):
    """A deliberate handler failure."""


@handler("proof.sync")
def handle(delivery: Delivery) -> None:
    """Handle one message in a thread."""
    with _record_calls([delivery]):
        _process(delivery)


@handler("proof.async")
async def handle_async(delivery: Delivery) -> None:
    """Handle one message in the event loop."""
    with _record_calls([delivery]):
        await _process_async(delivery)


@handler("proof.each", batch=10)
def handle_each(deliveries: list[Delivery]) -> None:
    """Handle a batch, acknowledging each message individually."""
    for delivery in deliveries:
        with _record_calls([delivery]):
            _process(delivery)
        delivery.acknowledge()


@handler("proof.all", batch=5)
def handle_all(deliveries: list[Delivery]) -> None:
    """Handle a batch that succeeds or fails as a whole."""
    with _record_calls(deliveries):
        for delivery in deliveries:
            _process(delivery)


@handler("proof.dead_letter", on_exhausted="dead_letter")
def handle_or_dead_letter(delivery: Delivery) -> None:
    """Handle a message, dead-lettering it if it exhausts its attempts."""
    with _record_calls([delivery]):
        _process(delivery)


@handler("proof.dead_letter_group", on_exhausted="dead_letter_group")
async def handle_or_dead_letter_group(delivery: Delivery) -> None:
    """Handle a message, dead-lettering its whole group if the message exhausts its attempts."""
    with _record_calls([delivery]):
        await _process_async(delivery)


@contextlib.contextmanager
def _record_calls(deliveries: Sequence[Delivery]) -> Iterator[None]:
    for delivery in deliveries:
        _record(delivery, "invoke")
    try:
        yield
    except Exception:
        for delivery in deliveries:
            _record(delivery, "fail")
        raise
    for delivery in deliveries:
        _record(delivery, "ok")


def _record(delivery: Delivery, phase: str) -> None:
    _get_recorder().write(
        "handle",
        phase=phase,  # type: ignore[arg-type]
        id=delivery.id,
        group=delivery.group,
        queue=delivery.queue,
        token=delivery.fencing_token,
        attempt=delivery.attempt,
    )


def _process(delivery: Delivery) -> None:
    seconds = _inject_fault(delivery)
    if seconds:
        time.sleep(seconds)
        _raise_slow_failure(delivery)


async def _process_async(delivery: Delivery) -> None:
    seconds = _inject_fault(delivery)
    await asyncio.sleep(seconds)
    if seconds:
        _raise_slow_failure(delivery)


def _raise_slow_failure(delivery: Delivery) -> None:
    match delivery.payload["fault"]:
        case "slow_raise":
            raise InjectedError(f"injected slow failure for message {delivery.id}")
        case "slow_outage":
            raise ConnectionRefusedError(f"injected outage for message {delivery.id}")


def _inject_fault(delivery: Delivery) -> float:
    """Inject the message's fault, if any. Return the number of seconds to sleep."""
    fault, times = delivery.payload["fault"], delivery.payload["times"]
    if not times or _count_attempt(delivery.id) >= times:
        return 0.0
    _get_recorder().write(
        "handler_fault", phase="invoke", fault=fault, id=delivery.id, group=delivery.group
    )
    match fault:
        case "raise" | "exhaust":
            raise InjectedError(f"injected failure for message {delivery.id}")
        case "slow_raise" | "slow_outage":
            return 1.2 * SLOW_FAILURE_SECONDS
        case "retry":
            raise Retry(delay=0.2)
        case "snooze":
            raise Snooze(0.3)
        case "reject":
            raise Reject("injected")
        case "crash" | "poison":
            _crash()
    return {"slow": SLOW_SECONDS, "oversleep": OVERSLEEP_SECONDS, "hang": HUNG_SECONDS}[fault]


def _crash() -> NoReturn:
    os._exit(9)


def _count_attempt(message_id: str) -> int:
    """Increment a message's fault count and return the previous value.

    The count is stored as the size of a file, so that it survives crashes.
    """
    path = _get_config().attempts / message_id
    descriptor = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        os.write(descriptor, b".")
        return os.fstat(descriptor).st_size - 1
    finally:
        os.close(descriptor)


@cache
def _get_config() -> RunConfig:
    config = get_run_config()
    if config is None:
        raise RuntimeError("these handlers must be run by `python -m proof.soak`")
    return config


@cache
def _get_recorder() -> Recorder:
    return Recorder(_get_config().records / f"worker-{os.getpid()}-{time.time_ns()}.jsonl")
