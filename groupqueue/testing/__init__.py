"""Helpers for testing publishers and handlers without a worker or a Redis server."""

from __future__ import annotations

from groupqueue.common.compat import RENAMES
from groupqueue.testing.capture import PublishedMessage, PublishedMessages, capture_published
from groupqueue.testing.fake_server import fake_redis, reset_fake_redis
from groupqueue.testing.inline_worker import (
    Failure,
    NotEmpty,
    RunResult,
    arun_until_empty,
    run_until_empty,
)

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
