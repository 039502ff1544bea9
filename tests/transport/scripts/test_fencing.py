"""Do fencing tokens only grow, whatever becomes of the groups, the key and the clock?"""

from __future__ import annotations

import pytest

from groupqueue.exceptions import StaleLease
from tests.transport.shards import Shard

HOUR_US = 3600 * 1_000_000


async def token_of_next_lease(shard: Shard) -> int:
    """Publish to a group, claim it, drain it."""
    await shard.publish("group")
    lease = await shard.claim()
    await shard.transport.ack(lease)
    return lease.token


async def test_a_token_is_exact_and_of_the_servers_time(shard: Shard):
    before = int(shard.now_ms()) * 1000
    token = await token_of_next_lease(shard)

    assert before <= token <= shard.now_ms() * 1000 + 1
    assert shard.redis.get(shard.named("fence")) == str(token).encode()


async def test_tokens_grow_across_drained_groups_within_a_turn_and_across_turns(shard: Shard):
    tokens = [await token_of_next_lease(shard) for _ in range(10)]
    await shard.publish_many([(f"group-{number}", b"1", number % 5) for number in range(300)])
    for _ in range(3):
        tokens += [lease.token for lease in (await shard.turn(want=100)).leases]

    assert len(tokens) == 310
    assert tokens == sorted(set(tokens))


async def test_tokens_grow_when_the_last_one_is_lost_or_the_clock_goes_back(shard: Shard):
    before = await token_of_next_lease(shard)
    shard.redis.flushdb()
    assert await token_of_next_lease(shard) > before

    # As left by a server whose clock was an hour ahead.
    ahead = int(shard.now_ms()) * 1000 + HOUR_US
    shard.redis.set(shard.named("fence"), ahead)
    assert [await token_of_next_lease(shard) for _ in range(3)] == [ahead + 1, ahead + 2, ahead + 3]


async def test_tokens_grow_whatever_was_written_by_hand_as_the_last_one(shard: Shard):
    for noted in ("9007199254740992", "9" * 20, "9" * 400, "inf", "nan"):
        with shard.row(noted):
            await shard.publish("group", b"1", b"2")
            shard.redis.set(shard.named("fence"), noted)

            first = await shard.claim()
            shard.expire_lease("group")
            second = await shard.claim()

            assert first.token < second.token < 2**53
            with pytest.raises(StaleLease):
                await shard.transport.ack(first)
            assert await shard.transport.ack(second) == 1
