"""Tests for priority tiers and fairness between them."""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest

from groupqueue.core.calls import Settlement
from groupqueue.core.calls.worker import Preference
from tests.transport.shards import Shard, envelope

FETCH_SIZE = 20


async def test_first_message_sets_tier_until_group_drains(shard: Shard):
    for priority, tier in ((9, 4), (5, 4), (4, 4), (0, 0), (-3, 0), (10**30, 4)):
        with shard.row(priority):
            await shard.publish("group", priority=priority)
            assert shard.place("group")[0] == tier
            await shard.transport.publish_envelopes(
                [envelope("group", tier=3), envelope("new", tier=2), envelope("new", tier=4)]
            )
            assert shard.place("new")[0] == 2
            lease = await shard.claim()
            await shard.publish("group", priority=1)
            await shard.transport.ack(lease)
            assert (lease.priority, shard.place("group")[0]) == (tier, tier)

            await shard.claim_all()
            for group in ("group", "new"):
                shard.expire_lease(group)
            while next_lease := await shard.claim():
                await shard.transport.ack(next_lease)
            assert not shard.redis.exists(shard.named("prio"))
            await shard.publish("group", priority=1)
            assert shard.place("group")[0] == 1


@pytest.mark.failure_mode(row=13)
async def test_concurrent_publishes_use_one_tier(shard: Shard):
    groups = [f"group-{number}" for number in range(5)]

    await asyncio.gather(
        *(shard.publish(g, priority=number % 5) for number in range(10) for g in groups)
    )

    for group in groups:
        tier, _ = shard.place(group)
        assert shard.redis.hget(shard.named("prio"), group) == str(tier).encode()
        assert shard.depth(group) == 10


async def test_missing_tier_record_is_recovered_from_ready_set(shard: Shard):
    await shard.publish("group", priority=4)
    shard.redis.hdel(shard.named("prio"), "group")
    await shard.publish("group", priority=0)
    assert shard.place("group")[0] == 4

    lease = await shard.claim()
    shard.redis.hdel(shard.named("prio"), "group")
    await shard.transport.ack(lease)
    assert shard.place("group")[0] == 4


async def test_claim_takes_longest_waiting_group_at_or_above_min_priority(shard: Shard):
    for min_priority in range(5):
        with shard.row(min_priority):
            await shard.publish_many([(f"tier-{tier}", b"1", tier) for tier in (1, 4, 0, 3, 2)])

            claimed = []
            while lease := await shard.transport.claim("worker", 60, min_priority):
                claimed.append(lease.priority)

            assert claimed == [tier for tier in (1, 4, 0, 3, 2) if tier >= min_priority]


async def test_fetch_claims_groups_in_the_requested_priority_order(shard: Shard):
    for published, want, preference, claimed in (
        # The highest tier comes first, then the longest wait within it.
        ("0a 4b 4c 2d", 4, Preference(preferred=4), "b c d a"),
        # Claims beyond the preferred count are ordered by waiting time.
        ("0a 2b 4c 4d", 3, Preference(preferred=1), "c a b"),
        # Tiers at or above the threshold rank equally. If they are empty, all tiers rank equally.
        ("0a 3b 4c", 2, Preference(preferred=2, threshold=3), "b c"),
        ("0a 1b", 2, Preference(preferred=2, threshold=3), "a b"),
        # Tiers below min_tier are excluded even if the threshold is lower.
        ("1a 3b", 2, Preference(min_tier=2, preferred=2, threshold=1), "b"),
    ):
        with shard.row((published, preference)):
            await shard.publish_many([(g, b"1", int(tier)) for tier, g in published.split()])

            result = await shard.turn(want=want, preference=preference)

            assert " ".join(lease.group for lease in result.leases) == claimed


@pytest.mark.long
@pytest.mark.failure_mode(row=15)
async def test_tiers_get_expected_shares(shard: Shard):
    strict = await measure_shares(shard, Preference(preferred=FETCH_SIZE))
    equal = await measure_shares(shard, Preference())
    by_share = await measure_shares(shard, Preference(preferred=FETCH_SIZE * 8 // 10))
    high = await measure_shares(shard, Preference(preferred=FETCH_SIZE // 2, threshold=3))

    assert strict == {4: 1000}
    assert equal == dict.fromkeys(range(5), 200)
    # 80% of claims follow priority, and every tier gets part of the rest.
    assert by_share[4] >= 800
    assert all(by_share[tier] > 20 for tier in range(4)), by_share
    # Tiers 3 and 4 share half of the claims equally, and all tiers share the rest.
    assert high[3] + high[4] >= 500
    assert abs(high[3] - high[4]) < 50
    assert all(high[tier] > 50 for tier in range(3)), high


async def measure_shares(shard: Shard, preference: Preference) -> Counter[int]:
    """Make 1,000 claims while every tier has a backlog, and return the count per tier."""
    shard.redis.flushdb()
    await shard.publish_many([(f"{n % 5}:{n % 200}", b"1", n % 5) for n in range(5200)])
    settlements: list[Settlement] = []
    counts: Counter[int] = Counter()
    for _ in range(1000 // FETCH_SIZE):
        result = await shard.turn(*settlements, want=FETCH_SIZE, preference=preference)
        counts.update(lease.priority for lease in result.leases)
        settlements = [Settlement.ack(lease) for lease in result.leases]
    assert counts.total() == 1000
    return counts
