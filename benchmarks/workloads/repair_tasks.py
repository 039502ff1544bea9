"""The tasks whose repairs are counted. Each call becomes a dead letter."""

from __future__ import annotations

from groupqueue.tasks import task


@task(group="order:{order}", max_attempts=1, on_exhausted="dead_letter_group")
def charge(order: int) -> None:
    raise ValueError(order)


@task(group="order:{order}", max_attempts=1, on_exhausted="dead_letter_group", once=True)
def charge_once(order: int) -> None:
    raise ValueError(order)
