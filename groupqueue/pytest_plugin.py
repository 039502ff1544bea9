"""Which fixtures does a project's pytest suite get when groupqueue is installed?

pytest loads this file in every project of the environment. So it imports next to nothing of
groupqueue before a fixture is used. Without a fixture, it keeps tests away from messages that are
not theirs.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import pytest

from groupqueue import key_isolation

if TYPE_CHECKING:
    from fakeredis import FakeRedis

    from groupqueue.testing import PublishedMessages


def pytest_addoption() -> None:
    """Keep the messages of tests apart from the first moment on: this hook is called before all
    others, and before pytest-django sets Django up."""
    key_isolation.begin(os.environ.get("PYTEST_XDIST_WORKER", ""))


@pytest.hookimpl(trylast=True)
def pytest_unconfigure() -> None:
    """Delete what tests have left in Redis, if they have used it at all."""
    if key_isolation.needs_cleanup():
        from groupqueue.transport import cleanup  # noqa: PLC0415 - see above

        cleanup.clear()


@pytest.fixture
def published_messages() -> Iterator[PublishedMessages]:
    """The messages that the test publishes, captured instead of sent; see groupqueue.testing."""
    from groupqueue.testing import capture_published  # noqa: PLC0415 - see above

    with capture_published() as published:
        yield published


@pytest.fixture
def groupqueue_server(settings: Any) -> FakeRedis:
    """A client of an empty Redis in memory, which all queues use in place of their CONNECTION."""
    from groupqueue.testing import fake_redis, reset_fake_redis  # noqa: PLC0415 - see above

    reset_fake_redis()
    settings.GROUPQUEUE = {
        name: {**keys, "CONNECTION": fake_redis} for name, keys in settings.GROUPQUEUE.items()
    }
    return fake_redis()
