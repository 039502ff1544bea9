"""Tests for transports created from differently configured clients."""

from __future__ import annotations

import asyncio
import threading
from typing import Any, ClassVar

import pytest
import redis
import redis.asyncio
import redis.sentinel

from groupqueue.exceptions import InvalidArgument, ServerUnavailable
from groupqueue.transport.async_redis import AsyncRedisTransport
from groupqueue.transport.driver import client_cloning
from groupqueue.transport.driver.client_cloning import clone_client
from groupqueue.transport.driver.sync_async_conversion import to_async_client
from groupqueue.transport.redis import RedisTransport
from support.servers import Server
from tests.transport.conftest import MODES
from tests.transport.shards import ThreadedTransport, open_transport, row

CLIENT_OPTIONS: dict[str, dict[str, Any]] = {
    "decoded responses": {"decode_responses": True},
    "latin-1": {"encoding": "latin-1", "decode_responses": True},
    "RESP3": {"protocol": 3},
    "RESP2": {"protocol": 2},
    "short timeouts": {"socket_timeout": 0.01, "socket_connect_timeout": 5},
    "client name": {"client_name": "web"},
    "health checks": {"health_check_interval": 1},
}


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.failure_mode(row=21)
async def test_unusual_client_options_are_supported(
    server: Server, redis_client: redis.Redis, queue_prefix: str, mode: str
):
    for name, options in CLIENT_OPTIONS.items():
        transport: Any = (
            AsyncRedisTransport(redis.asyncio.Redis.from_url(server.url, **options), queue_prefix)
            if mode == "async"
            else ThreadedTransport(
                RedisTransport(redis.Redis.from_url(server.url, **options), queue_prefix)
            )
        )
        with row(name):
            await transport.publish("grüppe", b"\xff\0payload", 2)
            lease = await transport.claim("wörker", 3600)
            assert (lease.group, lease.payload, lease.priority) == ("grüppe", b"\xff\0payload", 2)
            assert await transport.renew([lease], 3600) == []
            assert await transport.ack(lease) == 0
            # The publish left a wake-up signal. The second wait exceeds the shortest timeout above.
            assert await transport.wait_for_wakeup(2) is True
            assert await transport.wait_for_wakeup(0.02) is False
        await transport.close()


@pytest.mark.parametrize("mode", MODES)
async def test_non_utf8_group_name_round_trips(
    server: Server, redis_client: redis.Redis, queue_prefix: str, mode: str
):
    # Only other programs can create such a group, but it must not block a worker.
    redis_client.rpush(f"{queue_prefix}:q:\udcff".encode(errors="surrogateescape"), b"\xfe" * 60)
    redis_client.zadd(f"{queue_prefix}:ready:0", {b"\xff": 1})
    async with open_transport(mode, server.url, queue_prefix) as transport:
        lease = await transport.claim("worker", 3600)
        assert lease.payload == b"\xfe" * 60
        assert await transport.renew([lease], 3600) == []
        assert await transport.ack(lease) == 0


def test_original_client_is_not_modified(server: Server, redis_client: redis.Redis):
    original = redis.Redis.from_url(server.url, decode_responses=True)
    transport = RedisTransport(original, "gq:{q:0}")
    transport.publish("group", b"1")

    assert transport.client.connection_pool is not original.connection_pool
    assert original.lrange("gq:{q:0}:q:group", 0, -1)[0].endswith("1")
    transport.close()
    assert original.ping()
    original.close()


# Clients that never connect ------------------------------------------------------------------


class CustomConnection(redis.Connection):
    """A user-defined connection class."""


class CustomPool:
    """A user-defined connection pool."""

    connection_kwargs: ClassVar[dict[str, object]] = {}
    connection_class = redis.Connection


async def test_unsupported_client_is_rejected():
    custom_connections = redis.ConnectionPool(connection_class=CustomConnection)
    with_custom_pool = redis.Redis()
    with_custom_pool.connection_pool = CustomPool()
    for build, client, pattern in (
        (lambda client: RedisTransport(client, "q"), redis.asyncio.Redis(), r"redis\.Redis"),
        (lambda client: AsyncRedisTransport(client, "q"), redis.Redis(), "asyncio"),
        (lambda client: RedisTransport(client, "q"), "redis://localhost", "got str"),
        (to_async_client, redis.Redis(connection_pool=custom_connections), "AsyncRedisTransport"),
        (clone_client, with_custom_pool, "CustomPool"),
    ):
        with row(pattern), pytest.raises(InvalidArgument, match=pattern):
            build(client)


def test_cloned_sentinel_client_uses_the_same_sentinels_and_service_name():
    sentinel = redis.sentinel.Sentinel([("127.0.0.1", 1)])
    clone = clone_client(sentinel.master_for("primary", db=3))

    pool = clone.connection_pool
    assert isinstance(pool, redis.sentinel.SentinelConnectionPool)
    assert (pool.service_name, pool.is_master) == ("primary", True)
    assert pool.connection_kwargs["db"] == 3
    (sentinel_client,) = pool.sentinel_manager.sentinels
    assert sentinel_client.connection_pool.connection_kwargs["port"] == 1
    assert sentinel_client is not sentinel.sentinels[0]


async def test_async_conversion_preserves_connection_options():
    for client in (
        redis.Redis(host="here", port=7, db=3, username="u", password="p"),
        redis.Redis(unix_socket_path="/tmp/x.sock", db=2),
        redis.Redis.from_url("rediss://here:7/1", ssl_cert_reqs="none"),
    ):
        async_client = to_async_client(client)

        converted, original = (
            async_client.connection_pool.connection_kwargs,
            client.connection_pool.connection_kwargs,
        )
        for name in ("host", "port", "db", "username", "password", "path", "ssl_cert_reqs"):
            assert converted.get(name) == original.get(name)
        assert isinstance(async_client, redis.asyncio.Redis)
        connection = async_client.connection_pool.make_connection()
        assert type(connection).__name__ == client.connection_pool.connection_class.__name__


def test_socket_timeout_of_cloned_client_is_kept_within_limits():
    for configured in (None, 0.1, 600):
        for fail_fast in (True, False):
            clone = clone_client(redis.Redis(socket_timeout=configured), fail_fast=fail_fast)
            timeout = clone.connection_pool.connection_kwargs["socket_timeout"]
            assert timeout < 1 if fail_fast else timeout > client_cloning.MAX_WAIT_SECONDS


# Many callers at once ------------------------------------------------------------------------


async def test_async_calls_can_exceed_connection_limit(
    server: Server, redis_client: redis.Redis, queue_prefix: str
):
    async with open_transport("async", server.url, queue_prefix) as transport:
        await asyncio.gather(*(transport.publish(f"g{n}", b"1") for n in range(300)))
        assert len(transport.client.connection_pool._available_connections) <= 100

    assert redis_client.zcard(f"{queue_prefix}:ready:0") == 300


async def test_waiting_for_a_free_connection_has_no_deadline(
    server: Server, redis_client: redis.Redis, queue_prefix: str
):
    client = redis.asyncio.Redis.from_url(server.url, max_connections=2)
    transport = AsyncRedisTransport(client, queue_prefix)
    # The last calls wait longer for a connection than the socket timeout.
    timeout = transport.client.connection_pool.connection_kwargs["socket_timeout"] = 0.5

    results = await asyncio.gather(*(transport.wait_for_wakeup(0.1) for _ in range(14)))
    await transport.close()

    assert results == [False] * 14
    assert timeout < 14 / 2 * 0.1
    assert len(transport.client.connection_pool._available_connections) == 2


async def test_cancelled_call_does_not_leak_connection(
    server: Server, redis_client: redis.Redis, queue_prefix: str
):
    client = redis.asyncio.Redis.from_url(server.url, max_connections=1)
    transport = AsyncRedisTransport(client, queue_prefix)
    for number in range(40):
        calls = [asyncio.create_task(transport.claim("worker", 30)) for _ in range(4)]
        for _ in range(number):
            await asyncio.sleep(0)
        for call in calls[number % 4 :]:
            call.cancel()
        await asyncio.gather(*calls, return_exceptions=True)

    await transport.publish("group", b"1")
    await transport.close()

    assert redis_client.llen(f"{queue_prefix}:q:group") == 1


def test_threads_can_exceed_default_pool_size(
    server: Server, redis_client: redis.Redis, queue_prefix: str
):
    transport = RedisTransport(redis.Redis.from_url(server.url), queue_prefix)
    all_started = threading.Barrier(120)
    results: list[object] = []

    def wait() -> None:
        all_started.wait()
        try:
            results.append(transport.wait_for_wakeup(0.3))
        except ServerUnavailable as error:
            results.append(error)

    threads = [threading.Thread(target=wait) for _ in range(120)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    transport.close()

    assert results == [False] * 120
