"""Limit the total time that a block of calls spends connecting, retrying and waiting."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Hashable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field

# A timeout of zero would make a socket non-blocking.
MIN_TIMEOUT_SECONDS = 0.001

current_deadline: ContextVar[float | None] = ContextVar("current_deadline", default=None)
"""The monotonic time at which the current `time_limit()` block ends."""


@contextmanager
def time_limit(seconds: float) -> Iterator[None]:
    """Make the calls in this block raise ServerUnavailable once `seconds` have passed."""
    token = current_deadline.set(time.monotonic() + seconds)
    try:
        yield
    finally:
        current_deadline.reset(token)


def limit_timeout(seconds: float) -> float:
    """Shorten a timeout so that it ends by the current deadline, if there is one."""
    if (deadline := current_deadline.get()) is None:
        return seconds
    return min(seconds, max(deadline - time.monotonic(), MIN_TIMEOUT_SECONDS))


def is_past_deadline(delay_seconds: float = 0.0) -> bool:
    """Return whether the current deadline has passed, or will have after a delay."""
    deadline = current_deadline.get()
    return deadline is not None and time.monotonic() + delay_seconds >= deadline


@dataclass(slots=True)
class SharedWaits:
    """What the calls of one operation have already waited for."""

    lagging_nodes: set[Hashable] = field(default_factory=set)
    """The nodes whose replicas have timed out."""
    outbox_seconds: float = 0.0
    """The time that the outbox has spent on Redis and the database."""
    outbox_rows: Counter[str] = field(default_factory=Counter)
    """The number of outbox rows that the operation has tried to send, by queue."""


current_waits: ContextVar[SharedWaits | None] = ContextVar("current_waits", default=None)
"""The state of the current `shared_waits()` block."""


@contextmanager
def shared_waits(waits: SharedWaits | None = None) -> Iterator[SharedWaits]:
    """Make all calls in this block share a single CONFIRM timeout.

    After one call has timed out, later calls to the same node still run but raise NotConfirmed
    without waiting, and calls to other nodes use a short timeout. Nested blocks share the outer
    block's state. To share state between consecutive blocks, pass the same object to each of them.
    """
    waits = waits or current_waits.get() or SharedWaits()
    token = current_waits.set(waits)
    try:
        yield waits
    finally:
        current_waits.reset(token)
