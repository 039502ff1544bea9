"""Configure a queue on an in-memory server."""

from __future__ import annotations

from typing import Any

from groupqueue.testing import reset_fake_redis


def configure(settings: Any, **keys: object) -> None:
    """Configure a single queue on an empty in-memory Redis."""
    reset_fake_redis()
    settings.GROUPQUEUE = {
        "default": {"CONNECTION": "groupqueue.testing.fake_redis", "ON_EXHAUSTED": "dead_letter"}
        | keys
    }
