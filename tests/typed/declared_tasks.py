"""Type checks for `@task`."""

from __future__ import annotations

from typing import Any, assert_type
from unittest.mock import Mock

from groupqueue.tasks import task
from groupqueue.tasks.compat import TaskContext, TaskResult


@task(group="order:{order}")
def charge(order: int) -> str:
    return f"order {order} is charged"


@task
async def ship(order: int) -> None: ...


@task(group=lambda order: f"order:{order}", takes_context=True)
def collect(context: TaskContext[Any, Any], order: int) -> int:
    return context.attempt


assert_type(charge.using(group="orders", priority=5).enqueue(17).return_value, str)
assert_type(collect.enqueue(order=17).return_value, int)
charge.enqueue("17")  # type: ignore[arg-type]
ship.enqueue()  # type: ignore[call-arg]
task(group=17)  # type: ignore[call-overload]


@task(dedup_key="{order}", expires_in="1h")
async def track(order: int, details: dict[str, Any]) -> str:
    return f"{order}: {details}"


@task(takes_context=True)
async def count_attempts(context: TaskContext[Any, Any]) -> int:
    return context.attempt


@task
def load(order: int) -> Any: ...


assert_type(ship.enqueue(17).return_value, None)
assert_type(track.enqueue(17, {}).return_value, str)
assert_type(count_attempts.enqueue().return_value, int)
assert_type(track.call(17, {}), str)
load.enqueue("17")  # type: ignore[arg-type]
track.using(priority=1).enqueue("17", {})  # type: ignore[arg-type]
charge.call("17")  # type: ignore[arg-type]
assert_type(collect.call(None, 17), int)
assert_type(collect.using(priority=1).call(Mock(), order=17), int)
collect.call(None, "17")  # type: ignore[arg-type]
collect.call(17)  # type: ignore[call-arg]
assert_type(charge.apply(17).errors[-1].message, str)
assert_type(collect.enqueue(17).errors[-1].message, str)
assert_type(charge.get_result("id").errors[-1].message, str)
plain_result: TaskResult[..., str] = charge.enqueue(17)
task(max_atempts=3)  # type: ignore[call-overload]
task(takes_context=True, max_atempts=3)  # type: ignore[call-overload]


async def enqueue_asynchronously() -> None:
    assert_type(await track.acall(17, {}), str)
    assert_type(await count_attempts.acall(None), int)
    assert_type((await charge.aapply(17)).errors[-1].message, str)
    assert_type((await charge.aenqueue(17)).errors[-1].message, str)
    assert_type((await charge.aget_result("id")).errors[-1].message, str)
    await charge.aenqueue("17")  # type: ignore[arg-type]
