"""Tests for failover with Sentinel."""

from __future__ import annotations

import asyncio
import contextlib
import os
import threading
import warnings
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import redis.asyncio.sentinel
import redis.sentinel

from groupqueue import AsyncRedisTransport, RedisTransport
from groupqueue.exceptions import ServerUnavailable
from groupqueue.transport import connections
from groupqueue.transport.driver import client_cloning, sentinel_monitor
from support.clusters import HOST, send_command
from support.proxy import Proxy
from support.sentinel import NAME, sentinel
from support.servers import (
    DEADLINE_SECONDS,
    Server,
    available_kinds,
    free_port,
    start_server,
    wait_until,
)
from tests.transport.driver.node_faults import call_async, on_retry
from tests.transport.shards import ONE_HOUR

Connect = Callable[..., Any]


class Side(NamedTuple):
    """A primary and the port of a Sentinel that reports it."""

    server: Server
    port: int


class Split(NamedTuple):
    """The two sides of a partition, after a failover."""

    old: Side
    new: Side


@pytest.fixture(autouse=True)
def _poll_before_every_call(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sentinel_monitor, "POLL_SECONDS", 0)
    monkeypatch.setattr(sentinel_monitor, "MAX_AGE_SECONDS", 0)
    monkeypatch.setattr(sentinel_monitor, "SHORT_WAIT_SECONDS", DEADLINE_SECONDS)
    monkeypatch.setattr(sentinel_monitor, "_monitors", {})
    monkeypatch.setattr(client_cloning, "CONNECT_TIMEOUT_SECONDS", DEADLINE_SECONDS)


@pytest.fixture(scope="module")
def split(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Split]:
    with contextlib.ExitStack() as stack:
        sides = []
        for epoch in (0, 5):
            directory = tmp_path_factory.mktemp("side")
            server = start_server(available_kinds()[0], directory / "server")
            stack.callback(server.kill)
            port = stack.enter_context(sentinel(server, directory / "sentinel", epoch=epoch))
            sides.append(Side(server, port))
        yield Split(*sides)


@pytest.fixture
def proxies(split: Split) -> Iterator[list[Proxy]]:
    """The addresses of three Sentinels, which all report the old primary at first."""
    with (
        Proxy(split.old.port) as first,
        Proxy(split.old.port) as second,
        Proxy(split.old.port) as third,
    ):
        yield [first, second, third]


@pytest.fixture(params=["sync", "async"])
async def connect(
    request: pytest.FixtureRequest, settings: Any, proxies: list[Proxy]
) -> AsyncIterator[Connect]:
    """Configure the default queue to use the three Sentinels, and return its transport."""

    def configure(connection: object = None) -> Any:
        connection = connection or (lambda: redis.Sentinel(addresses(proxies)).master_for(NAME))
        settings.GROUPQUEUE = {"default": {"CONNECTION": connection, "FAILOVER_TIMEOUT": 0}}
        is_sync = request.param == "sync"
        return connections.get_transport() if is_sync else connections.get_async_transport()

    yield configure
    await connections.aclose()


def addresses(proxies: list[Proxy]) -> list[tuple[str, int]]:
    return [(HOST, proxy.port) for proxy in proxies]


def report(side: Side | None, *proxies: Proxy) -> None:
    """Make some Sentinels report a side's primary, or refuse connections if it is None."""
    wait_until(
        lambda: not any(thread.name == "groupqueue-sentinel" for thread in threading.enumerate()),
        "the queries to finish",
    )
    for proxy in proxies:
        proxy.redirect_to(side.port if side else free_port())
        proxy.disconnect()


async def find_receiver(transport: Any, split: Split) -> Side:
    """Publish a message, and return the side that has stored it."""
    message_id = await call_async(transport.publish, "group", b"1")
    key = f"{transport.prefix}:q:group"
    [side] = [
        side
        for side in split
        if message_id.encode() in (send_command(side.server, "LINDEX", key, -1) or b"")
    ]
    return side


@pytest.mark.failure_mode(row=45)
async def test_new_and_open_connections_follow_the_highest_epoch(
    split: Split, proxies: list[Proxy], connect: Connect
):
    transport = connect()
    assert await find_receiver(transport, split) is split.old

    report(split.new, *proxies[1:])

    assert await find_receiver(transport, split) is split.new
    sentinel_monitor._monitors.clear()
    assert await find_receiver(connect(), split) is split.new


async def test_silent_sentinel_is_not_waited_for(
    split: Split, proxies: list[Proxy], connect: Connect, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(client_cloning, "SOCKET_TIMEOUT_SECONDS", ONE_HOUR)
    monkeypatch.setattr(client_cloning, "CONNECT_TIMEOUT_SECONDS", ONE_HOUR)
    report(split.new, *proxies[1:])

    with proxies[0].silenced():
        assert await find_receiver(connect(), split) is split.new


@pytest.mark.usefixtures("instant_retries")
async def test_discovery_gives_up_if_all_sentinels_are_silent(
    proxies: list[Proxy], connect: Connect, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(client_cloning, "SOCKET_TIMEOUT_SECONDS", ONE_HOUR)
    monkeypatch.setattr(client_cloning, "CONNECT_TIMEOUT_SECONDS", 0.05)

    with (
        proxies[0].silenced(),
        proxies[1].silenced(),
        proxies[2].silenced(),
        pytest.raises(ServerUnavailable, match=rf"{proxies[2].port}: .*nothing was stored"),
    ):
        await call_async(connect().publish, "group", b"1")


async def test_stale_sentinel_is_ignored_after_the_others_become_unreachable(
    split: Split, proxies: list[Proxy], connect: Connect, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(sentinel_monitor, "EPOCH_MEMORY_SECONDS", 0)
    report(split.new, *proxies[1:])
    transport = connect()
    assert await find_receiver(transport, split) is split.new

    report(None, *proxies[1:])

    assert await find_receiver(transport, split) is split.new
    assert await find_receiver(connect(), split) is split.new


@pytest.mark.parametrize("rebuilt", [1, 2, 3])
async def test_rebuilt_sentinels_are_followed_despite_their_lower_epoch(
    split: Split,
    proxies: list[Proxy],
    connect: Connect,
    monkeypatch: pytest.MonkeyPatch,
    rebuilt: int,
):
    monkeypatch.setattr(sentinel_monitor, "EPOCH_MEMORY_SECONDS", ONE_HOUR)
    report(split.new, *proxies)
    transport = connect()
    assert await find_receiver(transport, split) is split.new
    report(split.old, *proxies[:rebuilt])
    report(None, *proxies[rebuilt:])

    if rebuilt < len(proxies):  # The others may only be unreachable for a moment.
        assert await find_receiver(transport, split) is split.new
        monkeypatch.setattr(sentinel_monitor, "EPOCH_MEMORY_SECONDS", 0)
    async with asyncio.timeout(DEADLINE_SECONDS):
        while await find_receiver(transport, split) is not split.old:
            pass


async def test_calls_between_polls_do_not_query_the_sentinels(
    split: Split, proxies: list[Proxy], connect: Connect, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(sentinel_monitor, "POLL_SECONDS", ONE_HOUR)
    transport = connect()
    await find_receiver(transport, split)
    report(split.old)
    for proxy in proxies:
        proxy.commands.clear()

    await find_receiver(transport, split)

    report(split.old)
    assert not any(proxy.commands for proxy in proxies)


async def test_django_redis_alias_follows_the_highest_epoch(
    split: Split, proxies: list[Proxy], connect: Connect, settings: Any
):
    settings.CACHES = {
        "default": {
            "BACKEND": "django_redis.cache.RedisCache",
            "LOCATION": f"redis://{NAME}/0",
            "OPTIONS": {
                "CLIENT_CLASS": "django_redis.client.SentinelClient",
                "CONNECTION_FACTORY": "django_redis.pool.SentinelConnectionFactory",
                "CONNECTION_POOL_CLASS": "redis.sentinel.SentinelConnectionPool",
                "SENTINELS": addresses(proxies),
            },
        }
    }
    report(split.new, *proxies[1:])

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("django_redis.pool.ConnectionFactory._pools", {})
        assert await find_receiver(connect("default"), split) is split.new


async def test_address_mapping_of_a_sentinel_subclass_is_applied(
    split: Split, proxies: list[Proxy], queue_prefix: str
):
    class Mapped(redis.Sentinel):
        def discover_master(self, service_name: str) -> tuple[str, int]:
            assert super().discover_master(service_name) == (HOST, split.old.server.port)
            return HOST, split.new.server.port

    client = Mapped(addresses(proxies)).master_for(NAME)

    with contextlib.closing(RedisTransport(client, queue_prefix)) as transport:
        assert await find_receiver(transport, split) is split.new


# redis-py inspects `redis_connect_func` with a function that Python 3.14 deprecates.
@pytest.mark.filterwarnings("ignore:'asyncio.iscoroutinefunction':DeprecationWarning:redis")
async def test_sentinels_with_async_only_options_are_queried(
    split: Split, proxies: list[Proxy], queue_prefix: str
):
    async def on_connect(connection: Any) -> None:
        await connection.on_connect()

    manager = redis.asyncio.Sentinel(addresses(proxies))
    for client in manager.sentinels:
        client.connection_pool.connection_kwargs["redis_connect_func"] = on_connect
    report(split.new, *proxies[1:])
    transport = AsyncRedisTransport(manager.master_for(NAME), queue_prefix)

    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(transport.close)
        assert await find_receiver(transport, split) is split.new


def test_forked_process_remembers_the_epoch_and_queries_the_sentinels_itself(
    split: Split, proxies: list[Proxy], queue_prefix: str
):
    report(split.new, *proxies[1:])
    transport = RedisTransport(redis.Sentinel(addresses(proxies)).master_for(NAME), queue_prefix)
    transport.publish("group", b"parent")
    report(None, *proxies[1:])
    [monitor] = sentinel_monitor._monitors.values()

    with contextlib.closing(transport), monitor._lock, warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)
        if (pid := os.fork()) == 0:
            try:
                transport.publish("group", b"child")
            finally:
                os._exit(0)
    os.waitpid(pid, 0)

    assert send_command(split.new.server, "LLEN", f"{queue_prefix}:q:group") == 2


async def test_publishers_follow_sentinel_failover(
    default_server: Server,
    own_server: Server,
    tmp_path: Path,
    queue_prefix: str,
    monkeypatch: pytest.MonkeyPatch,
):
    monkeypatch.setattr("groupqueue.transport.base.RETRY_DELAYS_SECONDS", ())
    key, waiting = f"{queue_prefix}:q:group", threading.Semaphore(0)

    def publish() -> asyncio.Future[list[str]]:
        return asyncio.gather(
            *(call_async(transport.publish, "group", b"1") for transport in transports)
        )

    with (
        sentinel(default_server, tmp_path / "sentinel") as port,
        redis.Redis(HOST, port) as raw_client,
    ):
        client = redis.sentinel.Sentinel([(HOST, port)]).master_for(NAME)
        async_client = redis.asyncio.sentinel.Sentinel([(HOST, port)]).master_for(NAME)
        transports = (
            RedisTransport(client, queue_prefix),
            AsyncRedisTransport(async_client, queue_prefix),
        )
        fail_fast = RedisTransport(client, queue_prefix, failover_timeout=0.01)
        await publish()

        raw_client.sentinel_remove(NAME)
        await publish()  # Existing connections still work.
        with pytest.raises(ServerUnavailable, match="nothing was stored"):
            fail_fast.publish("group", b"1")

        raw_client.sentinel_monitor(NAME, HOST, own_server.port, 1)
        await publish()

        send_command(own_server, "REPLICAOF", HOST, free_port())
        for transport in transports:
            on_retry(transport, waiting.release)
        sent = publish()
        for _ in transports:
            await asyncio.to_thread(waiting.acquire)
        send_command(own_server, "REPLICAOF", "NO", "ONE")
        await sent

        for transport in (*transports, fail_fast):
            await call_async(transport.close)
    assert [send_command(server, "LLEN", key) for server in (default_server, own_server)] == [4, 4]


def test_leader_of_an_unfinished_failover_is_outvoted() -> None:
    clients = [redis.Redis(port=port) for port in (1, 2, 3)]
    monitor = sentinel_monitor.SentinelMonitor("name", clients, lambda client: client)
    reports = [(("old", 1), "master,failover_in_progress"), (("new", 1), "master")]

    for source, (address, flags) in zip(monitor._sentinels, reports, strict=False):
        monitor._update_primary(source, sentinel_monitor._Report(2, address, {"flags": flags}, 0))

    assert monitor.primary == ("new", 1)
