"""A pytest plugin that provides fixtures and isolates the Redis keys of each test run.

pytest loads it for every project in the environment, so most imports are deferred until a fixture
is used.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import pytest

from groupqueue.common import key_prefix_for_tests

if TYPE_CHECKING:
    from fakeredis import FakeRedis

    from groupqueue.testing import PublishedMessages


def pytest_addoption() -> None:
    """Enable key isolation.

    This is the earliest hook, so it runs before pytest-django sets up Django.
    """
    key_prefix_for_tests.begin(os.environ.get("PYTEST_XDIST_WORKER", ""))


@pytest.hookimpl(trylast=True)
def pytest_unconfigure() -> None:
    """Delete any keys that the tests left in Redis."""
    if key_prefix_for_tests.needs_cleanup():
        from groupqueue.transport import cleanup_after_tests  # noqa: PLC0415 - see above

        cleanup_after_tests.clear()


@pytest.fixture(autouse=True)
def _groupqueue_reset() -> None:
    if "groupqueue.conf" in sys.modules:
        from groupqueue.transport import django_test_hooks  # noqa: PLC0415 - see above

        django_test_hooks.reset_queues()


@pytest.fixture
def published_messages() -> Iterator[PublishedMessages]:
    """Capture published messages instead of sending them. See `capture_published`."""
    from groupqueue.testing import capture_published  # noqa: PLC0415 - see above

    with capture_published() as published:
        yield published


@pytest.fixture
def groupqueue_server(settings: Any) -> FakeRedis:
    """Point all queues at an empty in-memory Redis, and return a client for it."""
    from groupqueue.testing import fake_redis, reset_fake_redis  # noqa: PLC0415 - see above

    reset_fake_redis()
    settings.GROUPQUEUE = {
        name: {**keys, "CONNECTION": fake_redis} for name, keys in settings.GROUPQUEUE.items()
    }
    return fake_redis()
