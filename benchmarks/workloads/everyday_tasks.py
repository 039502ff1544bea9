"""The tasks of the everyday workloads. Their arguments say how they fail. Django must be set up."""

from __future__ import annotations

import asyncio
import json
import logging
import os
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from groupqueue import Retry
from groupqueue.tasks import task

FOLDER = Path(os.environ["EVERYDAY_FOLDER"])
RECOVERED = FOLDER / "recovered"
"""Once this file exists, every call succeeds at once."""
OPTIONS: dict[str, Any] = {"group": "{_group}", "takes_context": True, "max_attempts": 100}
LIMITED_OPTIONS = OPTIONS | {"group": None, "concurrency": 4, "concurrency_key": "limited"}
LIMITED_GROUP = "groupqueue:concurrency:limited"
DISTINCT_TASKS = [f"distinct_{number}" for number in range(10)]
"""Copies of `run`, whose failures a worker counts separately."""

logging.disable(logging.CRITICAL)


class Call(NamedTuple):
    """What a call does."""

    kind: str
    seconds: float
    """The duration of the attempt that succeeds."""
    failures: int = 0
    failure_seconds: float = 0.0
    delay: float | None = None
    """If set, a failed attempt raises `Retry` with this delay, instead of using the backoff."""


class Attempt(NamedTuple):
    """An attempt that has ended. The times are monotonic."""

    number: int
    has_succeeded: bool
    enqueued_at: float
    started_at: float
    ended_at: float


def read_attempts(kind: str) -> list[Attempt]:
    """Return the attempts of one kind of call, in the order in which they ended."""
    path = FOLDER / f"{kind}.jsonl"
    lines = path.read_text().split("\n")[:-1] if path.exists() else []
    return [Attempt(*json.loads(line)) for line in lines]


def _plan_attempt(call: Call, attempt: int) -> tuple[bool, float]:
    """Return whether an attempt succeeds, and its duration."""
    if RECOVERED.exists():
        return True, 0.0
    return (True, call.seconds) if attempt > call.failures else (False, call.failure_seconds)


def _end_attempt(call: Call, attempt: Attempt) -> None:
    with (FOLDER / f"{call.kind}.jsonl").open("a") as file:
        file.write(json.dumps(attempt) + "\n")
    if not attempt.has_succeeded:
        raise ConnectionError if call.delay is None else Retry(delay=call.delay)


@task(**OPTIONS)
def run(context: Any, _group: str, number: int, at: float, fields: Sequence[Any]) -> None:
    call, started_at = Call(*fields), time.monotonic()
    succeeds, seconds = _plan_attempt(call, context.attempt)
    time.sleep(seconds)
    _end_attempt(call, Attempt(number, succeeds, at, started_at, time.monotonic()))


@task(**OPTIONS)
async def arun(context: Any, _group: str, number: int, at: float, fields: Sequence[Any]) -> None:
    call, started_at = Call(*fields), time.monotonic()
    succeeds, seconds = _plan_attempt(call, context.attempt)
    await asyncio.sleep(seconds)
    _end_attempt(call, Attempt(number, succeeds, at, started_at, time.monotonic()))


@task(**OPTIONS, expires_in=45)
def expiring(context: Any, _group: str, *args: Any) -> None:
    run.func(context, _group, *args)


@task(**OPTIONS, expires_in=45)
async def aexpiring(context: Any, _group: str, *args: Any) -> None:
    await arun.func(context, _group, *args)


@task(**LIMITED_OPTIONS)
def limited(context: Any, *args: Any) -> None:
    run.func(context, *args)


@task(**LIMITED_OPTIONS)
async def alimited(context: Any, *args: Any) -> None:
    await arun.func(context, *args)


def _define_copies(name: str) -> None:
    """Add copies of `run` and `arun` to this module."""

    def copy(context: Any, _group: str, *args: Any) -> None:
        run.func(context, _group, *args)

    async def acopy(context: Any, _group: str, *args: Any) -> None:
        await arun.func(context, _group, *args)

    copy.__name__ = copy.__qualname__ = name
    acopy.__name__ = acopy.__qualname__ = f"a{name}"
    globals()[copy.__name__] = task(**OPTIONS)(copy)
    globals()[acopy.__name__] = task(**OPTIONS)(acopy)


for _name in DISTINCT_TASKS:
    _define_copies(_name)
