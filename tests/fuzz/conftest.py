"""Fixtures for the fuzz tests."""

from __future__ import annotations

import pytest
import redis

from tests.management.conftest import QueueHelper


@pytest.fixture
def helper(default_client: redis.Redis) -> QueueHelper:
    """A `QueueHelper` for the default queue, which starts out empty."""
    return QueueHelper(default_client)
