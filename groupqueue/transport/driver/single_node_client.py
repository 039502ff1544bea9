"""Send commands to a single server. A transport has one node object per server.

Errors from redis-py are not translated here.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import time
from collections import Counter, deque
from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from typing import Any

import redis
import redis.asyncio

from groupqueue.transport.driver.client_cloning import is_fake, pools
from groupqueue.transport.driver.cluster_routing import CLUSTER_SLOTS
from groupqueue.transport.driver.sentinel_monitor import get_monitor
from groupqueue.transport.driver.write_confirmation import Command, Confirmation, Unconfirmed
from groupqueue.transport.error_translation import DRIVER_ERRORS, READ_ONLY, RESPONSE_ERROR

# After these errors the server may have been demoted, and reconnecting may reach the new primary.
# This doesn't apply in a cluster, where an address always refers to the same node.
_DEMOTION_ERRORS = (*READ_ONLY, Unconfirmed)

pack: Any = None
with contextlib.suppress(ImportError):  # Optional dependency.
    from hiredis import pack_command as pack

# These options rely on connections being released to their pool.
_POOL_DEPENDENT_OPTIONS = ("event_dispatcher",)
# Undocumented redis-py methods used here, with sample arguments to check their signatures.
_UNDOCUMENTED_METHODS = {
    "can_read": (0.1,),
    "pack_command": ("PING",),
    "send_packed_command": (b"",),
}
# How often a blocking wait checks whether it should stop.
INTERRUPT_POLL_SECONDS = 0.1
MAX_INTERRUPT_POLL_SECONDS = 0.5

_busy_us: ContextVar[Counter[Hashable] | None] = ContextVar("busy_us", default=None)


@contextmanager
def measure_server_time() -> Iterator[Counter[Hashable]]:
    """Add up the microseconds that each server spends on the sync calls in this block.

    The server's own clock is used, so connecting, the network and waiting behind other clients
    don't count. Neither does a call that gets no reply.
    """
    busy_us = Counter[Hashable]()
    token = _busy_us.set(busy_us)
    try:
        yield busy_us
    finally:
        _busy_us.reset(token)


class Node:
    """Sync connections to one server."""

    def __init__(self, client: redis.Redis, *, in_cluster: bool = False) -> None:
        self.client = client
        self.direct = direct_connections(client)
        self._reconnect_errors = () if in_cluster else _DEMOTION_ERRORS

    def execute(self, command: Command, confirmation: Confirmation | None = None) -> Any:
        """Send a command and return the reply."""
        if confirmation:
            commands = confirmation.commands(command)
            return self._receive(confirmation.reply, self._execute_pipeline(commands))
        if (busy_us := _busy_us.get()) is not None:
            return self._receive(self._execute_timed, command, busy_us)
        if self.direct:
            return self._receive(self.direct.execute, command)
        return self._receive(self.client.execute_command, *command)

    def begin(self, command: Command) -> Callable[[], Any]:
        """Send a command now if possible, and return a function that returns its reply.

        If this node doesn't use `DirectConnections`, the command isn't sent until that function is
        called.
        """
        if not self.direct:
            return partial(self.execute, command)
        return partial(self._receive, self.direct.begin(command))

    def wait(
        self, command: Command, seconds: float, should_continue: Callable[[], bool] | None
    ) -> Any:
        """Run a blocking command. See `DirectConnections.wait()`."""
        if should_continue is None or self.direct is None:
            return self.execute(command)
        return self._receive(self.direct.wait, command, seconds, should_continue)

    def read_slots(self) -> Any:
        """Return the reply to CLUSTER SLOTS, or the redis-py error if the command fails."""
        try:
            return self.execute(CLUSTER_SLOTS)
        except DRIVER_ERRORS as error:
            return error

    def close_idle(self) -> None:
        """Close the connections that are not in use."""
        self.client.connection_pool.disconnect(inuse_connections=False)
        if self.direct:
            self.direct.disconnect()

    def close(self) -> None:
        """Close all connections."""
        for pool in pools(self.client):
            pool.disconnect()
        if monitor := get_monitor(self.client):
            monitor.close_idle()

    def _receive(self, function: Callable[..., Any], *arguments: Any) -> Any:
        try:
            return function(*arguments)
        except self._reconnect_errors:
            self.close_idle()
            raise

    def _execute_timed(self, command: Command, busy_us: Counter[Hashable]) -> Any:
        """Send a command between two TIME commands, and add the difference to `busy_us`."""
        # The pipeline is sent in one write, so the server runs its commands without a gap.
        pipeline = self.client.pipeline(transaction=False)
        pipeline.time()
        pipeline.execute_command(*command)
        pipeline.time()
        started, reply, ended = pipeline.execute(raise_on_error=False)
        if not isinstance(started, Exception) and not isinstance(ended, Exception):
            options = self.client.get_connection_kwargs()
            address = tuple(options.get(name) for name in ("host", "port", "path"))
            busy_us[address] += _to_microseconds(*ended) - _to_microseconds(*started)
        if isinstance(reply, Exception):
            raise reply
        return reply

    def _execute_pipeline(self, commands: Sequence[Command]) -> list[Any]:
        """Send commands in a pipeline, and return the reply or error for each.

        If a connection error occurs, the list is cut short and the error is its last item.
        """
        pool: Any = self.client.connection_pool
        connection, replies = pool.get_connection(), []
        try:
            for command in commands:
                connection.send_command(*command, check_health=command is commands[0])
            for _ in commands:
                try:
                    replies.append(connection.read_response())
                except RESPONSE_ERROR as error:
                    replies.append(error)
        except DRIVER_ERRORS as error:
            replies.append(error)
        finally:
            pool.release(connection)
        return replies


class AsyncNode:
    """Async connections to one server."""

    def __init__(
        self, client: redis.asyncio.Redis, max_connections: int, *, in_cluster: bool = False
    ) -> None:
        self.client = client
        self.semaphore = asyncio.Semaphore(max_connections)
        """Must be held during a command. Waiting for it doesn't count towards the timeout."""
        self._reconnect_errors = () if in_cluster else _DEMOTION_ERRORS

    async def execute(self, command: Command, confirmation: Confirmation | None = None) -> Any:
        """Send a command and return the reply."""
        try:
            if confirmation:
                return confirmation.reply(
                    await self._execute_pipeline(confirmation.commands(command))
                )
            return await self.client.execute_command(*command)
        except self._reconnect_errors:
            await self.close_idle()
            raise

    async def read_slots(self) -> Any:
        """Async version of `Node.read_slots()`."""
        try:
            async with self.semaphore:
                return await self.execute(CLUSTER_SLOTS)
        except DRIVER_ERRORS as error:
            return error

    async def close_idle(self) -> None:
        """Close the connections that are not in use."""
        with suppress(*DRIVER_ERRORS):
            await self.client.connection_pool.disconnect(inuse_connections=False)

    async def close(self) -> None:
        """Close all connections."""
        for pool in pools(self.client):
            with suppress(
                *DRIVER_ERRORS
            ):  # The connection is closed even if the server is unresponsive.
                await pool.disconnect()
        if monitor := get_monitor(self.client):
            monitor.close_idle()

    async def _execute_pipeline(self, commands: Sequence[Command]) -> list[Any]:
        pool: Any = self.client.connection_pool
        connection, replies = await pool.get_connection(), []
        try:
            for command in commands:
                await connection.send_command(*command, check_health=command is commands[0])
            for _ in commands:
                try:
                    replies.append(await connection.read_response())
                except RESPONSE_ERROR as error:
                    replies.append(error)
        except DRIVER_ERRORS as error:
            replies.append(error)
        finally:
            await pool.release(connection)
        return replies


class DirectConnections:
    """A lightweight free list of connections, taken from a redis-py pool as needed.

    For a small call, redis-py's pool and retry logic cost more than all other client-side work.
    This class bypasses them, but still uses redis-py to connect, authenticate and parse replies.
    """

    def __init__(self, pool: redis.ConnectionPool) -> None:
        self._pool = pool
        self._free: deque[Any] = deque()

    def execute(self, command: Sequence[str | bytes]) -> Any:
        """Send a command and return the reply."""
        return self._read_reply(self._send(command))

    def begin(self, command: Sequence[str | bytes]) -> Callable[[], Any]:
        """Send a command and return a function that waits for its reply."""
        return partial(self._read_reply, self._send(command))

    def wait(
        self, command: Sequence[str | bytes], seconds: float, should_continue: Callable[[], bool]
    ) -> Any:
        """Run a blocking command and return its reply, timing out after `seconds`.

        Return None once `should_continue`, which is polled at least twice a second, returns False.
        """
        connection, deadline = self._send(command), time.monotonic() + seconds
        poll_seconds = INTERRUPT_POLL_SECONDS
        try:
            while not connection.can_read(poll_seconds):
                poll_seconds = min(2 * poll_seconds, MAX_INTERRUPT_POLL_SECONDS)
                timed_out = time.monotonic() >= deadline
                if timed_out or not should_continue():
                    connection.disconnect()  # Cancels the command on the server.
                    if timed_out:
                        raise redis.TimeoutError("timed out waiting for a blocking command")
                    return None
            return connection.read_response()
        finally:
            self._free.append(connection)

    def disconnect(self) -> None:
        """Close the idle connections. They reconnect on their next use."""
        for _ in range(len(self._free)):
            try:
                connection = self._free.popleft()
            except IndexError:
                return
            connection.disconnect()
            self._free.append(connection)

    def _send(self, command: Sequence[str | bytes]) -> Any:
        """Send a command and return the connection to read its reply from."""
        connection = self._acquire()
        try:
            packed = (pack(tuple(command)),) if pack else connection.pack_command(*command)
            connection.send_packed(packed)
        except BaseException:
            self._free.append(connection)
            raise
        return connection

    def _read_reply(self, connection: Any) -> Any:
        try:
            return connection.read_response()
        finally:
            self._free.append(connection)

    def _acquire(self) -> Any:
        """Return a connection for exclusive use. The caller must put it back in `_free`."""
        try:
            connection = self._free.pop()
        except IndexError:
            return self._pool.get_connection()
        try:
            connection.ensure_connected()
        except BaseException:
            self._free.append(connection)
            raise
        return connection


def direct_connections(client: redis.Redis) -> DirectConnections | None:
    """Return direct connections for a client, or None if it isn't safe to bypass its pool."""
    pool = client.connection_pool
    is_plain = type(pool) is redis.ConnectionPool and not is_fake(client)
    if not is_plain or any(pool.connection_kwargs.get(name) for name in _POOL_DEPENDENT_OPTIONS):
        return None
    return DirectConnections(pool) if _is_compatible(pool.connection_class) else None


def _to_microseconds(seconds: int, microseconds: int) -> int:
    return seconds * 1_000_000 + microseconds


def _is_compatible(connection_class: type) -> bool:
    """Return whether redis-py's undocumented methods still exist with compatible signatures."""
    try:
        for name, arguments in _UNDOCUMENTED_METHODS.items():
            inspect.signature(getattr(connection_class, name)).bind(None, *arguments)
    except (AttributeError, TypeError):
        return False
    return True
