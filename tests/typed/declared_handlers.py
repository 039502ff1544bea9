"""Type checks for `@handler`.

Each ignore comment marks an expected error: mypy fails if the comment is unused.
"""

from __future__ import annotations

from collections.abc import Coroutine
from dataclasses import dataclass
from typing import Any, assert_type

from groupqueue import Delivery, handler
from groupqueue.handlers import Handler


@handler("one", max_attempts=3, backoff=(1, 60), timeout=5)
def one(delivery: Delivery) -> int:
    return delivery.attempt


@handler("many", batch=100, on_exhausted="dead_letter")
def many(deliveries: list[Delivery]) -> int:
    for delivery in deliveries:
        delivery.acknowledge()
    return len(deliveries)


@handler("many.async", batch=1)
async def many_async(deliveries: list[Delivery]) -> None:
    assert_type(deliveries[0].is_acknowledged, bool)


@dataclass
class OrderPaid:
    order: int


@handler("typed", on_exhausted="dead_letter")
def typed(delivery: Delivery[OrderPaid]) -> int:
    assert_type(delivery.payload, OrderPaid)
    return delivery.payload.order


@handler("typed.many", batch=100)
async def typed_many(deliveries: list[Delivery[OrderPaid]]) -> None:
    assert_type(deliveries[0].payload.order, int)


@handler("plain")
def plain(delivery: Delivery) -> None:
    assert_type(delivery, Delivery[Any])
    assert_type(delivery.payload, Any)


def takes_any(delivery: Delivery[object]) -> None: ...


def check_covariance(delivery: Delivery[OrderPaid], plain: Delivery) -> None:
    takes_any(delivery)
    typed(delivery)
    typed(plain)


assert_type(typed, Handler[int])
assert_type(typed_many, Handler[Coroutine[Any, Any, None]])
assert_type(one, Handler[int])
assert_type(many, Handler[int])
assert_type(many_async, Handler[Coroutine[Any, Any, None]])


@handler("invalid", batch=100)  # type: ignore[arg-type]
def takes_one(delivery: Delivery) -> None: ...


@handler("invalid.list")  # type: ignore[arg-type]
def takes_many(deliveries: list[Delivery]) -> None: ...


@handler("invalid.type")
def reads_unknown_field(delivery: Delivery[OrderPaid]) -> object:
    return delivery.payload.number  # type: ignore[attr-defined]


handler("invalid.batch", batch="many")  # type: ignore[call-overload]
