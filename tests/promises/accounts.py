"""The tasks of bed942f6 and later releases. Their names are stored, so don't rename them."""

from __future__ import annotations

import json

from groupqueue.tasks import task
from tests.tasks.shop import calls

errors: list[BaseException] = []
"""The errors that the next calls of `debit` raise."""


@task(group="account:{account}", once=True, coalesce=True, on_error={LookupError: "fail"})
def debit(account: str) -> None:
    calls.append(account)
    if errors:
        raise errors.pop(0)


@task(max_attempts=1, on_exhausted="dead_letter")
def parse_statement(text: str) -> None:
    json.loads(text)
