"""Tests for failover with Sentinel."""

from __future__ import annotations

import asyncio
import threading
from pathlib import Path

import pytest
import redis.asyncio.sentinel
import redis.sentinel

from groupqueue import AsyncRedisTransport, RedisTransport
from groupqueue.exceptions import ServerUnavailable
from tests.clusters import HOST, send_command
from tests.sentinel import NAME, sentinel
from tests.servers import Server, free_port
from tests.transport.driver.test_cluster_routing import call_async, on_retry


async def test_publishers_follow_sentinel_failover(
    default_server: Server,
    own_server: Server,
    tmp_path: Path,
    queue_prefix: str,
    monkeypatch: pytest.MonkeyPatch,
):
    monkeypatch.setattr("groupqueue.transport.driver.single_node_client.SENTINEL_POLL_SECONDS", 0)
    monkeypatch.setattr(
        "groupqueue.transport.driver.single_node_client.SENTINEL_BACKOFF_SECONDS", 0
    )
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
        fail_fast = RedisTransport(client, queue_prefix, failover_patience=0.01)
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
