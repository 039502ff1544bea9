"""Does a transport serve every client that users hand in, on its own terms?"""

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
from groupqueue.transport.driver import clients
from groupqueue.transport.driver.client_conversion import to_async_client
from groupqueue.transport.driver.clients import clone_client
from groupqueue.transport.redis import RedisTransport
from tests.servers import Server
from tests.transport.conftest import MODES
from tests.transport.shards import InThreads, open_transport, row

UNUSUAL: dict[str, dict[str, Any]] = {
    "answers as text": {"decode_responses": True},
    "another encoding": {"encoding": "latin-1", "decode_responses": True},
    "RESP3": {"protocol": 3},
    "RESP2": {"protocol": 2},
    "short timeouts": {"socket_timeout": 0.01, "socket_connect_timeout": 5},
    "a name": {"client_name": "web"},
    "health checks": {"health_check_interval": 1},
}


@pytest.mark.parametrize("mode", MODES)
async def test_failure_21_a_client_with_unusual_options_is_served_correctly(
    server: Server, redis_client: redis.Redis, queue_prefix: str, mode: str
):
    for name, options in UNUSUAL.items():
        transport: Any = (
            AsyncRedisTransport(redis.asyncio.Redis.from_url(server.url, **options), queue_prefix)
            if mode == "async"
            else InThreads(
                RedisTransport(redis.Redis.from_url(server.url, **options), queue_prefix)
            )
        )
        with row(name):
            await transport.publish("grüppe", b"\xff\0payload", 2)
            lease = await transport.claim("wörker", 3600)
            assert (lease.group, lease.payload, lease.priority) == ("grüppe", b"\xff\0payload", 2)
            assert await transport.renew([lease], 3600) == []
            assert await transport.ack(lease) == 0
            # The publish left a hint; the second wait outlasts the shortest timeout above.
            assert await transport.wait_for_hint(2) is True
            assert await transport.wait_for_hint(0.02) is False
        await transport.close()


@pytest.mark.parametrize("mode", MODES)
async def test_groups_that_are_no_utf8_come_and_go_unharmed(
    server: Server, redis_client: redis.Redis, queue_prefix: str, mode: str
):
    # Only other programs can write such a group; a worker must still get past it.
    redis_client.rpush(f"{queue_prefix}:q:\udcff".encode(errors="surrogateescape"), b"\xfe" * 60)
    redis_client.zadd(f"{queue_prefix}:ready:0", {b"\xff": 1})
    async with open_transport(mode, server.url, queue_prefix) as transport:
        lease = await transport.claim("worker", 3600)
        assert lease.payload == b"\xfe" * 60
        assert await transport.renew([lease], 3600) == []
        assert await transport.ack(lease) == 0


def test_the_client_handed_in_is_left_as_it_was(server: Server, redis_client: redis.Redis):
    handed_in = redis.Redis.from_url(server.url, decode_responses=True)
    transport = RedisTransport(handed_in, "gq:{q:0}")
    transport.publish("group", b"1")

    assert transport.client.connection_pool is not handed_in.connection_pool
    assert handed_in.lrange("gq:{q:0}:q:group", 0, -1)[0].endswith("1")
    transport.close()
    assert handed_in.ping()
    handed_in.close()


# Clients that never connect ------------------------------------------------------------------


class OwnConnection(redis.Connection):
    """A connection of the user's own making."""


class OwnPool:
    """A pool of the user's own making."""

    connection_kwargs: ClassVar[dict[str, object]] = {}
    connection_class = redis.Connection


async def test_a_client_that_cannot_be_served_is_refused_by_name():
    own_connections = redis.ConnectionPool(connection_class=OwnConnection)
    with_own_pool = redis.Redis()
    with_own_pool.connection_pool = OwnPool()
    for serve, client, named in (
        (lambda client: RedisTransport(client, "q"), redis.asyncio.Redis(), r"redis\.Redis"),
        (lambda client: AsyncRedisTransport(client, "q"), redis.Redis(), "asyncio"),
        (lambda client: RedisTransport(client, "q"), "redis://localhost", "not str"),
        (to_async_client, redis.Redis(connection_pool=own_connections), "AsyncRedisTransport"),
        (clone_client, with_own_pool, "OwnPool"),
    ):
        with row(named), pytest.raises(InvalidArgument, match=named):
            serve(client)


def test_a_sentinels_client_leads_to_a_pool_that_asks_the_sentinel():
    sentinel = redis.sentinel.Sentinel([("127.0.0.1", 1)])
    ours = clone_client(sentinel.master_for("primary", db=3))

    pool = ours.connection_pool
    assert isinstance(pool, redis.sentinel.SentinelConnectionPool)
    assert (pool.service_name, pool.is_master) == ("primary", True)
    assert pool.connection_kwargs["db"] == 3
    (asked,) = pool.sentinel_manager.sentinels
    assert asked.connection_pool.connection_kwargs["port"] == 1
    assert asked is not sentinel.sentinels[0]


async def test_an_async_client_leads_to_the_same_server():
    for client in (
        redis.Redis(host="here", port=7, db=3, username="u", password="p"),
        redis.Redis(unix_socket_path="/tmp/x.sock", db=2),
        redis.Redis.from_url("rediss://here:7/1", ssl_cert_reqs="none"),
    ):
        twin = to_async_client(client)

        mine, theirs = (
            twin.connection_pool.connection_kwargs,
            client.connection_pool.connection_kwargs,
        )
        for name in ("host", "port", "db", "username", "password", "path", "ssl_cert_reqs"):
            assert mine.get(name) == theirs.get(name)
        assert isinstance(twin, redis.asyncio.Redis)
        connection = twin.connection_pool.make_connection()
        assert type(connection).__name__ == client.connection_pool.connection_class.__name__


def test_a_timeout_is_never_shorter_than_a_wait_or_longer_than_patience():
    for given in (None, 0.1, 600):
        for patient in (True, False):
            ours = clone_client(redis.Redis(socket_timeout=given), patient=patient)
            timeout = ours.connection_pool.connection_kwargs["socket_timeout"]
            assert timeout > clients.MAX_WAIT_SECONDS if patient else timeout < 1


# Many callers at once ------------------------------------------------------------------------


async def test_more_async_calls_than_connections_are_all_answered(
    server: Server, redis_client: redis.Redis, queue_prefix: str
):
    async with open_transport("async", server.url, queue_prefix) as transport:
        await asyncio.gather(*(transport.publish(f"g{n}", b"1") for n in range(300)))
        assert len(transport.client.connection_pool._available_connections) <= 100

    assert redis_client.zcard(f"{queue_prefix}:ready:0") == 300


async def test_waiting_for_a_free_connection_has_no_deadline(
    server: Server, redis_client: redis.Redis, queue_prefix: str
):
    few = redis.asyncio.Redis.from_url(server.url, max_connections=2)
    transport = AsyncRedisTransport(few, queue_prefix)
    # The last in line wait for longer than a server may take to answer.
    timeout = transport.client.connection_pool.connection_kwargs["socket_timeout"] = 0.5

    answers = await asyncio.gather(*(transport.wait_for_hint(0.1) for _ in range(14)))
    await transport.close()

    assert answers == [False] * 14
    assert timeout < 14 / 2 * 0.1
    assert len(transport.client.connection_pool._available_connections) == 2


async def test_a_call_that_was_cancelled_while_it_waited_takes_no_connection_along(
    server: Server, redis_client: redis.Redis, queue_prefix: str
):
    one = redis.asyncio.Redis.from_url(server.url, max_connections=1)
    transport = AsyncRedisTransport(one, queue_prefix)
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


def test_more_threads_than_a_pool_has_by_default_can_wait_at_once(
    server: Server, redis_client: redis.Redis, queue_prefix: str
):
    transport = RedisTransport(redis.Redis.from_url(server.url), queue_prefix)
    all_started = threading.Barrier(120)
    woken: list[object] = []

    def wait() -> None:
        all_started.wait()
        try:
            woken.append(transport.wait_for_hint(0.3))
        except ServerUnavailable as error:
            woken.append(error)

    threads = [threading.Thread(target=wait) for _ in range(120)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    transport.close()

    assert woken == [False] * 120
