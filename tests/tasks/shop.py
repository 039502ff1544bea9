"""Sample tasks. Their names appear in the stored data in `tests/promises`, so don't rename them."""

from __future__ import annotations

import asyncio
import os
import signal
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from groupqueue import Retry
from groupqueue.tasks import acancel, cancel, compat, raise_if_cancelled, report_progress, task
from groupqueue.tasks.compat import TaskContext

calls: list[Any] = []
"""The calls recorded by the tasks."""
charge_hooks: list[Callable[[], object]] = []
"""Callbacks to run inside `charge`."""


@task(group="order:{order_id}")
def charge(order_id: int, cents: int = 100) -> dict[str, int]:
    for hook in charge_hooks:
        hook()
    calls.append((order_id, cents))
    return {"charged": cents}


@task(group=lambda order_id: f"order:{order_id}" if order_id else None)
async def ship(order_id: int) -> str:
    calls.append(("shipped", order_id))
    return f"parcel {order_id}"


@compat.task
def note(text: str) -> None:
    calls.append(text)


@compat.task(takes_context=True)
def come_back(context: TaskContext[Any, Any], times: int) -> int:
    if context.attempt <= times:
        raise Retry(delay=60)
    return context.attempt


@compat.task
def fail() -> None:
    raise LookupError("no such order")


@compat.task
async def fail_async() -> None:
    raise LookupError("no such order")


@compat.task
def return_a_set() -> set[int]:
    return {1}


@compat.task(takes_context=True)
def kill_worker(context: TaskContext[Any, Any], times: int) -> str:
    if context.attempt <= times:
        os.kill(os.getpid(), signal.SIGKILL)
    return "survived"


@task(timeout=0.1, on_exhausted="dead_letter")
def hang() -> None:
    threading.Event().wait()


@task(timeout=0.1, takes_context=True)
def cancel_and_hang(context: TaskContext[Any, Any]) -> None:
    cancel(context.task_result)
    threading.Event().wait()


@task(timeout=0.1, takes_context=True)
async def async_cancel_and_hang(context: TaskContext[Any, Any]) -> None:
    await acancel(context.task_result)
    await asyncio.Event().wait()


@task(group="busy", max_attempts=1, on_exhausted="dead_letter")
def step(value: Any, gate: str = "", previous: str = "") -> Any:
    """Return the inverse of a number, after waiting for a file or reading an earlier result."""
    while gate and not Path(gate).exists():
        Path(gate).with_suffix(".reached").touch()
        time.sleep(0.005)
    if previous:
        return step.get_result(previous).return_value
    return value if isinstance(value, str) else 1 / value


@task(group="busy")
async def async_step(value: int) -> float:
    return 1 / value


@task(group="busy")
def export(gate: str) -> None:
    """Report progress, and wait for a file or to be cancelled."""
    for done in range(4):
        report_progress(done, 4, "waiting")
    while not Path(gate).exists():
        raise_if_cancelled()
        time.sleep(0.005)
    report_progress(4, 4)


@task(group="order:{order_id}", on_error={LookupError: "fail"})
def reserve(order_id: int) -> None:
    raise LookupError("Sold out.")
