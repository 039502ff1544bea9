"""Tests for credential rotation and TCP keepalive."""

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
from groupqueue.transport.driver import credential_rotation
from groupqueue.transport.driver.client_cloning import clone_async_client, clone_client
from groupqueue.transport.driver.credential_rotation import SharedCredentials, ThreadedProvider
from groupqueue.transport.redis import RedisTransport
from support.servers import Server
from tests.transport.conftest import MODES
from tests.transport.shards import ThreadedTransport, row

USER = "app"
IDLE_OPTION = getattr(socket, "TCP_KEEPIDLE", None) or socket.TCP_KEEPALIVE  # The latter on macOS.


class TokenProvider(redis.CredentialProvider):
    """A provider whose token changes on demand, or on every call."""

    def __init__(self) -> None:
        self.token = "first"
        self.counter: Iterator[int] | None = None
        self.failure: Exception | None = None
        self.call_count = 0

    def get_credentials(self) -> tuple[str, str]:
        """Return the user and the token."""
        self.call_count += 1
        if self.failure:
            raise self.failure
        return USER, self.token if self.counter is None else f"token-{next(self.counter)}"


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """A fake clock for the credentials module, advanced by the test."""
    now = [1000.0]
    # Each reading advances the clock by a microsecond.
    ticks = itertools.count()
    monkeypatch.setattr(
        credential_rotation, "time", type("", (), {"monotonic": lambda: now[0] + next(ticks) / 1e6})
    )
    return now


@pytest.fixture(params=MODES)
def transport(
    request: pytest.FixtureRequest,
    spare_server: Server,
    raw_client: redis.Redis,
    clock: list[float],
) -> Any:
    """A transport and its credential provider, for a Redis user that accepts any token."""
    raw_client.execute_command("ACL", "SETUSER", USER, "on", "nopass", "~gq:*", "+@all")
    tokens = TokenProvider()
    options: Any = {"port": spare_server.port, "credential_provider": tokens, "client_name": USER}
    instance: Any = (
        AsyncRedisTransport(redis.asyncio.Redis(**options), "gq:{q:0}")
        if request.param == "async"
        else ThreadedTransport(RedisTransport(redis.Redis(**options), "gq:{q:0}"))
    )
    return instance, tokens


def connection_ids(raw_client: redis.Redis) -> list[str]:
    """Return the client ids of the transport's connections."""
    return [client["id"] for client in raw_client.client_list() if client["name"] == USER]


async def test_new_credentials_trigger_reconnect(
    transport: Any, raw_client: redis.Redis, clock: list[float]
):
    transport, tokens = transport
    await transport.publish("group", b"1")
    [first] = connection_ids(raw_client)

    # The provider is polled once per interval, and unchanged credentials cause no reconnect.
    clock[0] += credential_rotation.REFRESH_INTERVAL_SECONDS
    for _ in range(3):
        await transport.publish("group", b"2")
    assert (connection_ids(raw_client), tokens.call_count) == ([first], 2)

    tokens.token = "second"
    await transport.publish("group", b"3")
    assert connection_ids(raw_client) == [first]
    clock[0] += credential_rotation.REFRESH_INTERVAL_SECONDS
    assert await transport.wait_for_wakeup(0.01) is True
    [second] = connection_ids(raw_client)
    assert second != first
    await transport.publish("group", b"4")
    assert connection_ids(raw_client) == [second]
    await transport.close()


async def test_transport_reconnects_once_per_refresh_interval_if_credentials_keep_changing(
    transport: Any, raw_client: redis.Redis, clock: list[float]
):
    transport, tokens = transport
    tokens.counter = itertools.count()
    seen = set()
    for _ in range(3):
        for _ in range(5):
            await transport.publish("group", b"1")
            seen.update(connection_ids(raw_client))
        clock[0] += credential_rotation.REFRESH_INTERVAL_SECONDS
    await transport.close()

    assert len(seen) == 3


async def test_provider_failure_only_affects_new_connections(
    transport: Any, raw_client: redis.Redis, clock: list[float]
):
    transport, tokens = transport
    await transport.publish("group", b"1")
    tokens.failure = ValueError("no identity")
    clock[0] += credential_rotation.REFRESH_INTERVAL_SECONDS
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


async def test_async_credential_provider_is_awaited():
    class SyncAndAsync(TokenProvider):
        async def get_credentials_async(self) -> tuple[str, str]:
            return USER, "awaited"

    class AsyncOnly(redis.CredentialProvider):
        get_credentials_async = SyncAndAsync.get_credentials_async

    assert await SharedCredentials(SyncAndAsync()).get_credentials_async() == (USER, "awaited")
    assert await ThreadedProvider(AsyncOnly()).get_credentials_async() == (USER, "awaited")
    assert await SharedCredentials(TokenProvider()).get_credentials_async() == (USER, "first")


# Keepalive ------------------------------------------------------------------------------------


async def test_tcp_keepalive_is_enabled_by_default(default_server: Server):
    port = default_server.port
    for options, idle_seconds in (
        ({"socket_keepalive": None, "socket_keepalive_options": None}, 30),
        ({"socket_keepalive": True, "socket_keepalive_options": {IDLE_OPTION: 77}}, 77),
        ({"socket_keepalive": False}, 0),
    ):
        client = clone_client(redis.Redis(port=port, **options))
        connection: Any = client.connection_pool.get_connection()
        async_client = clone_async_client(redis.asyncio.Redis(port=port, **options))
        async_connection: Any = await async_client.connection_pool.get_connection()
        sockets = connection._sock, async_connection._writer.get_extra_info("socket")
        with row(options):
            for sock in sockets:
                is_enabled = sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
                assert bool(is_enabled) == bool(idle_seconds)
                if idle_seconds:
                    idle = sock.getsockopt(socket.IPPROTO_TCP, IDLE_OPTION)
                    assert idle == idle_seconds
        client.connection_pool.disconnect()
        await async_client.connection_pool.disconnect()


def test_tcp_keepalive_uses_the_option_of_macos(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.delattr(socket, "TCP_KEEPIDLE", raising=False)
    monkeypatch.setattr(socket, "TCP_KEEPALIVE", 0x10, raising=False)

    client = clone_client(redis.Redis(socket_keepalive=None, socket_keepalive_options=None))

    assert client.connection_pool.connection_kwargs["socket_keepalive_options"][0x10] == 30
