"""A project-supplied Redis client for worker tests."""

from __future__ import annotations

import redis

from tests import settings as suite

_client = redis.Redis.from_url(suite.SERVER_URL, max_connections=1)


def one_connection() -> redis.Redis:
    """Return a client that is limited to one connection."""
    return _client
