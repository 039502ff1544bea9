"""The tasks of `store_steps.py`. Their names are in the stored data, so don't rename them."""

from __future__ import annotations

from groupqueue.tasks import task
from tests.tasks.shop import calls

errors: list[Exception] = []
"""The errors that the next calls of `charge` raise."""


@task(group="order:{number}", max_attempts=5, backoff=(3600, 3600), on_error={LookupError: "halt"})
def charge(number: int) -> None:
    if errors:
        raise errors.pop(0)
    calls.append(("charge", number))


@task(group="order:{number}")
def ship(number: int) -> None:
    calls.append(("ship", number))
