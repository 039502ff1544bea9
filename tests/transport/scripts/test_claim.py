"""Tests for exclusive claims and lease expiry."""

from __future__ import annotations

import asyncio
import math

import pytest

from groupqueue.core.calls import FetchResult, Settlement
from groupqueue.core.calls.worker import Preference
from groupqueue.exceptions import InvalidArgument, StaleLease
from tests.transport.shards import ONE_HOUR, Shard, row, until

CLAIMERS = 20
INVALID_DURATIONS = (-1, math.nan, math.inf, "30", None, True)


async def test_claim_on_empty_queue_returns_nothing(shard: Shard):
    assert await shard.claim() is None
    assert await shard.turn(want=400) == FetchResult(
        [], [], wait_ms=-1, expired=[], dead_lettered=[]
    )
    assert shard.names() == set()


async def test_ready_set_score_of_claimed_group_matches_its_lock_expiry(shard: Shard):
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


@pytest.mark.failure_mode(row=12)
async def test_concurrent_claims_preserve_group_order(shard: Shard):
    groups = [f"group-{number}" for number in range(5)]
    await shard.publish_many([(g, b"%d" % step, 0) for step in range(10) for g in groups])
    handled: dict[str, list[int]] = {group: [] for group in groups}
    running: set[str] = set()
    remaining = 50

    async def claimer(number: int) -> None:
        nonlocal remaining
        while remaining:
            lease = await shard.transport.claim(f"worker-{number}", ONE_HOUR)
            if lease is None:
                await asyncio.sleep(0)  # A call to fakeredis may never yield to the lease holders.
                continue
            assert lease.group not in running
            running.add(lease.group)
            handled[lease.group].append(int(lease.payload))
            await asyncio.sleep(0)
            running.remove(lease.group)
            remaining -= 1
            await shard.transport.ack(lease)

    await asyncio.gather(*(claimer(number) for number in range(CLAIMERS)))

    assert handled == {group: list(range(10)) for group in groups}


async def test_concurrent_fetches_claim_distinct_groups(shard: Shard):
    await shard.publish_many([(f"group-{number}", b"1", number % 5) for number in range(150)])

    turns = await asyncio.gather(*(shard.turn(want=10, worker=f"w{n}") for n in range(CLAIMERS)))

    leases = [lease for result in turns for lease in result.leases]
    assert len(leases) == len({lease.group for lease in leases}) == 150
    assert len({lease.token for lease in leases}) == 150


async def test_expired_lease_is_reclaimed(shard: Shard):
    await shard.publish("group", b"1", b"2")
    first = await shard.transport.claim("dead", 0.05)

    second = await until(shard.claim)

    assert (second.id, second.payload) == (first.id, b"1")
    assert second.token > first.token
    assert (second.deliveries, second.failures, second.crashes) == (2, 0, 1)
    with pytest.raises(StaleLease):
        await shard.transport.ack(first)


@pytest.mark.failure_mode(row=1)
async def test_all_groups_of_dead_worker_are_reclaimed(shard: Shard):
    await shard.publish_many([(f"group-{number}", b"1", number % 5) for number in range(10)])
    original = await shard.turn(worker="dead")
    for lease in original.leases:
        shard.expire_lease(lease.group)

    redelivered = await shard.turn()

    assert {lease.group for lease in redelivered.leases} == {
        lease.group for lease in original.leases
    }
    assert {lease.crashes for lease in redelivered.leases} == {1}


async def test_groups_are_served_round_robin(shard: Shard):
    messages, order = [(group, b"1", 0) for _ in range(3) for group in "abcdef"], []
    await shard.publish_many(messages)
    while lease := await shard.claim():
        order.append(lease.group)
        await shard.transport.ack(lease)
    await shard.publish_many(messages)
    result = await shard.turn(want=2)
    while result.leases:
        order += [lease.group for lease in result.leases]
        result = await shard.turn(*map(Settlement.ack, result.leases), want=2)

    assert order == list("abcdef") * 6


async def test_fetch_settles_and_claims_in_one_call(shard: Shard):
    await shard.publish("a", b"1", b"2")
    await shard.publish("b", b"1")
    await shard.publish("c", b"1")
    a, b = (await shard.turn(want=2)).leases

    result = await shard.turn(Settlement.ack(b), Settlement.ack(a), want=3)

    assert result.settled == [("ok", 0), ("ok", 1)]
    assert [(lease.group, lease.payload) for lease in result.leases] == [("c", b"1"), ("a", b"2")]


async def test_fetch_handles_400_groups(shard: Shard):
    await shard.publish_many([(f"group-{n % 500}", b"%d" % n, n % 5) for n in range(1000)])
    first = await shard.turn(want=400)

    second = await shard.turn(*map(Settlement.ack, first.leases), want=400)

    assert set(second.settled) == {("ok", 1)}
    assert len({lease.group for lease in second.leases}) == 400


async def test_claim_ignores_other_shards(shard: Shard):
    elsewhere = shard.prefix.replace(":0}", ":1}")
    await shard.publish("group")
    shard.redis.zadd(f"{elsewhere}:ready:0", {"foreign": 1})
    shard.redis.rpush(f"{elsewhere}:q:foreign", "x" * 58)

    assert [lease.group for lease in await shard.claim_all()] == ["group"]


async def test_invalid_arguments_are_rejected(shard: Shard):
    await shard.publish("group", b"1", b"2")
    lease = await shard.claim()
    before, transport = shard.dump(), shard.transport

    for argument, attempt, values in (
        ("visibility", lambda v: transport.claim("worker", v), (0, 0.0001, *INVALID_DURATIONS)),
        ("visibility", lambda v: shard.turn(visibility=v), (0, 0.0001, *INVALID_DURATIONS)),
        ("visibility", lambda v: transport.renew([lease], v), (0, 0.0001, *INVALID_DURATIONS)),
        ("delay", lambda v: transport.nack(lease, v), (-0.001, *INVALID_DURATIONS)),
        ("min_priority", lambda v: transport.claim("worker", 30, v), (5, 1.0, *INVALID_DURATIONS)),
        ("max_groups", lambda v: shard.turn(want=v), (-1, 401)),
        ("free.threads", lambda v: shard.turn(free_threads=v), (-1,)),
        ("batch", lambda v: shard.turn(batch=v), (0, 1001)),
        (
            "Preference",
            lambda v: shard.turn(Settlement.ack(lease), preference=v),
            (Preference(min_tier=-1), Preference(min_tier=5), Preference(threshold=5)),
        ),
    ):
        for value in values:
            with row((argument, value)), pytest.raises(InvalidArgument, match=argument):
                await attempt(value)
    for value in (-0.001, *INVALID_DURATIONS):
        with row(value), pytest.raises(InvalidArgument, match="delay"):
            Settlement.retry(lease, value)

    assert shard.dump() == before


# Manually edited groups and locks ---------------------------------------------------------


async def test_manually_emptied_groups_are_cleaned_up(shard: Shard):
    await shard.publish_many([(f"emptied-{number}", b"1", 0) for number in range(20)])
    await shard.transport.nack(await shard.claim(), error="boom")
    await shard.publish("live")
    for number in range(20):
        shard.redis.delete(shard.keys.fifo(f"emptied-{number}"))

    # The work per fetch is bounded, and a wait of 0 tells the worker to fetch again.
    result = await shard.turn(want=2)
    while not result.leases:
        assert result.wait_ms == 0
        result = await shard.turn(want=2)

    assert [lease.group for lease in result.leases] == ["live"]
    while (await shard.turn()).wait_ms == 0:
        pass
    for record in ("prio", "attempts", "failures", "errors", "holders"):
        assert set(shard.redis.hkeys(shard.named(record))) <= {b"live"}, record
    assert shard.redis.zrange(shard.keys.ready(0), 0, -1) == [b"live"]


async def test_leased_group_is_not_claimed_again_even_if_it_appears_due(shard: Shard):
    await shard.publish("group")
    await shard.claim()
    shard.make_due("group", 0)

    assert (await shard.turn()).leases == []
    deadline = shard.expiry(shard.keys.lock("group"))
    assert abs(shard.place("group")[1] - deadline) <= shard.clock_tolerance_ms

    shard.redis.persist(shard.keys.lock("group"))
    shard.make_due("group", 0)
    assert await shard.claim() is None
    assert shard.place("group")[1] > shard.now_ms()


# Wait time --------------------------------------------------------------------------------


async def test_fetch_returns_zero_wait_time_while_groups_are_due(shard: Shard):
    await shard.publish_many([("a", b"1", 0), ("b", b"1", 4), ("c", b"1", 2)])

    result = await shard.turn(want=2)
    assert result.wait_ms == 0
    result = await shard.turn(*map(Settlement.ack, result.leases), want=0)
    assert (result.leases, result.wait_ms) == ([], 0)


async def test_fetch_returns_wait_time_until_next_lease_expiry_or_retry(shard: Shard):
    await shard.publish_many([("a", b"1", 0), ("b", b"1", 3)])
    a, b = (await shard.turn(visibility=5000)).leases
    assert 4_000_000 < (await shard.turn()).wait_ms <= 5_000_001

    result = await shard.turn(Settlement.retry(a, 90), Settlement.retry(b, 40))

    assert result.leases == []
    assert 39_000 < result.wait_ms <= 40_000


async def test_fetch_returns_a_negative_wait_time_if_no_group_is_claimable(shard: Shard):
    await shard.publish("halted")
    result = await shard.turn(Settlement.halt(await shard.claim(), "max_attempts"))
    assert result.wait_ms == -1

    # Tiers below min_tier do not affect the wait.
    await shard.publish("low", priority=1)
    result = await shard.turn(preference=Preference(min_tier=2))
    assert (result.leases, result.wait_ms) == ([], -1)
