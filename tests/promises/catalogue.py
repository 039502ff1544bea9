"""The tasks in `release-f5100a06.json`. Their names are stored there, so don't rename them."""

from __future__ import annotations

from typing import Any

from groupqueue.tasks import task
from groupqueue.tasks.compat import TaskContext
from tests.tasks.shop import calls

ERROR_LENGTH = 5000
ERROR_LETTERS = "abcb"
"""The letter that each attempt of `fail_at_length` repeats in its error."""


@task(concurrency=1)
def export(number: int) -> None:
    calls.append(("export", number))


@task(concurrency=2)
def resize(number: int) -> None:
    calls.append(("resize", number))


@task(coalesce=True)
def reindex(product_id: int) -> int:
    calls.append(("reindex", product_id))
    return product_id


@task(coalesce=True, window="1h")
def summarize() -> None:
    calls.append("summarize")


@task(takes_context=True, max_attempts=len(ERROR_LETTERS), on_exhausted="dead_letter")
def fail_at_length(context: TaskContext[Any, Any]) -> None:
    raise ValueError(ERROR_LETTERS[context.attempt - 1] * ERROR_LENGTH)
