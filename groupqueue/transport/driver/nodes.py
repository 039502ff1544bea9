"""How does a command reach one server? A transport has a node for each server that it has met.

All methods raise the driver's errors.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

import redis
import redis.asyncio

from groupqueue.transport.driver.clients import IMPATIENT_SECONDS, has_sentinels, pools
from groupqueue.transport.driver.direct import direct_connections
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
            if time.monotonic() - began >= IMPATIENT_SECONDS:
                pause_seconds = WITHOUT_SENTINEL_SECONDS
        self._ask_at = time.monotonic() + pause_seconds
