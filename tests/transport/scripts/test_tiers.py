"""Does a group's tier order it among groups, whatever is published, and starve no other tier?"""

from __future__ import annotations

import asyncio
from collections import Counter

from groupqueue.core.calls import Preference, Settlement
from tests.transport.shards import Shard, envelope

WANT = 20


async def test_the_first_message_of_a_group_fixes_its_tier_until_it_has_drained(shard: Shard):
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
            while again := await shard.claim():
                await shard.transport.ack(again)
            assert not shard.redis.exists(shard.named("prio"))
            await shard.publish("group", priority=1)
            assert shard.place("group")[0] == 1


async def test_failure_13_a_race_on_first_publish_cannot_split_a_group_across_tiers(shard: Shard):
    groups = [f"group-{number}" for number in range(5)]

    await asyncio.gather(
        *(shard.publish(g, priority=number % 5) for number in range(10) for g in groups)
    )

    for group in groups:
        tier, _ = shard.place(group)
        assert shard.redis.hget(shard.named("prio"), group) == str(tier).encode()
        assert shard.depth(group) == 10


async def test_a_group_whose_tier_was_deleted_by_hand_stays_where_it_stands(shard: Shard):
    await shard.publish("group", priority=4)
    shard.redis.hdel(shard.named("prio"), "group")
    await shard.publish("group", priority=0)
    assert shard.place("group")[0] == 4

    lease = await shard.claim()
    shard.redis.hdel(shard.named("prio"), "group")
    await shard.transport.ack(lease)
    assert shard.place("group")[0] == 4


async def test_a_claim_goes_by_waiting_over_all_tiers_from_min_priority_up(shard: Shard):
    for min_priority in range(5):
        with shard.row(min_priority):
            await shard.publish_many([(f"tier-{tier}", b"1", tier) for tier in (1, 4, 0, 3, 2)])

            claimed = []
            while lease := await shard.transport.claim("worker", 60, min_priority):
                claimed.append(lease.priority)

            assert claimed == [tier for tier in (1, 4, 0, 3, 2) if tier >= min_priority]


async def test_a_turn_prefers_the_groups_that_it_is_told_to(shard: Shard):
    for published, want, preference, claimed in (
        # The highest tier, and in it the group that has waited longest.
        ("0a 4b 4c 2d", 4, Preference(preferred=4), "b c d a"),
        # What goes beyond the preferred claims goes by waiting.
        ("0a 2b 4c 4d", 3, Preference(preferred=1), "c a b"),
        # Above a threshold: the longest waiting, not the highest; without any, all are equal.
        ("0a 3b 4c", 2, Preference(preferred=2, threshold=3), "b c"),
        ("0a 1b", 2, Preference(preferred=2, threshold=3), "a b"),
        # A threshold below min_tier does not widen the claim.
        ("1a 3b", 2, Preference(min_tier=2, preferred=2, threshold=1), "b"),
    ):
        with shard.row((published, preference)):
            await shard.publish_many([(g, b"1", int(tier)) for tier, g in published.split()])

            turned = await shard.turn(want=want, preference=preference)

            assert " ".join(lease.group for lease in turned.leases) == claimed


async def test_failure_15_the_shares_of_tiers_hold_over_a_thousand_claims_each(shard: Shard):
    strict = await shares(shard, Preference(preferred=WANT))
    equal = await shares(shard, Preference())
    by_share = await shares(shard, Preference(preferred=WANT * 8 // 10))
    high = await shares(shard, Preference(preferred=WANT // 2, threshold=3))

    assert strict == {4: 1000}
    assert equal == dict.fromkeys(range(5), 200)
    # Four fifths by priority; of the fifth by waiting each tier gets some.
    assert by_share[4] >= 800
    assert all(by_share[tier] > 20 for tier in range(4)), by_share
    # Half of the claims are for the tiers 3 and 4 alone, equally; the rest is for all.
    assert high[3] + high[4] >= 500
    assert abs(high[3] - high[4]) < 50
    assert all(high[tier] > 50 for tier in range(3)), high


async def shares(shard: Shard, preference: Preference) -> Counter[int]:
    """Claim 1,000 heads, each acked with the next turn, while each tier has more than it gets.

    Returns how many went to each tier.
    """
    shard.redis.flushdb()
    await shard.publish_many([(f"{n % 5}:{n % 200}", b"1", n % 5) for n in range(5200)])
    ends: list[Settlement] = []
    found: Counter[int] = Counter()
    for _ in range(1000 // WANT):
        turned = await shard.turn(*ends, want=WANT, preference=preference)
        found.update(lease.priority for lease in turned.leases)
        ends = [Settlement.ack(lease) for lease in turned.leases]
    assert found.total() == 1000
    return found
