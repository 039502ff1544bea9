"""Tests for renewing and recovering leases."""

from __future__ import annotations

import pytest

from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.calls.worker import ALL_FETCHES
from tests.transport.shards import ONE_HOUR, Shard

HOUR_MS = 3_600_000


async def test_renew_extends_lock_expiry_and_ready_set_score_together(shard: Shard):
    await shard.publish("group", priority=2)
    lease = await shard.claim()
    before = shard.now_ms()

    assert await shard.transport.renew([lease], 2 * ONE_HOUR) == []

    tier, score = shard.place("group")
    assert tier == 2
    assert before + 2 * HOUR_MS - 1 <= score <= shard.now_ms() + 2 * HOUR_MS
    assert abs(shard.expiry(shard.keys.lock("group")) - score) <= shard.clock_tolerance_ms
    assert await shard.transport.ack(lease) == 0


@pytest.mark.failure_mode(row=2)
async def test_renew_reports_lost_lease(shard: Shard):
    await shard.publish_many([(group, b"1", 0) for group in "abcd"])
    leases = await shard.claim_all()
    shard.expire_lease("b")
    shard.expire_lease("d")
    [reclaimed] = (await shard.turn(want=1)).leases
    before = shard.dump()

    assert await shard.transport.renew(leases[1::2], 2 * ONE_HOUR) == leases[1::2]
    assert shard.dump() == before

    # The other leases in the call are still renewed.
    assert await shard.transport.renew([*leases, reclaimed], 2 * ONE_HOUR) == leases[1::2]
    scores = [shard.place(group)[1] for group in "abc"]
    assert min(scores) > shard.now_ms() + 1.5 * HOUR_MS
    assert shard.place("d")[1] < shard.now_ms()


async def test_large_renewal_is_split_into_calls(shard: Shard):
    assert await shard.transport.renew([], 30) == []
    assert shard.names() == set()
    await shard.publish_many([(f"group-{number}", b"1", 0) for number in range(450)])
    leases = [*(await shard.turn(want=400)).leases, *(await shard.turn()).leases]

    assert await shard.transport.renew(leases, 3 * ONE_HOUR) == []

    soon = shard.now_ms() + 2 * HOUR_MS
    assert shard.redis.zcount(shard.keys.ready(0), soon, "inf") == 450


# Recovering ----------------------------------------------------------------------------------


async def test_recover_releases_only_leases_that_the_worker_acquired_after_the_given_token(
    shard: Shard,
):
    await shard.publish_many([(group, b"1", 0) for group in "abcde"])
    await shard.transport.nack(await shard.claim(), error="boom")
    b, c = await shard.claim(), await shard.claim()
    [d] = (await shard.turn(want=1, worker="other")).leases
    e, a = await shard.claim(), await shard.claim()
    await shard.transport.settle(Settlement.retry(e, ONE_HOUR))
    shard.redis.delete(shard.named("wake"))

    assert await shard.transport.recover("worker", c.token) == 1

    assert shard.redis.llen(shard.named("wake")) == 1
    assert await shard.transport.renew([a, b, c, d], ONE_HOUR) == [a]
    assert shard.place("e")[1] > shard.now_ms() + HOUR_MS / 2
    # Earlier failures still count.
    redelivered = await shard.claim()
    assert (
        redelivered.group,
        redelivered.deliveries,
        redelivered.failures,
        redelivered.crashes,
    ) == ("a", 2, 1, 0)


async def test_recover_is_idempotent(shard: Shard):
    assert await shard.transport.recover("worker", 0) == 0
    assert shard.names() == set()
    await shard.publish("group", b"1", b"2")
    await shard.claim()
    assert await shard.transport.recover("worker", 0) == 1
    before = shard.dump()

    assert await shard.transport.recover("worker", 0) == 0
    assert shard.dump() == before


async def test_recover_ignores_expired_leases(shard: Shard):
    await shard.publish("group")
    await shard.claim()
    shard.expire_lease("group")

    assert await shard.transport.recover("worker", 0) == 0

    assert (await shard.claim()).crashes == 1


async def test_recover_scans_all_pages(shard: Shard):
    await shard.publish_many([(f"group-{number}", b"1", number % 5) for number in range(1500)])
    for number in range(3):
        await shard.turn(want=300, worker=f"other-{number}")
    result = [await shard.turn(want=300), await shard.turn(want=300)]

    assert await shard.transport.recover("worker", result[0].leases[-20].token) == 319
    assert await shard.transport.recover("worker", 0) == 281

    assert shard.redis.hlen(shard.named("holders")) == 900
    assert shard.redis.hlen(shard.named("attempts")) == 900
    assert len((await shard.turn(want=400)).leases) == 400


async def test_leases_recovered_from_dead_worker_count_as_crashes(shard: Shard):
    await shard.publish_many([(group, b"1", 0) for group in ("alone", "together", "together")])
    await shard.publish("other")
    leases = (await shard.turn(want=2, batch=2)).leases
    [other_lease] = (await shard.turn(want=1, worker="other")).leases

    assert await shard.transport.recover("worker", 0, ALL_FETCHES, is_dead=True) == 2

    # A fetch from the dead worker arrives late.
    late = await shard.turn(*map(Settlement.release, leases[:1]), want=4, number=99)
    assert ([settled.word for settled in late.settled], late.leases) == (["stale"], [])
    assert await shard.transport.renew([*leases, other_lease], ONE_HOUR) == leases
    redelivered = (await shard.turn(want=4, batch=2, worker="successor")).leases
    assert [(lease.group, lease.crashes, lease.rest, lease.is_alone) for lease in redelivered] == [
        ("alone", 1, (), False),
        ("together", 1, (), True),
    ]
    assert await shard.transport.recover("worker", 0, ALL_FETCHES, is_dead=True) == 0
    await shard.perform(calls.worker.heartbeat, "worker", {"pid": 1}, retention_ms=HOUR_MS)
    assert (
        await shard.perform(calls.worker.heartbeat, "successor", {"pid": 2}, retention_ms=HOUR_MS)
    )[1] == 1


# Late fetches -----------------------------------------------------------------------------


async def test_fetch_that_arrives_after_the_worker_gave_up_settles_leases_but_claims_nothing(
    shard: Shard,
):
    await shard.publish("group", b"1", b"2")
    lease = await shard.claim()
    await shard.publish("other")
    await shard.transport.recover("worker", lease.token, 3)
    # The record of the abandoned fetch expires.
    assert 0 < shard.redis.pttl(shard.named("turn:worker")) <= 600_000

    for number, settlements in ((1, [Settlement.ack(lease)]), (3, [])):
        result = await shard.turn(*settlements, number=number)
        assert [settled.word for settled in result.settled] == ["ok"] * len(settlements)
        assert result.leases == []

    # Later fetches and other workers are unaffected.
    [other] = (await shard.turn(want=1, number=4)).leases
    [second] = (await shard.turn(want=1, number=1, worker="another")).leases
    assert [(lease.group, lease.deliveries) for lease in (other, second)] == [
        ("other", 1),
        ("group", 1),
    ]


async def test_fetch_ignores_a_corrupt_record_of_abandoned_fetches(shard: Shard):
    await shard.publish("group")
    shard.redis.set(shard.named("turn:worker"), "junk", px=60_000)

    assert [lease.group for lease in (await shard.turn(number=1)).leases] == ["group"]
