"""An in-memory Redis to use as the CONNECTION in tests."""

from __future__ import annotations

import functools
import importlib.util
from typing import TYPE_CHECKING

from groupqueue.exceptions import ConfigurationError

if TYPE_CHECKING:
    from fakeredis import FakeRedis, FakeServer


def fake_redis() -> FakeRedis:
    """Connect to this process's in-memory Redis. Use this function as a queue's CONNECTION.

    Returns:
        A fakeredis client.

    Raises:
        ConfigurationError: If fakeredis or lupa (its Lua runtime) is not installed.
    """
    server = _fake_server()
    from fakeredis import FakeRedis  # noqa: PLC0415 - optional dependency

    return FakeRedis(server=server, host="in-memory")


def reset_fake_redis() -> None:
    """Delete all data from the in-memory Redis.

    Raises:
        ConfigurationError: If fakeredis or lupa is not installed.
    """
    fake_redis().flushall()


@functools.cache
def _fake_server() -> FakeServer:
    missing = [name for name in ("fakeredis", "lupa") if importlib.util.find_spec(name) is None]
    if missing:
        raise ConfigurationError(
            f"groupqueue.testing.fake_redis requires {' and '.join(missing)}: pip install"
            " 'groupqueue[testing]'"
        )
    from fakeredis import FakeServer  # noqa: PLC0415 - optional dependency

    return FakeServer()
