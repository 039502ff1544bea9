"""Tests that a cancelled call leaves no stale reply for the next caller."""

from __future__ import annotations

import asyncio
import contextlib

import pytest
import redis
import redis.asyncio

from groupqueue.core.messages import Lease
from groupqueue.transport.async_redis import AsyncRedisTransport
from support.servers import Server

ROUNDS = 90


def unknown_leases(count: int) -> list[Lease]:
    """Return dummy leases. Renewing them produces a reply with one entry per lease."""
    return [Lease(f"nobody-{n}", n, "0" * 32, b"", 0, 1, 0, 0, 0) for n in range(count)]


@pytest.mark.failure_mode(row=20)
async def test_cancelled_call_leaves_no_stale_reply(
    server: Server, redis_client: redis.Redis, queue_prefix: str
):
    transport = AsyncRedisTransport(redis.asyncio.Redis.from_url(server.url), queue_prefix)
    number = cancelled = 0
    # How many calls finish before they are cancelled depends on the machine.
    while number < ROUNDS or cancelled <= ROUNDS / 10:
        call = asyncio.create_task(transport.publish(f"group-{number}", b"x" * 200_000))
        for _ in range(number % 15):
            await asyncio.sleep(0)
        call.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await call
        cancelled += call.cancelled()

        leases = unknown_leases(1 + number % 7)
        assert await transport.renew(leases, 30) == leases
        number += 1
    await transport.close()


@pytest.mark.failure_mode(row=20)
async def test_cancelled_wait_leaves_no_stale_reply(
    server: Server, redis_client: redis.Redis, queue_prefix: str
):
    transport = AsyncRedisTransport(redis.asyncio.Redis.from_url(server.url), queue_prefix)
    for number in range(20):
        waiting = asyncio.create_task(transport.wait_for_wakeup(2))
        for _ in range(number % 10):
            await asyncio.sleep(0)
        waiting.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await waiting

        await transport.publish("group", b"1")
        lease = await transport.claim("worker", 3600)
        assert lease.group == "group"
        assert await transport.ack(lease) == 0
    await transport.close()


async def test_cancellation_does_not_affect_concurrent_calls(
    server: Server, redis_client: redis.Redis, queue_prefix: str
):
    transport = AsyncRedisTransport(redis.asyncio.Redis.from_url(server.url), queue_prefix)

    async def renew_repeatedly(count: int) -> None:
        leases = unknown_leases(count)
        for _ in range(10):
            assert await transport.renew(leases, 30) == leases

    async def publish_with_timeouts(number: int) -> None:
        for step in range(10):
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(0.0005 * (step % 5)):
                    await transport.publish(f"group-{number}", b"1")

    await asyncio.gather(
        *(renew_repeatedly(n) for n in range(1, 9)), *(publish_with_timeouts(n) for n in range(8))
    )
    await transport.close()


async def test_message_published_after_a_cancelled_call_is_stored(
    server: Server, redis_client: redis.Redis, queue_prefix: str
):
    transport = AsyncRedisTransport(redis.asyncio.Redis.from_url(server.url), queue_prefix)
    for number in range(36):
        call = asyncio.create_task(transport.publish("cancelled", b"1"))
        for _ in range(number % 12):
            await asyncio.sleep(0)
        call.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await call
        await transport.publish("kept", b"1")
    await transport.close()

    assert redis_client.llen(f"{queue_prefix}:q:kept") == 36
