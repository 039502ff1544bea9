"""Can a worker keep its leases, learn which are lost, and hand back what it never heard of?"""

from __future__ import annotations

from groupqueue.core import calls
from groupqueue.core.calls import ALL_FETCHES, Settlement
from tests.transport.shards import ONE_HOUR, Shard

HOUR_MS = 3_600_000


async def test_renew_extends_lock_and_score_together(shard: Shard):
    await shard.publish("group", priority=2)
    lease = await shard.claim()
    before = shard.now_ms()

    assert await shard.transport.renew([lease], 2 * ONE_HOUR) == []

    tier, score = shard.place("group")
    assert tier == 2
    assert before + 2 * HOUR_MS - 1 <= score <= shard.now_ms() + 2 * HOUR_MS
    assert abs(shard.expiry(shard.keys.lock("group")) - score) <= shard.clock_tolerance_ms
    assert await shard.transport.ack(lease) == 0


async def test_failure_02_renewing_a_lost_lease_is_told_and_changes_no_key(shard: Shard):
    await shard.publish_many([(group, b"1", 0) for group in "abcd"])
    leases = await shard.claim_all()
    shard.expire_lease("b")
    shard.expire_lease("d")
    [taken] = (await shard.turn(want=1)).leases
    before = shard.dump()

    assert await shard.transport.renew(leases[1::2], 2 * ONE_HOUR) == leases[1::2]
    assert shard.dump() == before

    # Those beside it are renewed.
    assert await shard.transport.renew([*leases, taken], 2 * ONE_HOUR) == leases[1::2]
    scores = [shard.place(group)[1] for group in "abc"]
    assert min(scores) > shard.now_ms() + 1.5 * HOUR_MS
    assert shard.place("d")[1] < shard.now_ms()


async def test_renewing_more_leases_than_a_call_takes_is_cut_into_calls(shard: Shard):
    assert await shard.transport.renew([], 30) == []
    assert shard.names() == set()
    await shard.publish_many([(f"group-{number}", b"1", 0) for number in range(450)])
    leases = [*(await shard.turn(want=400)).leases, *(await shard.turn()).leases]

    assert await shard.transport.renew(leases, 3 * ONE_HOUR) == []

    soon = shard.now_ms() + 2 * HOUR_MS
    assert shard.redis.zcount(shard.keys.ready(0), soon, "inf") == 450


# Recovering ----------------------------------------------------------------------------------


async def test_recover_hands_this_workers_leases_of_later_tokens_back_uncounted(shard: Shard):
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
    # Its failures before this delivery still count.
    again = await shard.claim()
    assert (again.group, again.deliveries, again.failures, again.crashes) == ("a", 2, 1, 0)


async def test_recover_finds_nothing_where_nothing_is_and_nothing_twice(shard: Shard):
    assert await shard.transport.recover("worker", 0) == 0
    assert shard.names() == set()
    await shard.publish("group", b"1", b"2")
    await shard.claim()
    assert await shard.transport.recover("worker", 0) == 1
    before = shard.dump()

    assert await shard.transport.recover("worker", 0) == 0
    assert shard.dump() == before


async def test_recover_leaves_leases_that_ran_out_to_their_crash(shard: Shard):
    await shard.publish("group")
    await shard.claim()
    shard.expire_lease("group")

    assert await shard.transport.recover("worker", 0) == 0

    assert (await shard.claim()).crashes == 1


async def test_recover_finds_any_number_of_leases_among_many_of_others(shard: Shard):
    await shard.publish_many([(f"group-{number}", b"1", number % 5) for number in range(1500)])
    for number in range(3):
        await shard.turn(want=300, worker=f"other-{number}")
    turned = [await shard.turn(want=300), await shard.turn(want=300)]

    assert await shard.transport.recover("worker", turned[0].leases[-20].token) == 319
    assert await shard.transport.recover("worker", 0) == 281

    assert shard.redis.hlen(shard.named("holders")) == 900
    assert shard.redis.hlen(shard.named("attempts")) == 900
    assert len((await shard.turn(want=400)).leases) == 400


async def test_the_leases_of_a_dead_worker_end_as_if_they_had_run_out(shard: Shard):
    await shard.publish_many([(group, b"1", 0) for group in ("alone", "together", "together")])
    await shard.publish("other")
    leases = (await shard.turn(want=2, batch=2)).leases
    [others] = (await shard.turn(want=1, worker="other")).leases

    assert await shard.transport.recover("worker", 0, ALL_FETCHES, is_dead=True) == 2

    # What it had sent comes late.
    late = await shard.turn(*map(Settlement.release, leases[:1]), want=4, number=99)
    assert ([settled.word for settled in late.settled], late.leases) == (["stale"], [])
    assert await shard.transport.renew([*leases, others], ONE_HOUR) == leases
    again = (await shard.turn(want=4, batch=2, worker="heir")).leases
    assert [(one.group, one.crashes, one.rest, one.is_alone) for one in again] == [
        ("alone", 1, (), False),
        ("together", 1, (), True),
    ]
    assert await shard.transport.recover("worker", 0, ALL_FETCHES, is_dead=True) == 0
    await shard.perform(calls.heartbeat, "worker", {"pid": 1}, kept_ms=HOUR_MS)
    assert (await shard.perform(calls.heartbeat, "heir", {"pid": 2}, kept_ms=HOUR_MS))[1] == 1


# Turns that come late ------------------------------------------------------------------------


async def test_a_turn_that_its_worker_has_given_up_settles_and_claims_nothing(shard: Shard):
    await shard.publish("group", b"1", b"2")
    lease = await shard.claim()
    await shard.publish("other")
    await shard.transport.recover("worker", lease.token, 3)
    # What is noted of it ends by itself.
    assert 0 < shard.redis.pttl(shard.named("turn:worker")) <= 600_000

    for number, ends in ((1, [Settlement.ack(lease)]), (3, [])):
        turned = await shard.turn(*ends, number=number)
        assert [settled.word for settled in turned.settled] == ["ok"] * len(ends)
        assert turned.leases == []

    # Later turns and other workers go on.
    [other] = (await shard.turn(want=1, number=4)).leases
    [second] = (await shard.turn(want=1, number=1, worker="another")).leases
    assert [(one.group, one.deliveries) for one in (other, second)] == [("other", 1), ("group", 1)]


async def test_a_note_of_given_up_turns_that_is_no_number_gives_none_up(shard: Shard):
    await shard.publish("group")
    shard.redis.set(shard.named("turn:worker"), "junk", px=60_000)

    assert [lease.group for lease in (await shard.turn(number=1)).leases] == ["group"]
