"""Tests for recovery after the server clock jumps backwards.

The tests simulate a jump by moving the stored timestamps forward.
"""

from __future__ import annotations

import pytest

from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.rate_limits import Rate, Rates
from tests.transport.envelopes import audit, get_due_ms, held, send
from tests.transport.shards import Shard

MINUTE_MS = 60_000
HOUR_MS = 60 * MINUTE_MS


async def lease_one(shard: Shard, group: str, visibility: float = 30, worker: str = "dead") -> None:
    """Publish to a group and lease it, which records a fencing token. No other group may be due."""
    await shard.publish(group)
    assert (await shard.transport.claim(worker, visibility)).group == group


def rewind_clock(shard: Shard, by_ms: int = HOUR_MS) -> None:
    """Simulate a backward clock jump by moving all stored timestamps forward."""
    shard.redis.incrby(shard.named("fence"), by_ms * 1000)
    sorted_sets = [*(shard.keys.ready(tier) for tier in range(5)), shard.named("workers")]
    for key in sorted_sets:
        for member, score in shard.redis.zrange(key, 0, -1, withscores=True):
            shard.redis.zadd(key, {member: score + by_ms})
    for key in shard.redis.keys(shard.keys.lock("*")):
        shard.redis.pexpireat(key, shard.redis.pexpiretime(key) + by_ms)
    for key in shard.redis.keys(shard.named("tat:*")):
        timestamps = " ".join(str(int(us) + by_ms * 1000) for us in shard.redis.get(key).split())
        shard.redis.set(key, timestamps, px=shard.redis.pttl(key) + by_ms)
    for key in shard.redis.keys(shard.named("clock")):
        seen_us, rest = shard.redis.get(key).split(b" ", 1)
        shard.redis.set(key, b"%d %s" % (int(seen_us) + by_ms * 1000, rest), px=10 * HOUR_MS)


async def claim_groups(shard: Shard) -> list[str]:
    """Fetch once and return the names of the claimed groups."""
    return [lease.group for lease in (await shard.turn(visibility=30)).leases]


@pytest.mark.failure_mode(row=40)
async def test_due_groups_keep_their_order_after_backward_clock_jump(shard: Shard):
    await shard.publish_many([("leased", b"1", 0), ("b", b"1", 0), ("c", b"1", 4), ("a", b"1", 0)])
    assert (await shard.claim()).group == "leased"
    # Make the claim appear simultaneous with the publish.
    shard.redis.set(
        shard.named("fence"), round(shard.redis.zscore(shard.keys.ready(0), "a") * 1000)
    )
    await shard.publish("later")
    rewind_clock(shard)

    assert await claim_groups(shard) == ["b", "c", "a", "later"]
    audit(shard)


@pytest.mark.failure_mode(row=40)
async def test_lease_keeps_its_remaining_time_after_backward_clock_jump(shard: Shard):
    await lease_one(shard, "leased", visibility=10)
    rewind_clock(shard)

    assert await claim_groups(shard) == []

    ttl_ms = shard.redis.pttl(shard.keys.lock("leased"))
    assert 0 < ttl_ms <= 10_000 + shard.clock_tolerance_ms
    assert abs(shard.place("leased")[1] - shard.now_ms() - ttl_ms) <= shard.clock_tolerance_ms


async def test_lease_renewed_after_clock_jump_is_not_shortened(shard: Shard):
    await shard.publish("group")
    lease = await shard.transport.claim("alive", 600)
    rewind_clock(shard)
    assert await shard.transport.renew([lease], 600) == []

    assert await claim_groups(shard) == []

    assert shard.redis.pttl(shard.keys.lock("group")) > 500_000


async def test_clock_jump_does_not_end_pauses_holds_or_long_backoffs(shard: Shard):
    await lease_one(shard, "leased")
    for group, delay in (("short backoff", 300), ("long backoff", 7200)):
        await shard.publish(group)
        await shard.transport.nack(await shard.claim(), delay)
    await shard.publish("paused")
    await shard.perform(calls.operations.pause, "paused", "why")
    [identifier] = await send(shard, held("held", due=f"+{HOUR_MS + MINUTE_MS}"))
    rewind_clock(shard)
    shard.redis.zadd(shard.keys.ready(0), {"held": get_due_ms(shard, identifier)})

    assert await claim_groups(shard) == ["short backoff"]

    assert shard.place("paused")[1] == float("inf")
    assert shard.place("held")[1] == get_due_ms(shard, identifier)
    assert shard.place("long backoff")[1] > shard.now_ms() + 2 * HOUR_MS


async def test_clock_jump_does_not_keep_a_group_parked_after_its_handler_is_added(
    shard: Shard,
):
    await shard.publish("unhandled")
    lease = await shard.claim()
    await shard.transport.settle(Settlement.unhandled(lease, 3600, "gone"))
    rewind_clock(shard)
    shard.redis.hset(shard.named("unhandled"), "unhandled", f"{int(shard.now_ms()) + HOUR_MS} gone")
    assert await claim_groups(shard) == []

    await shard.perform(calls.worker.adopt, ["gone"])

    assert await claim_groups(shard) == ["unhandled"]


async def test_each_clock_jump_is_corrected_once(shard: Shard):
    await lease_one(shard, "leased")
    rewind_clock(shard)
    assert await claim_groups(shard) == []

    await shard.publish("group")
    [lease] = (await shard.turn(visibility=30)).leases
    await shard.turn(Settlement.retry(lease, 300), want=0)
    assert await claim_groups(shard) == []

    rewind_clock(shard, HOUR_MS // 2)
    assert await claim_groups(shard) == ["group"]
    assert shard.redis.pttl(shard.named("clock")) > HOUR_MS


async def test_clock_correction_updates_1000_groups_per_call(shard: Shard):
    await lease_one(shard, "leased")
    names = [f"g{number}" for number in range(1500)]
    await shard.publish_many([(name, b"1", number % 2) for number, name in enumerate(names)])
    rewind_clock(shard)

    due = []
    for _ in range(3):
        assert (await shard.turn(want=1, visibility=30)).leases
        now_ms = shard.now_ms()
        due.append(sum(shard.redis.zcount(shard.keys.ready(n), 0, now_ms) for n in (0, 1)))

    assert due == [999, 1498, 1497]
    audit(shard)


async def test_rate_limit_delay_is_capped_after_clock_jump(shard: Shard):
    rates = Rates(queue=Rate(MINUTE_MS * 1000), group=Rate(MINUTE_MS * 1000))
    await shard.publish("group", b"1", b"2")
    [lease] = (await shard.turn(rates=rates, visibility=30)).leases
    await shard.transport.ack(lease)
    rewind_clock(shard)

    assert 0 < (await shard.turn(rates=rates, visibility=30)).wait_ms <= MINUTE_MS
    shard.redis.delete(shard.named("tat:"))
    assert 0 < (await shard.turn(rates=rates, visibility=30)).wait_ms <= MINUTE_MS
    _, free_us = shard.redis.get(shard.named("tat:group")).split()
    assert abs(shard.place("group")[1] * 1000 - int(free_us)) < 1


async def test_heartbeat_detects_clock_jump_on_idle_queue(shard: Shard):
    heartbeat = calls.worker.heartbeat(shard.prefix, "alive", {"pid": 7}, retention_ms=MINUTE_MS)
    await lease_one(shard, "leased", visibility=10)
    await shard.publish("due")
    await shard.transport.perform(heartbeat)
    last_token = shard.redis.get(shard.named("fence"))
    rewind_clock(shard)
    shard.redis.set(shard.named("fence"), last_token)
    assert await claim_groups(shard) == []

    await shard.transport.perform(heartbeat)

    assert await claim_groups(shard) == ["due"]
    assert shard.redis.pttl(shard.keys.lock("leased")) <= 10_000 + shard.clock_tolerance_ms


async def test_heartbeat_reports_clock_jump_and_removes_stale_workers(shard: Shard):
    async def heartbeat(worker: str) -> calls.worker.Heartbeat:
        return await shard.perform(
            calls.worker.heartbeat, worker, {"pid": 7}, retention_ms=MINUTE_MS
        )

    await lease_one(shard, "leased")
    await heartbeat("dead")
    assert (await heartbeat("alive")).clock_rollback_ms == 0
    rewind_clock(shard)
    await claim_groups(shard)

    reply = await heartbeat("alive")

    assert HOUR_MS - MINUTE_MS < reply.clock_rollback_ms <= HOUR_MS
    assert shard.redis.zrange(shard.named("workers"), 0, -1) == [b"alive"]
