"""The tasks of a shop."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from typing import Any

from groupqueue import Retry
from groupqueue.tasks import compat, task
from groupqueue.tasks.compat import TaskContext

ran: list[Any] = []
"""What tasks note that they have done."""
meanwhile: list[Callable[[], object]] = []
"""What a test wants to happen while `charge` runs."""


@task(group="order:{order_id}")
def charge(order_id: int, cents: int = 100) -> dict[str, int]:
    for happen in meanwhile:
        happen()
    ran.append((order_id, cents))
    return {"charged": cents}


@task(group=lambda order_id: f"order:{order_id}" if order_id else None)
async def ship(order_id: int) -> str:
    ran.append(("shipped", order_id))
    return f"parcel {order_id}"


@compat.task
def note(what: str) -> None:
    ran.append(what)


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
