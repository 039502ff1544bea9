"""The tasks in `release-405f494b.json`. Their names are stored there, so don't rename them."""

from __future__ import annotations

import datetime
from decimal import Decimal
from typing import Any
from uuid import UUID

from groupqueue.tasks import task
from tests.tasks.shop import calls

TYPED_ARGS = (
    UUID(int=7),
    Decimal("9.90"),
    datetime.datetime(2026, 1, 2, 3, 4, 5, 678901, tzinfo=datetime.UTC),
    [datetime.date(2026, 1, 2), datetime.date(2026, 1, 3)],
    "9.90",
)
TYPED_KWARGS = {"slot": {"start": datetime.time(9, 30), "length": datetime.timedelta(minutes=90)}}

failures: list[Exception] = []
"""The errors that the next calls of `balance` and `notify` raise."""


@task(group="bookings")
def book(*args: Any, **kwargs: Any) -> None:
    calls.append((args, kwargs))


@task(group="balance", coalesce=True, once=True, backoff=(3600, 3600))
def balance() -> None:
    if failures:
        raise failures.pop()
    calls.append("balance")


@task(expires_in=2, backoff=(3600, 3600))
def notify() -> None:
    raise failures.pop()
