"""Type checks for `@task`."""

from __future__ import annotations

from typing import Any, assert_type

from groupqueue.tasks import task
from groupqueue.tasks.compat import TaskContext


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
