"""Tests for concurrent groups, whose messages are leased individually."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable

import pytest

from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.codec import JSONCodec
from groupqueue.core.inspection.explanations import Explanation, decode_explanation
from groupqueue.core.inspection.snapshot import snapshot_decoder
from groupqueue.core.inspection.stored_messages import peek_decoder
from groupqueue.core.messages import EnvelopeOptions, Lease
from groupqueue.core.operations.groups import set_group_tier
from groupqueue.core.rate_limits import Rate, Rates
from groupqueue.exceptions import WrongKeyType
from tests.transport.envelopes import (
    audit,
    bodies,
    cancel,
    concurrent,
    held,
    leftover_keys,
    send,
    send_expired,
    set_due,
    stat,
)
from tests.transport.shards import Shard

LATER = "+36000000"


async def publish_concurrent(shard: Shard, count: int, width: int = 3) -> list[str]:
    """Publish messages 0, 1, … to `group`; return their ids."""
    return await send(shard, *(concurrent("group", b"%d" % n, width=width) for n in range(count)))


async def fetch(shard: Shard, want: int = 50) -> list[Lease]:
    return (await shard.turn(want=want)).leases


async def fetch_many(shard: Shard, count: int) -> list[Lease]:
    """Fetch repeatedly until `count` leases have been claimed."""
    leases: list[Lease] = []
    while len(leases) < count:
        leases += await fetch(shard, min(400, count - len(leases)))
    return leases


async def settle(shard: Shard, *settlements: Settlement, want: int = 0) -> list[Lease]:
    result = await shard.turn(*settlements, want=want)
    assert [settled.word for settled in result.settled] == ["ok"] * len(settlements)
    return result.leases


async def dead_letter_all(shard: Shard) -> None:
    """Claim and dead-letter all available messages."""
    await settle(shard, *(Settlement.dead(lease, "why") for lease in await fetch(shard)))


def in_flight(shard: Shard) -> int:
    return int(shard.redis.zcount(shard.named("places:group"), 1, 1))


def make_all_due(shard: Shard) -> None:
    """Make every group in the ready sets due."""
    for tier in range(5):
        for member in shard.redis.zrange(shard.keys.ready(tier), 0, -1):
            shard.redis.zadd(shard.keys.ready(tier), {member: 1})


def expire_all_leases(shard: Shard) -> None:
    """Expire the leases of all subgroups."""
    shard.redis.delete(*shard.redis.keys(shard.keys.lock("*")))
    make_all_due(shard)


async def explain(shard: Shard) -> Explanation:
    return await shard.perform(calls.inspection.explain, "group", decode_explanation)


# In flight ----------------------------------------------------------------------------------


async def test_in_flight_messages_are_limited_to_width(shard: Shard):
    await publish_concurrent(shard, 10, width=3)
    await shard.publish("other", b"other")

    # Other groups are served in between.
    leases = await fetch(shard, want=3)
    assert b"other" in bodies(leases)[:2]
    leases += await fetch(shard)

    group_leases = [lease for lease in leases if lease.group == "group"]
    assert bodies(group_leases) == [b"0", b"1", b"2"]
    assert len({lease.token for lease in leases}) == 4
    assert await fetch(shard) == []
    assert in_flight(shard) == 3


SETTLE_METHODS: dict[str, Callable[[Shard, Lease], Awaitable[object]]] = {
    "ack": lambda shard, lease: shard.transport.ack(lease),
    "nack": lambda shard, lease: shard.transport.nack(lease, 3600),
    "settle ack": lambda shard, lease: settle(shard, Settlement.ack(lease)),
    "settle retry": lambda shard, lease: settle(shard, Settlement.retry(lease, 3600, "boom")),
}


async def test_free_slot_goes_to_next_message(shard: Shard):
    for name, end_lease in SETTLE_METHODS.items():
        with shard.row(name):
            await publish_concurrent(shard, 6, width=2)
            first, second = await fetch(shard)

            for lease, next_message in ((second, b"2"), (first, b"3")):
                await end_lease(shard, lease)
                assert bodies(await fetch(shard)) == [next_message]
                assert in_flight(shard) == 2


async def test_retried_message_has_its_own_delivery_and_failure_counts(shard: Shard):
    await publish_concurrent(shard, 2, width=2)
    first, second = await fetch(shard)

    [redelivered] = await settle(
        shard, Settlement.retry(first, 0, "boom"), Settlement.ack(second), want=5
    )

    assert (redelivered.id, redelivered.deliveries, redelivered.failures, redelivered.crashes) == (
        first.id,
        2,
        1,
        0,
    )
    assert redelivered.token > second.token


async def test_retried_message_gets_a_free_slot_before_new_messages(shard: Shard):
    await publish_concurrent(shard, 5, width=2)
    first, second = await fetch(shard)
    [third] = await settle(shard, Settlement.retry(first, 3600, "boom"), want=1)
    assert third.payload == b"2"
    shard.redis.zadd(shard.keys.ready(0), {first.key: 1})
    assert await fetch(shard) == []

    [next_message] = await settle(shard, Settlement.ack(second), want=1)

    assert next_message.id == first.id


async def test_only_message_with_expired_lease_is_redelivered(shard: Shard):
    await publish_concurrent(shard, 3, width=3)
    first, second, third = await fetch(shard)
    assert await shard.transport.renew([first, second, third], 300) == []
    await settle(shard, Settlement.ack(first), Settlement.ack(third))
    expire_all_leases(shard)

    [redelivered] = await fetch(shard)

    assert (redelivered.id, redelivered.deliveries, redelivered.crashes) == (second.id, 2, 1)
    assert in_flight(shard) == 1
    # The older token changes nothing.
    before = shard.dump()
    result = await shard.turn(Settlement.ack(second), want=0)
    assert [settled.word for settled in result.settled] == ["stale"]
    assert await shard.transport.renew([second], 60) == [second]
    assert shard.dump() == before


async def test_recover_releases_subgroup_leases(shard: Shard):
    await publish_concurrent(shard, 5, width=3)
    leases = await fetch(shard)

    assert await shard.transport.recover("worker", leases[0].token) == 2

    assert in_flight(shard) == 1
    redelivered = await fetch(shard)
    assert sorted(bodies(redelivered)) == [b"1", b"2"]
    assert [lease.deliveries for lease in redelivered] == [1, 1]


async def test_subgroups_share_rate_limit_and_are_not_batched(shard: Shard):
    await publish_concurrent(shard, 10, width=8)

    leases = (await shard.turn(rates=Rates(group=Rate(3_600_000_000, 3)), batch=5)).leases

    assert bodies(leases) == [b"0", b"1", b"2"]
    assert [lease.rest for lease in leases] == [(), (), ()]


async def test_concurrent_group_delivers_due_scheduled_messages_and_drops_expired_ones(
    shard: Shard,
):
    later, brief = EnvelopeOptions(width=3, due=LATER), EnvelopeOptions(width=2, expires_ms=1)
    [old] = await send_expired(shard, concurrent("group")._replace(options=brief))
    ids = await send(
        shard, *(concurrent("group", b"%d" % n)._replace(options=later) for n in range(4))
    )
    set_due(shard, *ids)

    result = await shard.turn()

    assert bodies(result.leases) == [b"0", b"1", b"2"]
    assert [(removed.group, removed.id) for removed in result.expired] == [("group", old)]


async def test_width_is_reset_when_group_drains(shard: Shard):
    await publish_concurrent(shard, 7, width=3)

    handled: list[bytes] = []
    settlements: list[Settlement] = []
    while leases := await settle(shard, *settlements, want=50):
        handled += bodies(leases)
        settlements = [Settlement.ack(lease) for lease in reversed(leases)]

    assert handled == [b"%d" % number for number in range(7)]
    assert leftover_keys(shard) == set()
    await shard.publish("group", b"1", b"2")
    assert bodies(await fetch(shard)) == [b"1"]


async def test_removing_the_last_message_of_a_concurrent_group_leaves_no_group_keys(shard: Shard):
    with shard.row("expired"):
        brief = EnvelopeOptions(width=2, expires_ms=1)
        await send_expired(shard, concurrent("group")._replace(options=brief))
        assert await fetch(shard) == []
        assert leftover_keys(shard) == set()
    with shard.row("skipped"):
        [identifier] = await publish_concurrent(shard, 1)
        assert await shard.perform(calls.dead_letters.skip, "group", identifier) == "ok"
        assert leftover_keys(shard) == {"dead"}
    with shard.row("cancelled"):
        options = EnvelopeOptions(width=2, hold=True, due=LATER)
        [identifier] = await send(shard, concurrent("group")._replace(options=options))
        assert await cancel(shard, identifier) == "ok"
        assert leftover_keys(shard) == set()
    with shard.row("dead-lettered with its group"):
        await publish_concurrent(shard, 5, width=2)
        first, second = await fetch(shard)
        await settle(shard, Settlement.dead_group(first, "why"))
        await settle(shard, Settlement.ack(second), want=5)
        dead_letters = [dead_letter for _, dead_letter in shard.redis.xrange(shard.named("dead"))]
        assert [dead_letter[b"element"][58:] for dead_letter in dead_letters] == [
            b"0",
            b"2",
            b"3",
            b"4",
        ]
        assert {dead_letter[b"group"] for dead_letter in dead_letters} == {b"group"}
        assert leftover_keys(shard) == {"dead"}


# Widths -------------------------------------------------------------------------------------


async def test_group_becomes_concurrent_only_after_its_current_lease_ends(shard: Shard):
    await shard.publish("group", b"plain", b"more")
    [lease] = await fetch(shard)
    await publish_concurrent(shard, 1)
    await shard.perform(calls.operations.pause, "group", "why")
    await shard.perform(calls.operations.resume, "group")
    await send(shard, concurrent("group", width=5))
    audit(shard)
    assert await fetch(shard) == []

    assert bodies(await settle(shard, Settlement.ack(lease), want=5)) == [b"more", b"0", b"1"]

    # A message published without a width keeps the group concurrent.
    await shard.publish("group", b"last")
    assert bodies(await fetch(shard)) == [b"last"]


async def test_first_message_keeps_its_counters_when_group_becomes_concurrent(shard: Shard):
    await shard.publish("group", b"tried")
    failed = Settlement.retry(await shard.claim(), 0, "boom").with_details("topic", "traceback")
    await settle(shard, failed)
    await shard.claim()
    shard.expire_lease("group")
    await publish_concurrent(shard, 1)

    redelivered, new = await fetch(shard)

    assert (redelivered.deliveries, redelivered.failures, redelivered.crashes) == (3, 1, 1)
    assert (new.deliveries, new.failures) == (1, 0)
    await settle(shard, Settlement.ack(redelivered), Settlement.ack(new))
    assert leftover_keys(shard) == set()


async def test_increased_width_applies_immediately(shard: Shard):
    await publish_concurrent(shard, 4, width=2)
    first, _ = await fetch(shard)
    await settle(shard, Settlement.retry(first, 0, "boom"), want=1)
    shard.redis.delete(shard.named("wake"))

    await send(shard, concurrent("group", b"4", width=4))

    assert shard.redis.llen(shard.named("wake")) == 1
    assert len(await fetch(shard)) == 2
    audit(shard)


async def test_raising_the_width_runs_pending_retries_before_new_messages(shard: Shard):
    await publish_concurrent(shard, 6, width=3)
    leases = await fetch(shard)
    await settle(shard, *(Settlement.retry(lease, 3600, "boom") for lease in leases))
    await send(shard, concurrent("group", b"6", width=2))
    assert bodies(await fetch(shard)) == [b"3", b"4"]
    for lease in leases:
        shard.redis.zadd(shard.keys.ready(0), {lease.key: 1})
    assert await fetch(shard) == []

    await send(shard, concurrent("group", b"7", width=4))

    assert sorted(bodies(await fetch(shard))) == [b"0", b"1"]


async def test_reduced_width_lets_active_leases_finish(shard: Shard):
    await publish_concurrent(shard, 6, width=3)
    leases = await fetch(shard)
    await send(shard, concurrent("group", b"6", width=1))

    assert await settle(shard, Settlement.ack(leases[0]), want=5) == []
    assert await settle(shard, Settlement.ack(leases[1]), want=5) == []
    assert bodies(await settle(shard, Settlement.ack(leases[2]), want=5)) == [b"3"]


async def test_width_one_does_not_make_group_concurrent(shard: Shard):
    await send(shard, concurrent("group", width=1))

    [lease] = await fetch(shard)

    assert lease.lane == ""
    assert not shard.redis.exists(shard.named("wide"), shard.named("paused"))


async def test_held_message_waits_until_due_even_if_it_raises_the_group_concurrency_limit(
    shard: Shard,
):
    await publish_concurrent(shard, 1, width=2)
    await fetch(shard)
    options = EnvelopeOptions(width=4, hold=True, due=LATER)

    await send(shard, concurrent("group")._replace(options=options))

    assert shard.place("group")[1] > shard.now_ms() + 30_000_000
    audit(shard)


# Dead letters, halts and pauses -----------------------------------------------------------------


async def test_redrive_restores_the_concurrency_limit_of_an_empty_group(shard: Shard):
    await publish_concurrent(shard, 3, width=4)
    await dead_letter_all(shard)
    dead_letters = [dead_letter for _, dead_letter in shard.redis.xrange(shard.named("dead"))]
    assert {(dead_letter[b"group"], dead_letter[b"width"]) for dead_letter in dead_letters} == {
        (b"group", b"4")
    }
    assert not shard.redis.exists(shard.named("wide"))
    # The width is restored even if only some of the dead letters have one.
    await shard.publish("group", b"plain")
    await dead_letter_all(shard)

    assert await shard.redrive() == 4

    assert shard.redis.hget(shard.named("wide"), "group") == b"4"
    assert bodies(await fetch(shard)) == [b"0", b"1", b"2", b"plain"]


async def test_redrive_keeps_the_concurrency_limit_of_a_non_empty_group(shard: Shard):
    for width in (None, b"5"):
        with shard.row(width):
            await publish_concurrent(shard, 2, width=2)
            await dead_letter_all(shard)
            if width:
                await publish_concurrent(shard, 1, width=5)
                await fetch(shard)
            else:
                await shard.publish("group", b"strict")

            assert await shard.redrive() == 2

            assert shard.redis.hget(shard.named("wide"), "group") == width
            assert len(await fetch(shard)) == (2 if width else 1)


async def test_halt_affects_only_one_message(shard: Shard):
    await publish_concurrent(shard, 4, width=2)
    first, second = await fetch(shard)

    [third] = await settle(shard, Settlement.halt(first, "max_attempts", "boom"), want=5)
    [fourth] = await settle(shard, Settlement.ack(second), Settlement.ack(third), want=5)
    assert bodies([third, fourth]) == [b"2", b"3"]
    assert await settle(shard, Settlement.ack(fourth), want=5) == []

    assert await shard.perform(calls.operations.resume, "group")
    [redelivered] = await fetch(shard)
    assert (redelivered.id, redelivered.failures) == (first.id, 0)
    # A halted message can also be skipped.
    await settle(shard, Settlement.halt(redelivered, "why", "boom"))
    assert await shard.perform(calls.dead_letters.skip, "group", redelivered.id) == "ok"
    assert stat(shard, "dead") == 1
    assert leftover_keys(shard) == {"dead"}


async def test_skipping_a_halted_message_wakes_a_worker(shard: Shard):
    await publish_concurrent(shard, 2, width=2)
    first, _ = await fetch(shard)
    await publish_concurrent(shard, 1, width=1)
    await settle(shard, Settlement.halt(first, "why", "boom"))
    shard.redis.delete(shard.named("wake"))

    await shard.perform(calls.dead_letters.skip, "group", first.id)

    assert shard.redis.llen(shard.named("wake")) == 1


async def test_paused_group_delivers_no_messages(shard: Shard):
    await publish_concurrent(shard, 4, width=2)
    first, second = await fetch(shard)
    await shard.perform(calls.operations.pause, "group", "why")

    assert await settle(shard, Settlement.ack(first), Settlement.retry(second, 0), want=5) == []

    await shard.perform(calls.operations.resume, "group")
    make_all_due(shard)  # Skip the recheck delay.
    assert sorted(bodies(await fetch(shard))) == [b"1", b"2"]


async def test_resuming_a_concurrent_group_delivers_messages_that_are_waiting_for_a_retry(
    shard: Shard,
):
    await publish_concurrent(shard, 3, width=2)
    first, second = await fetch(shard)
    await shard.perform(calls.operations.pause, "group", "why")
    await settle(shard, Settlement.retry(first, 0, "boom"), Settlement.retry(second, 0, "boom"))
    for _ in range(3):
        assert await fetch(shard) == []

    await shard.perform(calls.operations.resume, "group")

    assert sorted(bodies(await fetch(shard))) == [b"0", b"1"]
    audit(shard)


async def test_expired_lease_frees_its_slot_while_group_is_paused(shard: Shard):
    await publish_concurrent(shard, 1, width=2)
    await fetch(shard)
    expire_all_leases(shard)
    await shard.perform(calls.operations.pause, "group", "why")

    assert await fetch(shard) == []

    assert in_flight(shard) == 0


# Operators --------------------------------------------------------------------------------------


async def test_set_tier_applies_to_subgroups(shard: Shard):
    await publish_concurrent(shard, 4, width=2)
    first, second = await fetch(shard)

    assert (await shard.perform(calls.operations.set_tier, "group", 4)).is_known
    await settle(shard, Settlement.retry(first, 0, "boom"))

    assert {lease.priority for lease in await fetch(shard)} == {4}
    assert shard.redis.hget(shard.named("backlog"), "4") == b"4"
    assert shard.redis.hget(shard.named("backlog"), "0") == b"0"
    # The tier persists while any subgroup remains.
    await settle(shard, Settlement.ack(second))
    await dead_letter_all(shard)
    await send(shard, concurrent("group")._replace(tier=1))
    assert (await explain(shard)).group.tier == 4
    assert {lease.priority for lease in await fetch(shard)} == {4}
    audit(shard)


async def test_set_tier_and_resume_work_on_a_concurrent_group_with_over_1000_started_messages(
    sync_shard: Shard,
):
    shard = sync_shard
    await publish_concurrent(shard, 1001, width=350)
    for _ in range(4):
        leases = await fetch_many(shard, 250)
        await settle(shard, *(Settlement.retry(lease, 3600, "boom") for lease in leases))
    [last] = await fetch(shard)
    await settle(shard, Settlement.halt(last, "why", "boom"))

    assert await shard.follow(set_group_tier(shard.prefix, "group", 4))
    assert set(shard.redis.hvals(shard.named("prio"))) == {b"4"}
    assert shard.redis.zcard(shard.keys.ready(4)) == 1001
    assert shard.redis.hget(shard.named("backlog"), "4") == b"1001"

    assert await shard.perform(calls.operations.resume, "group")
    assert [lease.id for lease in await fetch(shard)] == [last.id]


async def test_release_ends_all_subgroup_leases(shard: Shard):
    for width in (3, 1000):
        with shard.row(width):
            await publish_concurrent(shard, width + 1, width=width)
            leases = await fetch_many(shard, width)

            assert await shard.perform(calls.operations.release, "group")

            assert in_flight(shard) == 0
            redelivered = await fetch(shard)
            assert {lease.deliveries for lease in redelivered} == {1}
            assert min(lease.token for lease in redelivered) > max(lease.token for lease in leases)


async def test_purge_deletes_subgroups(shard: Shard):
    await publish_concurrent(shard, 6, width=2)
    first, _ = await fetch(shard)
    await settle(shard, Settlement.retry(first, 3600, "boom"), want=5)

    assert await shard.perform(calls.operations.purge, ["group"]) == (1, 6)

    assert leftover_keys(shard) == set()


async def test_explain_inspect_and_peek_support_concurrent_groups(shard: Shard):
    ids = await publish_concurrent(shard, 5, width=2)
    await fetch(shard)

    explanation = await explain(shard)
    snapshot = await shard.perform(calls.inspection.inspect, 20, snapshot_decoder(20))

    assert explanation.state == "leased"
    assert (explanation.group.width, explanation.group.in_flight, explanation.group.depth) == (
        2,
        2,
        3,
    )
    assert re.findall(r"\d+", explanation.reason) == ["2", "2", "3"]
    shown = [(view.group, view.head_id, view.is_started) for view in snapshot.leased]
    assert shown == [("group", ids[0], True), ("group", ids[1], True)]
    # Peek lists subgroups before waiting messages.
    for start, limit in ((0, 20), (1, 2), (3, 5)):
        call = calls.inspection.peek(shard.prefix, "group", start, limit, peek_decoder(JSONCodec()))
        page = await shard.transport.perform(call)
        assert (page.depth, [message.id for message in page.messages]) == (5, ids[start:][:limit])


async def test_explain_describes_a_group_whose_messages_are_all_in_progress(shard: Shard):
    await publish_concurrent(shard, 4, width=4)
    parked, halted, *_ = await fetch(shard)
    await settle(
        shard, Settlement.retry(parked, 3600, "boom"), Settlement.halt(halted, "why", "boom")
    )

    explanation = await explain(shard)

    assert explanation.state == "leased"
    # In flight, width, waiting, parked and halted.
    assert re.findall(r"\d+", explanation.reason) == ["2", "4", "0", "1", "1"]
    assert (explanation.group.started, explanation.group.halted, explanation.group.depth) == (
        4,
        1,
        0,
    )


# Corrupt state ----------------------------------------------------------------------------


async def test_corrupt_message_frees_its_slot_when_dead_lettered(shard: Shard):
    for junk in (b"", b"junk", b"x" * 31, b"\xff"):
        with shard.row(junk):
            await publish_concurrent(shard, 4, width=2)
            for index in (0, 1):
                shard.redis.lset(shard.keys.fifo("group"), index, junk)

            handled = []
            while leases := await fetch(shard):
                assert len(leases) <= 2
                handled += bodies(leases)
                await settle(shard, *(Settlement.dead(lease, "corrupt") for lease in leases))

            assert sorted(handled) == sorted([junk, junk, b"2", b"3"])
            assert leftover_keys(shard) == {"dead"}
            dead_letters = [
                dead_letter for _, dead_letter in shard.redis.xrange(shard.named("dead"))
            ]
            assert [dead_letter[b"group"] for dead_letter in dead_letters] == [b"group"] * 4


async def test_corrupt_in_progress_message_can_be_skipped(shard: Shard):
    await publish_concurrent(shard, 2, width=2)
    shard.redis.lset(shard.keys.fifo("group"), 0, b"junk")
    for lease in await fetch(shard):
        await settle(shard, Settlement.halt(lease, "why", "boom"))

    assert await shard.perform(calls.dead_letters.skip, "group", "junk") == "ok"

    assert shard.redis.zcard(shard.named("places:group")) == 1


async def test_operations_on_a_corrupt_concurrent_group_do_not_affect_other_groups(shard: Shard):
    for build, *arguments in (
        (calls.operations.purge, ["group"]),
        (calls.operations.release, "group"),
        (calls.operations.set_tier, "group", 3),
        (calls.operations.resume, "group"),
    ):
        with shard.row(build.__name__):
            await shard.publish("other", b"1", b"2")
            other = await shard.claim()
            await publish_concurrent(shard, 3)
            await shard.perform(calls.operations.pause, "other", "why")
            score = 3 if build is calls.operations.resume else 1
            shard.redis.zadd(shard.named("places:group"), {"other": score})
            position = shard.place("other")

            await shard.perform(build, *arguments)

            assert shard.place("other") == position
            assert shard.redis.hexists(shard.named("paused"), "other")
            assert await shard.transport.ack(other) == 1
            if build is calls.operations.purge:
                assert not shard.redis.exists(shard.named("wide"), shard.named("places:group"))


async def test_missing_message_list_does_not_cause_busy_loop(shard: Shard):
    for has_wrong_type in (False, True):
        with shard.row(has_wrong_type):
            await publish_concurrent(shard, 2)
            shard.redis.delete(shard.keys.fifo("group"))
            if has_wrong_type:
                shard.redis.set(shard.keys.fifo("group"), "foreign")

            result = await shard.turn()

            assert result.leases == []
            assert result.wait_ms != 0
            assert shard.redis.exists(shard.named("wide")) == has_wrong_type


async def test_no_message_is_lost_if_a_subgroup_key_has_the_wrong_type(shard: Shard):
    [identifier] = await publish_concurrent(shard, 1)
    key = b"%s\xff%s" % (shard.keys.fifo("group").encode(), identifier.encode())
    shard.redis.sadd(key, "foreign")

    assert await fetch(shard) == []
    assert shard.depth("group") == 1

    shard.redis.delete(key)
    shard.make_due("group", 0)
    assert [lease.id for lease in await fetch(shard)] == [identifier]
    # Once the message is in progress, peek reports the invalid key.
    shard.redis.delete(key)
    shard.redis.sadd(key, "foreign")
    with pytest.raises(WrongKeyType, match=identifier):
        await shard.perform(calls.inspection.peek, "group", 0, 20, len)


async def test_width_increase_writes_nothing_if_ready_set_key_has_wrong_type(shard: Shard):
    for is_tier_lost in (False, True):
        with shard.row(is_tier_lost):
            await publish_concurrent(shard, 3, width=2)
            await fetch(shard)
            [subgroup, *_] = shard.redis.zrange(shard.named("places:group"), 0, -1)
            shard.redis.zadd(shard.named("places:group"), {subgroup: 2})
            if is_tier_lost:
                shard.redis.hdel(shard.named("prio"), subgroup)
            broken = shard.keys.ready(4 if is_tier_lost else 0)
            shard.redis.set(broken, "not a sorted set")
            before = shard.dump()

            with pytest.raises(WrongKeyType, match=re.escape(broken)):
                await publish_concurrent(shard, 1, width=9)

            assert shard.dump() == before


async def test_publish_and_redrive_write_nothing_if_the_width_key_has_the_wrong_type(shard: Shard):
    await publish_concurrent(shard, 1)
    await dead_letter_all(shard)
    [later] = await send(
        shard, concurrent("later")._replace(options=EnvelopeOptions(width=2, due=LATER))
    )
    set_due(shard, later)
    shard.redis.set(shard.named("wide"), "foreign")
    before = shard.dump()

    for attempt in (shard.redrive(), publish_concurrent(shard, 1)):
        with pytest.raises(WrongKeyType, match="wide"):
            await attempt
        assert shard.dump() == before
    assert await fetch(shard) == []
    assert shard.depth("later") == 0
    assert shard.redis.hexists(shard.named("scheduled:data"), later)


async def test_settlement_completes_even_if_group_list_key_has_wrong_type(shard: Shard):
    for method, counter in (("ack", "acked"), ("dead_group", "dead"), ("release", "released")):
        with shard.row(method):
            await publish_concurrent(shard, 3, width=2)
            await send(shard, held("held"))
            leases = await fetch(shard)
            shard.redis.set(shard.keys.fifo("group"), "foreign")

            if method == "release":
                assert await shard.perform(calls.operations.release, "group")
            elif method == "ack":
                await settle(shard, *map(Settlement.ack, leases))
            else:
                await settle(shard, *(Settlement.dead_group(lease, "why") for lease in leases))

            assert shard.redis.keys(shard.keys.lock("*")) == []
            assert stat(shard, counter) == 2


async def test_outcome_is_recorded_for_a_message_followed_after_it_started(shard: Shard):
    await publish_concurrent(shard, 1)
    [lease] = await fetch(shard)
    messages = [("group", lease.id)]

    await shard.perform(calls.history.open_receipts, messages)
    await settle(shard, Settlement.ack(lease))

    [(status, _)] = await shard.perform(calls.inspection.message_status, messages)
    assert status == b"handled"
