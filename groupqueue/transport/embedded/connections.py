"""How does a client of an embedded server come to a server that runs, each time it connects?"""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import redis
import redis.asyncio

from groupqueue.exceptions import ServerUnavailable
from groupqueue.transport.embedded import ensure_running, socket_path
from groupqueue.transport.errors import NotReached


def embedded_client(directory: Path) -> redis.Redis:
    """Return a client of the server of `directory`, which its first connection starts."""
    directory = directory.expanduser().resolve()
    try:
        path = socket_path(directory)
    except ServerUnavailable:
        path = directory  # The first connection says why there can be none.
    pool = redis.ConnectionPool(
        connection_class=EmbeddedConnection, path=str(path), directory=directory
    )
    return redis.Redis(connection_pool=pool)


def _bring_up(directory: Path) -> None:
    """Have the server run; raise NotReached with the reason, as nothing has been sent yet."""
    try:
        ensure_running(directory)
    except ServerUnavailable as error:
        raise NotReached(*error.args) from error


class EmbeddedConnection(redis.UnixDomainSocketConnection):
    """A connection that brings the server up, or back, before it opens its socket."""

    _is_open = False

    def __init__(self, *, directory: Path, **kwargs: Any) -> None:
        super().__init__(**kwargs)  # type: ignore[no-untyped-call]
        self._directory = directory

    def connect(self) -> None:
        """Open the connection if it is not open; the pool calls this whenever it hands one out."""
        if not self._is_open:
            _bring_up(self._directory)
        super().connect()  # type: ignore[no-untyped-call]
        self._is_open = True

    def disconnect(self, *args: Any, **kwargs: Any) -> None:
        """Close the connection."""
        self._is_open = False
        super().disconnect(*args, **kwargs)  # type: ignore[no-untyped-call]


class AsyncEmbeddedConnection(redis.asyncio.UnixDomainSocketConnection):
    """The same for `async` clients; the event loop does not wait for the server's start."""

    def __init__(self, *, directory: Path, **kwargs: Any) -> None:
        super().__init__(**kwargs)
        self._directory = directory

    async def connect(self) -> None:
        """Open the connection if it is not open."""
        if not self.is_connected:
            await asyncio.to_thread(_bring_up, self._directory)
        await super().connect()  # type: ignore[no-untyped-call]
