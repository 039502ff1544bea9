"""Tests that fencing tokens always increase."""

from __future__ import annotations

import pytest

from groupqueue.exceptions import StaleLease
from tests.transport.shards import Shard

HOUR_US = 3600 * 1_000_000


async def get_next_token(shard: Shard) -> int:
    """Publish, claim and acknowledge a message, and return the lease's token."""
    await shard.publish("group")
    lease = await shard.claim()
    await shard.transport.ack(lease)
    return lease.token


async def test_token_is_server_time_in_microseconds(shard: Shard):
    before = int(shard.now_ms()) * 1000
    token = await get_next_token(shard)

    assert before <= token <= shard.now_ms() * 1000 + 1
    assert shard.redis.get(shard.named("fence")) == str(token).encode()


async def test_tokens_increase_across_groups_and_fetches(shard: Shard):
    tokens = [await get_next_token(shard) for _ in range(10)]
    await shard.publish_many([(f"group-{number}", b"1", number % 5) for number in range(300)])
    for _ in range(3):
        tokens += [lease.token for lease in (await shard.turn(want=100)).leases]

    assert len(tokens) == 310
    assert tokens == sorted(set(tokens))


async def test_tokens_increase_after_data_loss_or_clock_jump(shard: Shard):
    before = await get_next_token(shard)
    shard.redis.flushdb()
    assert await get_next_token(shard) > before

    # Simulate a token issued by a server whose clock was an hour ahead.
    ahead = int(shard.now_ms()) * 1000 + HOUR_US
    shard.redis.set(shard.named("fence"), ahead)
    assert [await get_next_token(shard) for _ in range(3)] == [ahead + 1, ahead + 2, ahead + 3]


async def test_tokens_increase_despite_corrupt_fence_key(shard: Shard):
    for stored in ("9007199254740992", "9" * 20, "9" * 400, "inf", "nan"):
        with shard.row(stored):
            await shard.publish("group", b"1", b"2")
            shard.redis.set(shard.named("fence"), stored)

            first = await shard.claim()
            shard.expire_lease("group")
            second = await shard.claim()

            assert first.token < second.token < 2**53
            with pytest.raises(StaleLease):
                await shard.transport.ack(first)
            assert await shard.transport.ack(second) == 1
