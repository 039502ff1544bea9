"""How does a command reach the server with as little in between as can be?

The driver's way for any command, through its pool and its retries, costs the client more than all
the rest of a small call. So connections of the driver's, which open, authenticate and read as
ever, are kept here for the next command.
"""

from __future__ import annotations

import contextlib
import inspect
import time
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import redis

from groupqueue.transport.driver.clients import is_fake

pack: Any = None
with contextlib.suppress(ImportError):  # an extra
    from hiredis import pack_command as pack

# With these the driver does something when a connection goes back to its pool.
_NEEDS_THE_POOL = ("event_dispatcher",)
# Methods that the driver does not promise to keep, and what they are called with here.
_UNPROMISED = {"can_read": (0.1,), "pack_command": ("PING",), "send_packed_command": (b"",)}
# A wait that is to be broken off ends by then.
ASK_SECONDS = 0.1


class DirectConnections:
    """The connections of a transport: a call takes a free one, or one more from the pool."""

    def __init__(self, pool: redis.ConnectionPool) -> None:
        self._pool = pool
        self._free: deque[Any] = deque()

    def ask(self, command: Sequence[str | bytes]) -> Any:
        """Send a command and return the reply; raises the driver's errors."""
        return self._received(self._sent(command))

    def begin(self, command: Sequence[str | bytes]) -> Callable[[], Any]:
        """Send a command; what is returned waits for the reply. Both raise the driver's errors."""
        return partial(self._received, self._sent(command))

    def wait(
        self, command: Sequence[str | bytes], seconds: float, goes_on: Callable[[], bool]
    ) -> Any:
        """Send a command that blocks and return the reply, which has to come within so long;
        None as soon as `goes_on`, asked ten times a second, says no. Raises the driver's errors."""
        connection, until = self._sent(command), time.monotonic() + seconds
        try:
            while not connection.can_read(ASK_SECONDS):
                is_late = time.monotonic() >= until
                if is_late or not goes_on():
                    connection.disconnect()  # the server is not to answer any more
                    if is_late:
                        raise redis.TimeoutError("the end of a wait is overdue")
                    return None
            return connection.read_response()
        finally:
            self._free.append(connection)

    def disconnect(self) -> None:
        """Let each connection that is free now be opened anew when it is used again."""
        for _ in range(len(self._free)):
            try:
                connection = self._free.popleft()
            except IndexError:
                return
            connection.disconnect()
            self._free.append(connection)

    def _sent(self, command: Sequence[str | bytes]) -> Any:
        """Send a command; return the connection that its reply will come by."""
        connection = self._take()
        try:
            packed = (pack(tuple(command)),) if pack else connection.pack_command(*command)
            connection.send_packed(packed)
        except BaseException:
            self._free.append(connection)
            raise
        return connection

    def _received(self, connection: Any) -> Any:
        try:
            return connection.read_response()
        finally:
            self._free.append(connection)

    def _take(self) -> Any:
        """Return a connection for the caller alone, until it is put among the free ones again."""
        try:
            connection = self._free.pop()
        except IndexError:
            return self._pool.get_connection()
        try:
            connection.make_ready()
        except BaseException:
            self._free.append(connection)
            raise
        return connection


def direct_connections(client: redis.Redis) -> DirectConnections | None:
    """Return direct connections to where a client of ours leads; None where only the driver's own
    way is sure to work: it is slower, and right."""
    pool = client.connection_pool
    is_plain = type(pool) is redis.ConnectionPool and not is_fake(client)
    if not is_plain or any(pool.connection_kwargs.get(name) for name in _NEEDS_THE_POOL):
        return None
    return DirectConnections(pool) if _is_as_known(pool.connection_class) else None


def _is_as_known(connection_class: type) -> bool:
    """Say whether the driver's connections still have the methods that it does not promise."""
    try:
        for name, arguments in _UNPROMISED.items():
            inspect.signature(getattr(connection_class, name)).bind(None, *arguments)
    except (AttributeError, TypeError):
        return False
    return True
