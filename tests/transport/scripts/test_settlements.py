"""Tests for settlement outcomes and their fencing."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import pytest

from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.calls.worker import Preference
from groupqueue.core.messages import Lease
from groupqueue.core.operations.integrity import audit_queue
from groupqueue.exceptions import StaleLease
from tests.transport.envelopes import stat
from tests.transport.shards import Shard

EndLease = Callable[[Shard, Lease], Awaitable[object]]

SETTLE_METHODS: dict[str, EndLease] = {
    "ack": lambda shard, lease: shard.transport.ack(lease),
    "nack": lambda shard, lease: shard.transport.nack(lease, 5),
    "settle ack": lambda shard, lease: shard.transport.settle(Settlement.ack(lease)),
    "settle retry": lambda shard, lease: shard.transport.settle(Settlement.retry(lease, 0)),
    "settle release": lambda shard, lease: shard.transport.settle(Settlement.release(lease)),
    "settle dead": lambda shard, lease: shard.transport.settle(Settlement.dead(lease, "why")),
    "settle halt": lambda shard, lease: shard.transport.settle(Settlement.halt(lease, "why")),
    "settle dead group": lambda shard, lease: shard.transport.settle(
        Settlement.dead_group(lease, "why")
    ),
}
# Ways in which a lease ends without a settlement.
REVOKE_METHODS: dict[str, EndLease] = {
    "recover": lambda shard, lease: shard.transport.recover("worker", 0),
    "release": lambda shard, lease: shard.perform(calls.operations.release, "group"),
    "purge": lambda shard, lease: shard.perform(calls.operations.purge, ["group"]),
}


# Ways to lose a lease, with the status that its holder receives.
LOSSES: dict[str, tuple[str, Callable[[Shard], object]]] = {
    "lease expired": ("stale", lambda shard: shard.redis.delete(shard.keys.lock("group"))),
    "another message is the head": (
        "moved",
        lambda shard: shard.redis.lpop(shard.keys.fifo("group")),
    ),
    "no message is left": ("moved", lambda shard: shard.redis.delete(shard.keys.fifo("group"))),
}


@pytest.mark.failure_mode(row=2)
async def test_settlement_with_a_stale_token_is_rejected(shard: Shard):
    for name, end_lease in SETTLE_METHODS.items():
        with shard.row(name):
            await shard.publish("group", b"1", b"2")
            stale = await shard.claim()
            shard.expire_lease("group")
            holder = await shard.claim()
            before = shard.dump()

            with pytest.raises(StaleLease) as excinfo:
                await end_lease(shard, stale)

            assert shard.dump() == before
            assert (excinfo.value.lease, excinfo.value.code) == (stale, "stale")
            # A retried call would raise OutcomeUnknown instead.
            assert type(excinfo.value) is StaleLease
            assert await shard.transport.ack(holder) == 1


async def test_lost_lease_cannot_be_settled(shard: Shard):
    for loss, (status, lose) in LOSSES.items():
        for name, end_lease in SETTLE_METHODS.items():
            with shard.row((loss, name)):
                await shard.publish("group", b"1", b"2")
                lease = await shard.claim()
                lose(shard)
                before = shard.dump()

                with pytest.raises(StaleLease) as excinfo:
                    await end_lease(shard, lease)

                assert shard.dump() == before
                assert excinfo.value.code == status


async def test_repeated_settlement_has_no_effect(shard: Shard):
    for name, end_lease in SETTLE_METHODS.items():
        with shard.row(name):
            await shard.publish("group", b"1", b"2", b"3")
            lease = await shard.claim()
            await end_lease(shard, lease)
            before = shard.dump(without="wake")

            with pytest.raises(StaleLease):
                await end_lease(shard, lease)

            # A fetch that finds a due group may add a wake-up signal.
            assert shard.dump(without="wake") == before


@pytest.mark.failure_mode(row=3)
async def test_ending_lease_deletes_lock_and_holder(shard: Shard):
    for name, end_lease in (SETTLE_METHODS | REVOKE_METHODS).items():
        for batch in (1, 2):
            with shard.row((name, batch)):
                await shard.publish("group", b"1", b"2", b"3")
                [lease] = (await shard.turn(batch=batch)).leases

                await end_lease(shard, lease)

                assert not shard.redis.exists(
                    shard.keys.lock("group"), shard.named("holders"), shard.named("batch:group")
                )
                # No other state remains that could block the group or a worker.
                assert (await shard.follow(audit_queue(shard.prefix, limit=1000))).faults == ()


async def test_ack_removes_the_first_message_and_returns_the_number_of_remaining_messages(
    shard: Shard,
):
    await shard.publish("group", b"1", b"2", b"3")
    first = await shard.claim()
    assert await shard.transport.ack(first) == 2
    second = await shard.claim()

    with pytest.raises(StaleLease):
        await shard.transport.ack(first)

    assert (second.payload, second.deliveries, second.failures) == (b"2", 1, 0)
    assert await shard.transport.ack(second) == 1


@pytest.mark.failure_mode(row=11)
async def test_nack_delay_uses_server_clock(shard: Shard):
    await shard.publish("group", b"1", b"2")
    lease = await shard.claim()
    before = shard.now_ms()
    await shard.transport.nack(lease, 1200.5)
    after = shard.now_ms()

    _, score = shard.place("group")
    assert before + 1_200_500 - 1 <= score <= after + 1_200_500
    assert await shard.claim() is None
    shard.make_due("group", 0)
    assert (await shard.claim()).payload == b"1"


@pytest.mark.failure_mode(row=11)
async def test_retried_message_stays_first_in_its_group(shard: Shard):
    await shard.publish("group", b"1", b"2")
    for attempt in range(1, 6):
        lease = await shard.claim()
        assert (lease.payload, lease.deliveries, lease.failures) == (b"1", attempt, attempt - 1)
        assert await shard.transport.nack(lease) == 2

    await shard.transport.ack(await shard.claim())
    assert (await shard.claim()).payload == b"2"


async def test_last_error_is_kept_until_the_failed_message_is_removed(shard: Shard):
    await shard.publish("group", b"1", b"2")
    for error, stored in (
        ("first", "first"),
        ("x" * 100_000, "x" * 1000),
        ("ünd \ud800 zwei", "ünd ? zwei"),
    ):
        await shard.transport.nack(await shard.claim(), error=error)
        assert shard.redis.hget(shard.named("errors"), "group").decode() == stored

    await shard.transport.ack(await shard.claim())

    assert not shard.redis.exists(*map(shard.named, ("errors", "failures", "attempts")))


async def test_crashes_failures_and_releases_are_counted_separately(shard: Shard):
    async def crash() -> None:
        await shard.claim()
        shard.expire_lease("group")

    await shard.publish("group", b"1", b"2")
    await crash()
    await shard.transport.nack(await shard.claim())
    await crash()
    # A release only undoes its own delivery.
    for _ in range(2):
        lease = await shard.claim()
        assert (lease.deliveries, lease.failures, lease.crashes) == (4, 1, 2)
        assert await shard.transport.settle(Settlement.release(lease)) == 2

    await shard.transport.ack(await shard.claim())
    next_lease = await shard.claim()
    assert (next_lease.deliveries, next_lease.failures, next_lease.crashes) == (1, 0, 0)


async def test_dead_letter_includes_error_and_counters(shard: Shard):
    await shard.publish("group", b"bad", b"good", priority=3)
    await shard.transport.nack(await shard.claim(), error="before")
    lease = await shard.claim()
    [element] = shard.redis.lrange(shard.keys.fifo("group"), 0, 0)

    assert await shard.transport.settle(Settlement.dead(lease, "rejected", "boom: ü")) == 1

    [(entry_id, dead_letter)] = shard.redis.xrange(shard.named("dead"))
    assert 0 < int(dead_letter.pop(b"order")) // 1000 <= int(entry_id.partition(b"-")[0]) + 1
    assert dead_letter == {
        b"group": b"group",
        b"tier": b"3",
        b"element": element,
        b"reason": b"rejected",
        b"error": "boom: ü".encode(),
        b"deliveries": b"2",
        b"failures": b"2",
    }
    next_lease = await shard.claim()
    assert (next_lease.payload, next_lease.deliveries, next_lease.failures) == (b"good", 1, 0)


async def test_crashes_do_not_increase_the_failure_count(shard: Shard):
    await shard.publish("group")
    for _ in range(3):
        await shard.claim()
        shard.expire_lease("group")

    assert await shard.transport.settle(Settlement.dead(await shard.claim(), "poison")) == 0

    [(_, dead_letter)] = shard.redis.xrange(shard.named("dead"))
    assert (dead_letter[b"deliveries"], dead_letter[b"failures"]) == (b"4", b"0")
    # The group is drained.
    assert shard.places("group") == []
    assert not shard.redis.exists(shard.named("prio"), shard.named("attempts"))


async def test_halt_blocks_group_and_keeps_messages(shard: Shard):
    await shard.publish("group", b"1", b"2")

    remaining = await shard.transport.settle(
        Settlement.halt(await shard.claim(), "max_attempts", "boom")
    )

    assert remaining == shard.depth("group") == 2
    assert shard.place("group") == (0, float("inf"))
    assert await shard.claim() is None
    kind, _, reason = shard.redis.hget(shard.named("paused"), "group").decode().split(" ", 2)
    assert (kind, reason) == ("halted", "max_attempts")
    assert shard.redis.hget(shard.named("errors"), "group") == b"boom"


async def test_fetch_reports_and_counts_each_settlement(shard: Shard):
    await shard.publish_many([(group, b"1", 0) for group in "abcdefg" for _ in range(2)])
    a, b, c, d, e, f, g = await shard.claim_all()
    shard.expire_lease("f")
    shard.redis.lpop(shard.keys.fifo("e"))

    result = await shard.turn(
        Settlement.ack(a),
        Settlement.retry(b, 60, "boom"),
        Settlement.release(c),
        Settlement.dead(d, "rejected"),
        Settlement.ack(e),
        Settlement.ack(f),
        Settlement.halt(g, "why"),
        Settlement.ack(a),
        want=0,
    )

    expected = [("ok", 1), ("ok", 2), ("ok", 2), ("ok", 1), ("moved", 0), ("stale", 0), ("ok", 2)]
    assert result.settled == [*expected, ("stale", 0)]
    expected_stats = dict.fromkeys(("acked", "retried", "released", "dead", "halted"), 1)
    expected_stats |= {"published": 14, "delivered": 7}
    stats = shard.redis.hgetall(shard.named("stats"))
    assert {name.decode(): int(value) for name, value in stats.items()} == expected_stats


async def test_high_priority_group_is_claimed_again_by_the_fetch_that_settles_it(shard: Shard):
    await shard.publish("low", b"1")
    await shard.publish("high", b"1", b"2", priority=4)
    low, high = await shard.claim_all()

    result = await shard.turn(
        Settlement.release(low), Settlement.ack(high), want=1, preference=Preference(preferred=1)
    )

    assert [lease.group for lease in result.leases] == ["high"]


async def test_backlog_is_counted_per_tier(shard: Shard):
    await shard.publish_many([(f"{tier}", b"1", tier) for tier in (0, 0, 0, 4, 4)])
    low, high = await shard.claim_all()
    await shard.transport.ack(low)
    await shard.transport.settle(Settlement.dead(high, "x"))

    assert shard.redis.hgetall(shard.named("backlog")) == {b"0": b"2", b"4": b"1"}


async def test_corrupt_messages_can_be_dead_lettered(shard: Shard):
    shard.redis.rpush(shard.keys.fifo("edited"), b"", b"short", b"\xff" * 80)
    shard.redis.hset(shard.named("prio"), "edited", 0)
    shard.make_due("edited", 0)

    payloads = []
    while lease := await shard.claim():
        payloads.append(lease.payload)
        await shard.transport.settle(Settlement.dead(lease, "corrupt"))

    assert payloads == [b"", b"short", b"\xff" * 80]
    assert stat(shard, "dead") == 3
