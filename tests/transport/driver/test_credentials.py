"""Do connections go over to new credentials before the old ones end?"""

from __future__ import annotations

import itertools
import socket
from collections.abc import Iterator
from typing import Any

import pytest
import redis
import redis.asyncio

from groupqueue.exceptions import ServerUnavailable
from groupqueue.transport.async_redis import AsyncRedisTransport
from groupqueue.transport.driver import credentials
from groupqueue.transport.driver.clients import clone_async_client, clone_client
from groupqueue.transport.driver.credentials import SharedCredentials, ThreadedProvider
from groupqueue.transport.redis import RedisTransport
from tests.servers import Server
from tests.transport.conftest import MODES
from tests.transport.shards import InThreads, row

USER = "app"


class Tokens(redis.CredentialProvider):
    """A provider whose tokens change when a test says so, or each time."""

    def __init__(self) -> None:
        self.token = "first"
        self.each_time: Iterator[int] | None = None
        self.failure: Exception | None = None
        self.asked = 0

    def get_credentials(self) -> tuple[str, str]:
        """Return the user and the token."""
        self.asked += 1
        if self.failure:
            raise self.failure
        return USER, self.token if self.each_time is None else f"token-{next(self.each_time)}"


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """Give the time by which credentials age; it stands still until a test changes it."""
    now = [1000.0]
    # Each look at it takes a moment.
    ticks = itertools.count()
    monkeypatch.setattr(
        credentials, "time", type("", (), {"monotonic": lambda: now[0] + next(ticks) / 1e6})
    )
    return now


@pytest.fixture(params=MODES)
def transport(
    request: pytest.FixtureRequest,
    spare_server: Server,
    raw_client: redis.Redis,
    clock: list[float],
) -> Any:
    """A transport whose user is let in with any token, and the provider of its tokens."""
    raw_client.execute_command("ACL", "SETUSER", USER, "on", "nopass", "~gq:*", "+@all")
    tokens = Tokens()
    options: Any = {"port": spare_server.port, "credential_provider": tokens, "client_name": USER}
    made: Any = (
        AsyncRedisTransport(redis.asyncio.Redis(**options), "gq:{q:0}")
        if request.param == "async"
        else InThreads(RedisTransport(redis.Redis(**options), "gq:{q:0}"))
    )
    return made, tokens


def connection_ids(raw_client: redis.Redis) -> list[str]:
    """Return the server's numbers of the transport's connections."""
    return [client["id"] for client in raw_client.client_list() if client["name"] == USER]


async def test_a_connection_is_opened_anew_once_there_are_new_credentials(
    transport: Any, raw_client: redis.Redis, clock: list[float]
):
    transport, tokens = transport
    await transport.publish("group", b"1")
    [first] = connection_ids(raw_client)

    # It is not asked all the time, and the same credentials change nothing.
    clock[0] += credentials.REFRESH_INTERVAL_SECONDS
    for _ in range(3):
        await transport.publish("group", b"2")
    assert (connection_ids(raw_client), tokens.asked) == ([first], 2)

    tokens.token = "second"
    await transport.publish("group", b"3")
    assert connection_ids(raw_client) == [first]
    clock[0] += credentials.REFRESH_INTERVAL_SECONDS
    assert await transport.wait_for_hint(0.01) is True
    [second] = connection_ids(raw_client)
    assert second != first
    await transport.publish("group", b"4")
    assert connection_ids(raw_client) == [second]
    await transport.close()


async def test_a_token_that_is_new_each_time_is_no_reason_to_open_anew_each_time(
    transport: Any, raw_client: redis.Redis, clock: list[float]
):
    transport, tokens = transport
    tokens.each_time = itertools.count()
    seen = set()
    for _ in range(3):
        for _ in range(5):
            await transport.publish("group", b"1")
            seen.update(connection_ids(raw_client))
        clock[0] += credentials.REFRESH_INTERVAL_SECONDS
    await transport.close()

    assert len(seen) == 3


async def test_a_provider_that_fails_ends_no_connection_and_opens_none(
    transport: Any, raw_client: redis.Redis, clock: list[float]
):
    transport, tokens = transport
    await transport.publish("group", b"1")
    tokens.failure = ValueError("no identity")
    clock[0] += credentials.REFRESH_INTERVAL_SECONDS
    await transport.publish("group", b"2")

    if isinstance(transport, AsyncRedisTransport):
        await transport.close()
    else:
        transport.unwrapped.close()
    with pytest.raises(ServerUnavailable, match=r"provider.*ValueError: no identity; nothing was"):
        await transport.publish("group", b"3")
    tokens.failure = None
    await transport.publish("group", b"4")
    await transport.close()

    assert raw_client.llen("gq:{q:0}:q:group") == 3


async def test_a_provider_for_coroutines_is_awaited():
    class Both(Tokens):
        async def get_credentials_async(self) -> tuple[str, str]:
            return USER, "awaited"

    class Awaited(redis.CredentialProvider):
        get_credentials_async = Both.get_credentials_async

    assert await SharedCredentials(Both()).get_credentials_async() == (USER, "awaited")
    assert await ThreadedProvider(Awaited()).get_credentials_async() == (USER, "awaited")
    assert await SharedCredentials(Tokens()).get_credentials_async() == (USER, "first")


# Keepalive ------------------------------------------------------------------------------------


async def test_a_tcp_connection_is_kept_alive_unless_that_was_decided(default_server: Server):
    port = default_server.port
    for options, idle_seconds in (
        ({"socket_keepalive": None, "socket_keepalive_options": None}, 30),
        ({"socket_keepalive": True, "socket_keepalive_options": {socket.TCP_KEEPIDLE: 77}}, 77),
        ({"socket_keepalive": False}, 0),
    ):
        ours = clone_client(redis.Redis(port=port, **options))
        connection: Any = ours.connection_pool.get_connection()
        twin = clone_async_client(redis.asyncio.Redis(port=port, **options))
        async_connection: Any = await twin.connection_pool.get_connection()
        sockets = connection._sock, async_connection._writer.get_extra_info("socket")
        with row(options):
            for found in sockets:
                is_running = found.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
                assert bool(is_running) == bool(idle_seconds)
                if idle_seconds:
                    idle = found.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE)
                    assert idle == idle_seconds
        ours.connection_pool.disconnect()
        await twin.connection_pool.disconnect()
