"""On which queue is random input tried?"""

from __future__ import annotations

import pytest
import redis

from tests.management.conftest import QueueHelper


@pytest.fixture
def helper(default_client: redis.Redis) -> QueueHelper:
    """The default queue, empty."""
    return QueueHelper(default_client)
