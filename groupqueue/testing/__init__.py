"""Helpers for testing publishers and handlers without a worker or a Redis server."""

from __future__ import annotations

from typing import TYPE_CHECKING

from groupqueue.common.compat import RENAMES
from groupqueue.testing.capture import PublishedMessage, PublishedMessages, capture_published
from groupqueue.testing.inline_worker import (
    Failure,
    NotEmpty,
    RunResult,
    arun_until_empty,
    run_until_empty,
)
from groupqueue.transport.connections import in_memory_client

if TYPE_CHECKING:
    from fakeredis import FakeRedis

__all__ = [
    "Failure",
    "NotEmpty",
    "PublishedMessage",
    "PublishedMessages",
    "RunResult",
    "arun_until_empty",
    "capture_published",
    "fake_redis",
    "reset_fake_redis",
    "run_until_empty",
]
__all__ += list(RENAMES[__name__])
globals().update({old: globals()[new] for old, new in RENAMES[__name__].items()})


def fake_redis() -> FakeRedis:
    """Connect to this process's in-memory Redis. Use this function as a queue's CONNECTION.

    Returns:
        A fakeredis client.

    Raises:
        ConfigurationError: If fakeredis or lupa (its Lua runtime) is not installed.
    """
    return in_memory_client()


def reset_fake_redis() -> None:
    """Delete all data from the in-memory Redis.

    Raises:
        ConfigurationError: If fakeredis or lupa is not installed.
    """
    fake_redis().flushall()
