"""Is a group leased to one worker at a time, and found again when the lease runs out?"""

from __future__ import annotations

import asyncio
import math

import pytest

from groupqueue.core.calls import Preference, Settlement, Turned
from groupqueue.exceptions import InvalidArgument, StaleLease
from tests.transport.shards import ONE_HOUR, Shard, row, until

CLAIMERS = 20
NO_TIMES = (-1, math.nan, math.inf, "30", None, True)


async def test_an_empty_queue_has_nothing_to_claim(shard: Shard):
    assert await shard.claim() is None
    assert await shard.turn(want=400) == Turned([], [], wait_ms=-1, expired=[], dead_lettered=[])
    assert shard.names() == set()


async def test_a_lease_is_a_lock_whose_end_is_the_groups_score(shard: Shard):
    await shard.publish("group")
    await shard.publish("other")

    lease = await shard.claim()

    assert lease.group == "group"
    assert shard.redis.get(shard.keys.lock("group")) == str(lease.token).encode()
    _, score = shard.place("group")
    assert abs(shard.expiry(shard.keys.lock("group")) - score) <= shard.clock_tolerance_ms
    assert shard.redis.hgetall(shard.named("holders")) == {b"group": b"worker"}
    assert shard.redis.get(shard.named("fence")) == str(lease.token).encode()
    assert shard.depth("group") == 1


async def test_failure_12_order_in_a_group_holds_under_twenty_claimers_at_once(shard: Shard):
    groups = [f"group-{number}" for number in range(5)]
    await shard.publish_many([(g, b"%d" % step, 0) for step in range(10) for g in groups])
    handled: dict[str, list[int]] = {group: [] for group in groups}
    running: set[str] = set()
    left = 50

    async def claimer(number: int) -> None:
        nonlocal left
        while left:
            lease = await shard.transport.claim(f"worker-{number}", ONE_HOUR)
            if lease is None:
                continue
            assert lease.group not in running
            running.add(lease.group)
            handled[lease.group].append(int(lease.payload))
            await asyncio.sleep(0)
            running.remove(lease.group)
            left -= 1
            await shard.transport.ack(lease)

    await asyncio.gather(*(claimer(number) for number in range(CLAIMERS)))

    assert handled == {group: list(range(10)) for group in groups}


async def test_twenty_turns_at_once_share_the_groups_without_overlap(shard: Shard):
    await shard.publish_many([(f"group-{number}", b"1", number % 5) for number in range(150)])

    turns = await asyncio.gather(*(shard.turn(want=10, worker=f"w{n}") for n in range(CLAIMERS)))

    leases = [lease for turned in turns for lease in turned.leases]
    assert len(leases) == len({lease.group for lease in leases}) == 150
    assert len({lease.token for lease in leases}) == 150


async def test_a_lease_runs_out_by_itself_and_its_head_is_claimable_again(shard: Shard):
    await shard.publish("group", b"1", b"2")
    first = await shard.transport.claim("dead", 0.05)

    second = await until(shard.claim)

    assert (second.id, second.payload) == (first.id, b"1")
    assert second.token > first.token
    assert (second.deliveries, second.failures, second.crashes) == (2, 0, 1)
    with pytest.raises(StaleLease):
        await shard.transport.ack(first)


async def test_failure_01_a_dead_workers_other_groups_are_claimable_too(shard: Shard):
    await shard.publish_many([(f"group-{number}", b"1", number % 5) for number in range(10)])
    taken = await shard.turn(worker="dead")
    for lease in taken.leases:
        shard.expire_lease(lease.group)

    again = await shard.turn()

    assert {lease.group for lease in again.leases} == {lease.group for lease in taken.leases}
    assert {lease.crashes for lease in again.leases} == {1}


async def test_a_served_group_goes_behind_those_that_wait(shard: Shard):
    messages, order = [(group, b"1", 0) for _ in range(3) for group in "abcdef"], []
    await shard.publish_many(messages)
    while lease := await shard.claim():
        order.append(lease.group)
        await shard.transport.ack(lease)
    await shard.publish_many(messages)
    turned = await shard.turn(want=2)
    while turned.leases:
        order += [lease.group for lease in turned.leases]
        turned = await shard.turn(*map(Settlement.ack, turned.leases), want=2)

    assert order == list("abcdef") * 6


async def test_a_turn_settles_and_claims_at_once(shard: Shard):
    await shard.publish("a", b"1", b"2")
    await shard.publish("b", b"1")
    await shard.publish("c", b"1")
    a, b = (await shard.turn(want=2)).leases

    turned = await shard.turn(Settlement.ack(b), Settlement.ack(a), want=3)

    assert turned.settled == [("ok", 0), ("ok", 1)]
    assert [(lease.group, lease.payload) for lease in turned.leases] == [("c", b"1"), ("a", b"2")]


async def test_a_full_turn_settles_and_claims_four_hundred_groups(shard: Shard):
    await shard.publish_many([(f"group-{n % 500}", b"%d" % n, n % 5) for n in range(1000)])
    first = await shard.turn(want=400)

    second = await shard.turn(*map(Settlement.ack, first.leases), want=400)

    assert set(second.settled) == {("ok", 1)}
    assert len({lease.group for lease in second.leases}) == 400


async def test_claims_stay_apart_from_other_shards(shard: Shard):
    elsewhere = shard.prefix.replace(":0}", ":1}")
    await shard.publish("group")
    shard.redis.zadd(f"{elsewhere}:ready:0", {"foreign": 1})
    shard.redis.rpush(f"{elsewhere}:q:foreign", "x" * 58)

    assert [lease.group for lease in await shard.claim_all()] == ["group"]


async def test_arguments_that_make_no_sense_are_refused_and_nothing_is_done(shard: Shard):
    await shard.publish("group", b"1", b"2")
    lease = await shard.claim()
    before, transport = shard.dump(), shard.transport

    for named, attempt, values in (
        ("visibility", lambda v: transport.claim("worker", v), (0, 0.0001, *NO_TIMES)),
        ("visibility", lambda v: shard.turn(visibility=v), (0, 0.0001, *NO_TIMES)),
        ("visibility", lambda v: transport.renew([lease], v), (0, 0.0001, *NO_TIMES)),
        ("delay", lambda v: transport.nack(lease, v), (-0.001, *NO_TIMES)),
        ("min_priority", lambda v: transport.claim("worker", 30, v), (5, 1.0, *NO_TIMES)),
        ("want", lambda v: shard.turn(want=v), (-1, 401)),
        ("free threads", lambda v: shard.turn(free_threads=v), (-1,)),
        ("batch", lambda v: shard.turn(batch=v), (0, 1001)),
        (
            "Preference",
            lambda v: shard.turn(Settlement.ack(lease), preference=v),
            (Preference(min_tier=-1), Preference(min_tier=5), Preference(threshold=5)),
        ),
    ):
        for value in values:
            with row((named, value)), pytest.raises(InvalidArgument, match=named):
                await attempt(value)
    for value in (-0.001, *NO_TIMES):
        with row(value), pytest.raises(InvalidArgument, match="delay"):
            Settlement.retry(lease, value)

    assert shard.dump() == before


# What is left of groups and locks by hand --------------------------------------------------


async def test_groups_emptied_by_hand_are_dropped_with_their_records_and_hide_no_other(
    shard: Shard,
):
    await shard.publish_many([(f"emptied-{number}", b"1", 0) for number in range(20)])
    await shard.transport.nack(await shard.claim(), error="boom")
    await shard.publish("live")
    for number in range(20):
        shard.redis.delete(shard.keys.fifo(f"emptied-{number}"))

    # A turn's work is bounded; 0 is its word for "there is more, come again at once".
    turned = await shard.turn(want=2)
    while not turned.leases:
        assert turned.wait_ms == 0
        turned = await shard.turn(want=2)

    assert [lease.group for lease in turned.leases] == ["live"]
    while (await shard.turn()).wait_ms == 0:
        pass
    for record in ("prio", "attempts", "failures", "errors", "holders"):
        assert set(shard.redis.hkeys(shard.named(record))) <= {b"live"}, record
    assert shard.redis.zrange(shard.keys.ready(0), 0, -1) == [b"live"]


async def test_a_lock_that_outlives_its_score_is_respected_and_no_worker_spins(shard: Shard):
    await shard.publish("group")
    await shard.claim()
    shard.make_due("group", 0)

    assert (await shard.turn()).leases == []
    lease_ends = shard.expiry(shard.keys.lock("group"))
    assert abs(shard.place("group")[1] - lease_ends) <= shard.clock_tolerance_ms

    shard.redis.persist(shard.keys.lock("group"))
    shard.make_due("group", 0)
    assert await shard.claim() is None
    assert shard.place("group")[1] > shard.now_ms()


# How long until something is due -------------------------------------------------------


async def test_the_wait_is_zero_while_more_is_due(shard: Shard):
    await shard.publish_many([("a", b"1", 0), ("b", b"1", 4), ("c", b"1", 2)])

    turned = await shard.turn(want=2)
    assert turned.wait_ms == 0
    turned = await shard.turn(*map(Settlement.ack, turned.leases), want=0)
    assert (turned.leases, turned.wait_ms) == ([], 0)


async def test_the_wait_ends_when_the_next_lease_or_parked_group_does(shard: Shard):
    await shard.publish_many([("a", b"1", 0), ("b", b"1", 3)])
    a, b = (await shard.turn(visibility=5000)).leases
    assert 4_000_000 < (await shard.turn()).wait_ms <= 5_000_001

    turned = await shard.turn(Settlement.retry(a, 90), Settlement.retry(b, 40))

    assert turned.leases == []
    assert 39_000 < turned.wait_ms <= 40_000


async def test_the_wait_is_minus_one_when_nothing_is_in_sight(shard: Shard):
    await shard.publish("halted")
    turned = await shard.turn(Settlement.halt(await shard.claim(), "max_attempts"))
    assert turned.wait_ms == -1

    # The wait looks no lower than the claims.
    await shard.publish("low", priority=1)
    turned = await shard.turn(preference=Preference(min_tier=2))
    assert (turned.leases, turned.wait_ms) == ([], -1)
