"""Does every way of ending a delivery do what it says, once, and only for the lease's holder?"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import pytest

from groupqueue.core import calls
from groupqueue.core.calls import Preference, Settlement
from groupqueue.core.messages import Lease
from groupqueue.core.operations.integrity import audit_queue
from groupqueue.exceptions import StaleLease
from tests.transport.envelopes import stat
from tests.transport.shards import Shard

Ending = Callable[[Shard, Lease], Awaitable[object]]

ENDINGS: dict[str, Ending] = {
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
OTHER_ENDINGS: dict[str, Ending] = {
    "recover": lambda shard, lease: shard.transport.recover("worker", 0),
    "release": lambda shard, lease: shard.perform(calls.release, "group"),
    "purge": lambda shard, lease: shard.perform(calls.purge, ["group"]),
}


# How a lease can be lost, and what its holder is told.
LOSSES: dict[str, tuple[str, Callable[[Shard], object]]] = {
    "it ran out": ("stale", lambda shard: shard.redis.delete(shard.keys.lock("group"))),
    "another message is the head": (
        "moved",
        lambda shard: shard.redis.lpop(shard.keys.fifo("group")),
    ),
    "no message is left": ("moved", lambda shard: shard.redis.delete(shard.keys.fifo("group"))),
}


async def test_failure_02_an_older_token_settles_nothing_and_changes_no_key(shard: Shard):
    for name, end in ENDINGS.items():
        with shard.row(name):
            await shard.publish("group", b"1", b"2")
            stale = await shard.claim()
            shard.expire_lease("group")
            holder = await shard.claim()
            before = shard.dump()

            with pytest.raises(StaleLease) as refusal:
                await end(shard, stale)

            assert shard.dump() == before
            assert (refusal.value.lease, refusal.value.word) == (stale, "stale")
            # Not OutcomeUnknown, which a repeated call would raise.
            assert type(refusal.value) is StaleLease
            assert await shard.transport.ack(holder) == 1


async def test_a_lease_that_is_lost_otherwise_settles_nothing_either(shard: Shard):
    for loss, (word, lose) in LOSSES.items():
        for name, end in ENDINGS.items():
            with shard.row((loss, name)):
                await shard.publish("group", b"1", b"2")
                lease = await shard.claim()
                lose(shard)
                before = shard.dump()

                with pytest.raises(StaleLease) as refusal:
                    await end(shard, lease)

                assert shard.dump() == before
                assert refusal.value.word == word


async def test_every_ending_repeated_has_one_effect(shard: Shard):
    for name, end in ENDINGS.items():
        with shard.row(name):
            await shard.publish("group", b"1", b"2", b"3")
            lease = await shard.claim()
            await end(shard, lease)
            before = shard.dump(without="wake")

            with pytest.raises(StaleLease):
                await end(shard, lease)

            # A turn that finds a group due may pass on a hint, which carries no work.
            assert shard.dump(without="wake") == before


async def test_failure_03_every_ending_frees_the_lock_and_the_holder(shard: Shard):
    for name, end in (ENDINGS | OTHER_ENDINGS).items():
        for batch in (1, 2):
            with shard.row((name, batch)):
                await shard.publish("group", b"1", b"2", b"3")
                [lease] = (await shard.turn(batch=batch)).leases

                await end(shard, lease)

                assert not shard.redis.exists(
                    shard.keys.lock("group"), shard.named("holders"), shard.named("batch:group")
                )
                # And nothing else is left that would keep the group, or a worker, waiting.
                assert (await shard.follow(audit_queue(shard.prefix, limit=1000))).faults == ()


async def test_ack_pops_the_head_once_and_says_what_is_left(shard: Shard):
    await shard.publish("group", b"1", b"2", b"3")
    first = await shard.claim()
    assert await shard.transport.ack(first) == 2
    second = await shard.claim()

    with pytest.raises(StaleLease):
        await shard.transport.ack(first)

    assert (second.payload, second.deliveries, second.failures) == (b"2", 1, 0)
    assert await shard.transport.ack(second) == 1


async def test_failure_11_nack_with_a_delay_parks_the_group_by_the_servers_clock(shard: Shard):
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


async def test_failure_11_a_failed_head_keeps_its_place_through_many_retries(shard: Shard):
    await shard.publish("group", b"1", b"2")
    for attempt in range(1, 6):
        lease = await shard.claim()
        assert (lease.payload, lease.deliveries, lease.failures) == (b"1", attempt, attempt - 1)
        assert await shard.transport.nack(lease) == 2

    await shard.transport.ack(await shard.claim())
    assert (await shard.claim()).payload == b"2"


async def test_the_last_error_is_kept_until_the_head_leaves(shard: Shard):
    await shard.publish("group", b"1", b"2")
    for error, kept in (
        ("first", "first"),
        ("x" * 100_000, "x" * 1000),
        ("ünd \ud800 zwei", "ünd ? zwei"),
    ):
        await shard.transport.nack(await shard.claim(), error=error)
        assert shard.redis.hget(shard.named("errors"), "group").decode() == kept

    await shard.transport.ack(await shard.claim())

    assert not shard.redis.exists(*map(shard.named, ("errors", "failures", "attempts")))


async def test_crashes_failures_and_releases_are_counted_apart(shard: Shard):
    async def crash() -> None:
        await shard.claim()
        shard.expire_lease("group")

    await shard.publish("group", b"1", b"2")
    await crash()
    await shard.transport.nack(await shard.claim())
    await crash()
    # A release takes its own delivery back, and none before it.
    for _ in range(2):
        lease = await shard.claim()
        assert (lease.deliveries, lease.failures, lease.crashes) == (4, 1, 2)
        assert await shard.transport.settle(Settlement.release(lease)) == 2

    await shard.transport.ack(await shard.claim())
    following = await shard.claim()
    assert (following.deliveries, following.failures, following.crashes) == (1, 0, 0)


async def test_dead_sets_the_head_aside_with_all_that_is_known_of_it(shard: Shard):
    await shard.publish("group", b"bad", b"good", priority=3)
    await shard.transport.nack(await shard.claim(), error="before")
    lease = await shard.claim()
    [element] = shard.redis.lrange(shard.keys.fifo("group"), 0, 0)

    assert await shard.transport.settle(Settlement.dead(lease, "rejected", "boom: ü")) == 1

    [(_, letter)] = shard.redis.xrange(shard.named("dead"))
    assert letter == {
        b"group": b"group",
        b"tier": b"3",
        b"element": element,
        b"reason": b"rejected",
        b"error": "boom: ü".encode(),
        b"deliveries": b"2",
        b"failures": b"2",
    }
    following = await shard.claim()
    assert (following.payload, following.deliveries, following.failures) == (b"good", 1, 0)


async def test_poison_is_set_aside_with_no_failure_more(shard: Shard):
    await shard.publish("group")
    for _ in range(3):
        await shard.claim()
        shard.expire_lease("group")

    assert await shard.transport.settle(Settlement.dead(await shard.claim(), "poison")) == 0

    [(_, letter)] = shard.redis.xrange(shard.named("dead"))
    assert (letter[b"deliveries"], letter[b"failures"]) == (b"4", b"0")
    # The group is drained.
    assert shard.places("group") == []
    assert not shard.redis.exists(shard.named("prio"), shard.named("attempts"))


async def test_halt_holds_the_group_with_its_order_intact(shard: Shard):
    await shard.publish("group", b"1", b"2")

    left = await shard.transport.settle(
        Settlement.halt(await shard.claim(), "max_attempts", "boom")
    )

    assert left == shard.depth("group") == 2
    assert shard.place("group") == (0, float("inf"))
    assert await shard.claim() is None
    kind, _, reason = shard.redis.hget(shard.named("paused"), "group").decode().split(" ", 2)
    assert (kind, reason) == ("halted", "max_attempts")
    assert shard.redis.hget(shard.named("errors"), "group") == b"boom"


async def test_settlements_of_one_turn_are_answered_one_by_one_and_counted(shard: Shard):
    await shard.publish_many([(group, b"1", 0) for group in "abcdefg" for _ in range(2)])
    a, b, c, d, e, f, g = await shard.claim_all()
    shard.expire_lease("f")
    shard.redis.lpop(shard.keys.fifo("e"))

    turned = await shard.turn(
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

    told = [("ok", 1), ("ok", 2), ("ok", 2), ("ok", 1), ("moved", 0), ("stale", 0), ("ok", 2)]
    assert turned.settled == [*told, ("stale", 0)]
    counted = dict.fromkeys(("acked", "retried", "released", "dead", "halted"), 1)
    counted |= {"published": 14, "delivered": 7}
    stats = shard.redis.hgetall(shard.named("stats"))
    assert {name.decode(): int(value) for name, value in stats.items()} == counted


async def test_settling_keeps_the_urgent_first_within_the_same_turn(shard: Shard):
    await shard.publish("low", b"1")
    await shard.publish("high", b"1", b"2", priority=4)
    low, high = await shard.claim_all()

    turned = await shard.turn(
        Settlement.release(low), Settlement.ack(high), want=1, preference=Preference(preferred=1)
    )

    assert [lease.group for lease in turned.leases] == ["high"]


async def test_the_backlog_counts_what_every_tier_still_holds(shard: Shard):
    await shard.publish_many([(f"{tier}", b"1", tier) for tier in (0, 0, 0, 4, 4)])
    low, high = await shard.claim_all()
    await shard.transport.ack(low)
    await shard.transport.settle(Settlement.dead(high, "x"))

    assert shard.redis.hgetall(shard.named("backlog")) == {b"0": b"2", b"4": b"1"}


async def test_elements_that_are_no_messages_can_still_be_set_aside(shard: Shard):
    shard.redis.rpush(shard.keys.fifo("edited"), b"", b"short", b"\xff" * 80)
    shard.redis.hset(shard.named("prio"), "edited", 0)
    shard.make_due("edited", 0)

    set_aside = []
    while lease := await shard.claim():
        set_aside.append(lease.payload)
        await shard.transport.settle(Settlement.dead(lease, "corrupt"))

    assert set_aside == [b"", b"short", b"\xff" * 80]
    assert stat(shard, "dead") == 3
