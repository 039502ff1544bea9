"""Connection classes that start the embedded server on demand."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import redis
import redis.asyncio

from groupqueue.exceptions import ServerUnavailable
from groupqueue.transport.embedded import ensure_running, socket_path
from groupqueue.transport.error_translation import CommandNotExecuted


def embedded_client(directory: Path) -> redis.Redis:
    """Return a client for the server in `directory`. The first connection starts the server."""
    directory = directory.expanduser().resolve()
    try:
        path = socket_path(directory)
    except ServerUnavailable:
        path = directory  # The error is raised again on the first connection attempt.
    pool = redis.ConnectionPool(
        connection_class=EmbeddedConnection, path=str(path), directory=directory
    )
    return redis.Redis(connection_pool=pool)


def _ensure_server(directory: Path) -> None:
    """Start the server if needed. A failure raises CommandNotExecuted, as nothing was sent."""
    try:
        ensure_running(directory)
    except ServerUnavailable as error:
        raise CommandNotExecuted(*error.args) from error


class EmbeddedConnection(redis.UnixDomainSocketConnection):
    """A connection that starts or restarts the server before connecting."""

    _is_open = False

    def __init__(self, *, directory: Path, **kwargs: Any) -> None:
        super().__init__(**kwargs)  # type: ignore[no-untyped-call]
        self._directory = directory

    def connect(self) -> None:
        """Open the connection if it is not open; the pool calls this whenever it hands one out."""
        if not self._is_open:
            _ensure_server(self._directory)
        super().connect()  # type: ignore[no-untyped-call]
        self._is_open = True

    def disconnect(self, *args: Any, **kwargs: Any) -> None:
        """Close the connection."""
        self._is_open = False
        super().disconnect(*args, **kwargs)  # type: ignore[no-untyped-call]


class AsyncEmbeddedConnection(redis.asyncio.UnixDomainSocketConnection):
    """Async version of `EmbeddedConnection`. It starts the server in a thread."""

    def __init__(self, *, directory: Path, **kwargs: Any) -> None:
        super().__init__(**kwargs)
        self._directory = directory

    async def connect(self) -> None:
        """Open the connection if it is not open."""
        if not self.is_connected:
            await asyncio.to_thread(_ensure_server, self._directory)
        await super().connect()  # type: ignore[no-untyped-call]
