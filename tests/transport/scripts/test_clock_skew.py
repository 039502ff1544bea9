"""Do groups go on when the server's clock goes back, as after a correction or a failover?

No clock is set: tests write what the server has noted as it would be after the jump.
"""

from __future__ import annotations

from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.rates import Rate, Rates
from tests.transport.envelopes import audit, get_due_ms, held, send
from tests.transport.shards import Shard

MINUTE_MS = 60_000
HOUR_MS = 60 * MINUTE_MS


async def lease_one(shard: Shard, group: str, visibility: float = 30, worker: str = "dead") -> None:
    """Lease a group that is alone so far; the server notes a token."""
    await shard.publish(group)
    assert (await shard.transport.claim(worker, visibility)).group == group


def let_clock_go_back(shard: Shard, by_ms: int = HOUR_MS) -> None:
    """Move all that is noted by the server's clock ahead, as if the clock had gone back."""
    shard.redis.incrby(shard.named("fence"), by_ms * 1000)
    moved = [*(shard.keys.ready(tier) for tier in range(5)), shard.named("workers")]
    for key in moved:
        for member, score in shard.redis.zrange(key, 0, -1, withscores=True):
            shard.redis.zadd(key, {member: score + by_ms})
    for key in shard.redis.keys(shard.keys.lock("*")):
        shard.redis.pexpireat(key, shard.redis.pexpiretime(key) + by_ms)
    for key in shard.redis.keys(shard.named("tat:*")):
        moments = " ".join(str(int(us) + by_ms * 1000) for us in shard.redis.get(key).split())
        shard.redis.set(key, moments, px=shard.redis.pttl(key) + by_ms)
    for key in shard.redis.keys(shard.named("clock")):
        seen_us, rest = shard.redis.get(key).split(b" ", 1)
        shard.redis.set(key, b"%d %s" % (int(seen_us) + by_ms * 1000, rest), px=10 * HOUR_MS)


async def claimed(shard: Shard) -> list[str]:
    """Return the groups that a worker gets."""
    return [lease.group for lease in (await shard.turn(visibility=30)).leases]


async def test_failure_40_groups_that_were_due_go_on_in_their_order(shard: Shard):
    await shard.publish_many([("leased", b"1", 0), ("b", b"1", 0), ("c", b"1", 4), ("a", b"1", 0)])
    assert (await shard.claim()).group == "leased"
    # The lease was taken in the moment of publishing, as far as the clock can tell.
    shard.redis.set(
        shard.named("fence"), round(shard.redis.zscore(shard.keys.ready(0), "a") * 1000)
    )
    await shard.publish("later")
    let_clock_go_back(shard)

    assert await claimed(shard) == ["b", "c", "a", "later"]
    audit(shard)


async def test_failure_40_a_dead_workers_lease_ends_when_it_would_have(shard: Shard):
    await lease_one(shard, "leased", visibility=10)
    let_clock_go_back(shard)

    assert await claimed(shard) == []

    left_ms = shard.redis.pttl(shard.keys.lock("leased"))
    assert 0 < left_ms <= 10_000 + shard.clock_tolerance_ms
    assert abs(shard.place("leased")[1] - shard.now_ms() - left_ms) <= shard.clock_tolerance_ms


async def test_a_lease_that_its_worker_has_renewed_since_is_not_shortened(shard: Shard):
    await shard.publish("group")
    lease = await shard.transport.claim("alive", 600)
    let_clock_go_back(shard)
    assert await shard.transport.renew([lease], 600) == []

    assert await claimed(shard) == []

    assert shard.redis.pttl(shard.keys.lock("group")) > 500_000


async def test_what_waits_for_another_reason_waits_on(shard: Shard):
    await lease_one(shard, "leased")
    for group, delay in (("backs off shortly", 300), ("backs off for long", 7200)):
        await shard.publish(group)
        await shard.transport.nack(await shard.claim(), delay)
    await shard.publish("paused")
    await shard.perform(calls.pause, "paused", "why")
    [identifier] = await send(shard, held("held", due=f"+{HOUR_MS + MINUTE_MS}"))
    let_clock_go_back(shard)
    shard.redis.zadd(shard.keys.ready(0), {"held": get_due_ms(shard, identifier)})

    assert await claimed(shard) == ["backs off shortly"]

    assert shard.place("paused")[1] == float("inf")
    assert shard.place("held")[1] == get_due_ms(shard, identifier)
    assert shard.place("backs off for long")[1] > shard.now_ms() + 2 * HOUR_MS


async def test_groups_without_a_handler_go_on_when_there_is_one(shard: Shard):
    await shard.publish("unhandled")
    lease = await shard.claim()
    await shard.transport.settle(Settlement.unhandled(lease, 3600, "gone"))
    let_clock_go_back(shard)
    shard.redis.hset(shard.named("unhandled"), "unhandled", f"{int(shard.now_ms()) + HOUR_MS} gone")
    assert await claimed(shard) == []

    await shard.perform(calls.adopt, ["gone"])

    assert await claimed(shard) == ["unhandled"]


async def test_it_is_done_once_for_each_time_that_the_clock_goes_back(shard: Shard):
    await lease_one(shard, "leased")
    let_clock_go_back(shard)
    assert await claimed(shard) == []

    await shard.publish("group")
    [lease] = (await shard.turn(visibility=30)).leases
    await shard.turn(Settlement.retry(lease, 300), want=0)
    assert await claimed(shard) == []

    let_clock_go_back(shard, HOUR_MS // 2)
    assert await claimed(shard) == ["group"]
    assert shard.redis.pttl(shard.named("clock")) > HOUR_MS


async def test_thousands_of_groups_go_on_by_a_thousand_per_call(shard: Shard):
    await lease_one(shard, "leased")
    names = [f"g{number}" for number in range(1500)]
    await shard.publish_many([(name, b"1", number % 2) for number, name in enumerate(names)])
    let_clock_go_back(shard)

    due = []
    for _ in range(3):
        assert (await shard.turn(want=1, visibility=30)).leases
        now_ms = shard.now_ms()
        due.append(sum(shard.redis.zcount(shard.keys.ready(n), 0, now_ms) for n in (0, 1)))

    assert due == [999, 1498, 1497]
    audit(shard)


async def test_a_rate_holds_nothing_back_for_longer_than_its_interval(shard: Shard):
    rates = Rates(queue=Rate(MINUTE_MS * 1000), group=Rate(MINUTE_MS * 1000))
    await shard.publish("group", b"1", b"2")
    [lease] = (await shard.turn(rates=rates, visibility=30)).leases
    await shard.transport.ack(lease)
    let_clock_go_back(shard)

    assert 0 < (await shard.turn(rates=rates, visibility=30)).wait_ms <= MINUTE_MS
    shard.redis.delete(shard.named("tat:"))
    assert 0 < (await shard.turn(rates=rates, visibility=30)).wait_ms <= MINUTE_MS
    _, free_us = shard.redis.get(shard.named("tat:group")).split()
    assert abs(shard.place("group")[1] * 1000 - int(free_us)) < 1


async def test_a_heartbeat_notices_if_the_last_claim_was_long_before(shard: Shard):
    beat = calls.heartbeat(shard.prefix, "alive", {"pid": 7}, kept_ms=MINUTE_MS)
    await lease_one(shard, "leased", visibility=10)
    await shard.publish("due")
    await shard.transport.perform(beat)
    last_token = shard.redis.get(shard.named("fence"))
    let_clock_go_back(shard)
    shard.redis.set(shard.named("fence"), last_token)
    assert await claimed(shard) == []

    await shard.transport.perform(beat)

    assert await claimed(shard) == ["due"]
    assert shard.redis.pttl(shard.keys.lock("leased")) <= 10_000 + shard.clock_tolerance_ms


async def test_workers_from_before_are_registered_anew_and_told_how_far_it_went_back(shard: Shard):
    async def beat(worker: str) -> calls.Heartbeat:
        return await shard.perform(calls.heartbeat, worker, {"pid": 7}, kept_ms=MINUTE_MS)

    await lease_one(shard, "leased")
    await beat("dead")
    assert (await beat("alive")).clock_back_ms == 0
    let_clock_go_back(shard)
    await claimed(shard)

    answer = await beat("alive")

    assert HOUR_MS - MINUTE_MS < answer.clock_back_ms <= HOUR_MS
    assert shard.redis.zrange(shard.named("workers"), 0, -1) == [b"alive"]
