"""Tests for closing connections, explicitly and at event loop shutdown.

Warnings are errors, so a leaked connection fails the test.
"""

from __future__ import annotations

import asyncio
import gc
from typing import Any

import pytest
import redis
from asgiref.sync import async_to_sync

import groupqueue
from groupqueue.transport.async_redis import AsyncRedisTransport
from support.servers import Server, wait_until

CLIENT_NAME = "closing"


@pytest.fixture
def named_url(default_server: Server, settings: Any) -> str:
    """Give the default queue's connections a client name, and return the connection URL."""
    url = f"{default_server.url}?client_name={CLIENT_NAME}"
    settings.GROUPQUEUE = {"default": {"CONNECTION": url}}
    return url


def has_connections(client: redis.Redis, count: int) -> bool:
    """Return whether exactly `count` named connections are open."""
    return sum(connected["name"] == CLIENT_NAME for connected in client.client_list()) == count


async def publish(count: int = 5) -> None:
    """Publish `count` messages concurrently, each on its own connection."""
    published = (groupqueue.apublish("topic", n, group=None) for n in range(count))
    await asyncio.gather(*published)


def test_connections_close_with_event_loop(default_client: redis.Redis, named_url: str):
    def run_in_steps() -> None:
        # Test runners and web servers reuse a loop like this.
        with asyncio.Runner() as runner:
            runner.run(publish())
            assert not has_connections(default_client, 0)
            runner.run(publish())

    async def exit_with_pending_task() -> None:
        asyncio.get_running_loop().create_task(publish())
        await publish(1)

    for run in (
        lambda: asyncio.run(publish()),
        async_to_sync(groupqueue.get_queue().asnapshot),
        run_in_steps,
        lambda: asyncio.run(exit_with_pending_task()),
    ):
        run()
        wait_until(lambda: has_connections(default_client, 0), "all connections to close")
    gc.collect()


async def test_user_created_transport_closes_with_event_loop(
    default_client: redis.Redis, named_url: str, queue_prefix: str
):
    def use_in_a_loop() -> None:
        transport = AsyncRedisTransport(redis.asyncio.Redis.from_url(named_url), queue_prefix)
        for _ in range(2):
            asyncio.run(transport.publish("group", b"1"))

    await asyncio.to_thread(use_in_a_loop)

    wait_until(lambda: has_connections(default_client, 0), "all connections to close")


async def test_connections_reopen_after_close(default_client: redis.Redis, named_url: str):
    for _ in range(2):
        await asyncio.to_thread(groupqueue.publish, "topic", 1, group="group")
        await publish(2)
        assert not has_connections(default_client, 0)

        groupqueue.close()
        wait_until(lambda: has_connections(default_client, 2), "the sync connection to close")
        await groupqueue.aclose()
        wait_until(lambda: has_connections(default_client, 0), "all connections to close")


async def test_settings_change_closes_old_connections(
    default_client: redis.Redis, named_url: str, settings: Any
):
    await publish(3)
    settings.GROUPQUEUE = {"default": {"CONNECTION": named_url, "ARRIVAL": "front"}}

    await publish(1)

    await asyncio.to_thread(
        wait_until, lambda: has_connections(default_client, 1), "one connection"
    )
    await groupqueue.aclose()
