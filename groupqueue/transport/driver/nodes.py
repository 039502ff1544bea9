"""How does a command reach one server? A transport has a node for each server that it has met.

All methods raise the driver's errors.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

import redis
import redis.asyncio

from groupqueue.transport.driver.clients import (
    FAIL_FAST_TIMEOUT_SECONDS,
    has_sentinels,
    is_fake,
    pools,
)
from groupqueue.transport.driver.replication import Command, Confirmation, Unconfirmed
from groupqueue.transport.errors import ANY, NOT_TOLD, READ_ONLY

# The server may be a primary no more, and the next connection may lead to the new one. That is not
# so in a cluster, where an address stands for one node.
_DEMOTED = (*READ_ONLY, Unconfirmed)

# After SENTINEL FAILOVER the former primary takes writes for ten seconds more, all of which are
# lost. The driver asks Sentinel for new connections alone.
ASK_SENTINEL_SECONDS = 1.0
# Sentinels that do not answer are not to slow down calls to a primary that does.
WITHOUT_SENTINEL_SECONDS = 30.0

pack: Any = None
with contextlib.suppress(ImportError):  # an extra
    from hiredis import pack_command as pack

# With these the driver does something when a connection goes back to its pool.
_NEEDS_THE_POOL = ("event_dispatcher",)
# Methods that the driver does not promise to keep, and what they are called with here.
_UNPROMISED = {"can_read": (0.1,), "pack_command": ("PING",), "send_packed_command": (b"",)}
# A wait that is to be broken off ends by then.
ASK_SECONDS = 0.1


class Node:
    """The connections to one server, for threads."""

    def __init__(self, client: redis.Redis, *, in_cluster: bool = False) -> None:
        self.client = client
        self._sentinels = _Sentinels(client) if has_sentinels(client) else None
        self.direct = direct_connections(client)
        self._reasons_to_leave = () if in_cluster else _DEMOTED

    def ask(self, command: Command, confirmation: Confirmation | None = None) -> Any:
        """Send a command and return the reply."""
        if self._sentinels and self._sentinels.are_to_ask():
            with self._sentinels.asking() as pool:
                pool.get_master_address()
        if confirmation:
            commands = confirmation.commands(command)
            return self._receive(confirmation.reply, self._outcomes(commands))
        if self.direct:
            return self._receive(self.direct.ask, command)
        return self._receive(self.client.execute_command, *command)

    def begin(self, command: Command) -> Callable[[], Any]:
        """Send a command where that can be done by itself; what is returned gives the reply."""
        if not self.direct:
            return partial(self.ask, command)
        return partial(self._receive, self.direct.begin(command))

    def wait(self, command: Command, seconds: float, goes_on: Callable[[], bool] | None) -> Any:
        """Send a command that blocks; see DirectConnections.wait."""
        if goes_on is None or self.direct is None:
            return self.ask(command)
        return self._receive(self.direct.wait, command, seconds, goes_on)

    def close_idle(self) -> None:
        """Close the connections that no call uses now."""
        self.client.connection_pool.disconnect(inuse_connections=False)
        if self.direct:
            self.direct.disconnect()

    def close(self) -> None:
        """Close all connections."""
        for pool in pools(self.client):
            pool.disconnect()

    def _receive(self, ask: Callable[..., Any], *arguments: Any) -> Any:
        try:
            return ask(*arguments)
        except self._reasons_to_leave:
            self.close_idle()
            raise

    def _outcomes(self, commands: Sequence[Command]) -> list[Any]:
        """Send commands by one connection; return their replies and errors, as far as it lasts."""
        pool: Any = self.client.connection_pool
        connection, outcomes = pool.get_connection(), []
        try:
            for command in commands:
                connection.send_command(*command, check_health=command is commands[0])
            for _ in commands:
                try:
                    outcomes.append(connection.read_response())
                except NOT_TOLD as error:
                    outcomes.append(error)
        except ANY as error:
            outcomes.append(error)
        finally:
            pool.release(connection)
        return outcomes


class AsyncNode:
    """The same for coroutines."""

    def __init__(
        self, client: redis.asyncio.Redis, most_connections: int, *, in_cluster: bool = False
    ) -> None:
        self.client = client
        self._sentinels = _Sentinels(client) if has_sentinels(client) else None
        self.free_connection = asyncio.Semaphore(most_connections)
        """To be held while asking. A call waits for it however long; the time that the server may
        take begins after that."""
        self._reasons_to_leave = () if in_cluster else _DEMOTED

    async def ask(self, command: Command, confirmation: Confirmation | None = None) -> Any:
        """See Node.ask."""
        if self._sentinels and self._sentinels.are_to_ask():
            with self._sentinels.asking() as pool:
                await pool.get_master_address()
        try:
            if confirmation:
                return confirmation.reply(await self._outcomes(confirmation.commands(command)))
            return await self.client.execute_command(*command)
        except self._reasons_to_leave:
            await self.close_idle()
            raise

    async def close_idle(self) -> None:
        """See Node.close_idle."""
        with suppress(*ANY):
            await self.client.connection_pool.disconnect(inuse_connections=False)

    async def close(self) -> None:
        """See Node.close."""
        for pool in pools(self.client):
            with suppress(*ANY):  # It is over, also where the server does not answer.
                await pool.disconnect()

    async def _outcomes(self, commands: Sequence[Command]) -> list[Any]:
        pool: Any = self.client.connection_pool
        connection, outcomes = await pool.get_connection(), []
        try:
            for command in commands:
                await connection.send_command(*command, check_health=command is commands[0])
            for _ in commands:
                try:
                    outcomes.append(await connection.read_response())
                except NOT_TOLD as error:
                    outcomes.append(error)
        except ANY as error:
            outcomes.append(error)
        finally:
            await pool.release(connection)
        return outcomes


class _Sentinels:
    """When a pool is to ask for its primary again; told of another, it leaves the former one."""

    def __init__(self, client: redis.Redis | redis.asyncio.Redis) -> None:
        self._pool = client.connection_pool
        self._ask_at = time.monotonic() + ASK_SENTINEL_SECONDS

    def are_to_ask(self) -> bool:
        return time.monotonic() >= self._ask_at

    @contextmanager
    def asking(self) -> Iterator[Any]:
        began = time.monotonic()
        self._ask_at = began + WITHOUT_SENTINEL_SECONDS  # Other calls go on meanwhile.
        pause_seconds = ASK_SENTINEL_SECONDS
        try:
            yield self._pool
        except ANY:
            if time.monotonic() - began >= FAIL_FAST_TIMEOUT_SECONDS:
                pause_seconds = WITHOUT_SENTINEL_SECONDS
        self._ask_at = time.monotonic() + pause_seconds


# Direct use of connections ----------------------------------------------------------------
#
# The driver's way for any command, through its pool and its retries, costs the client more than all
# the rest of a small call. So connections of the driver's, which open, authenticate and read as
# ever, are kept here for the next command.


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
