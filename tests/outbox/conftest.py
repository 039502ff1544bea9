"""Fixtures for the outbox tests."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import redis

from support.servers import Server

Configure = Callable[..., None]


@pytest.fixture
def configure(settings: Any, default_server: Server, default_client: redis.Redis) -> Configure:
    """Enable the outbox on the default queue, and return a function that sets more options."""

    def configure(**options: object) -> None:
        settings.GROUPQUEUE = {
            "default": {"CONNECTION": default_server.url, "OUTBOX": True, **options}
        }

    configure()
    return configure
