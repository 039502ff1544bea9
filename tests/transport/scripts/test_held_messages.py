"""Tests for messages published with `hold`, which block their group until they are due."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.messages import Lease
from tests.transport.envelopes import (
    SOON_MS,
    agenda,
    audit,
    bodies,
    cancel,
    expire_head,
    get_due_ms,
    handle_all,
    held,
    leftover_keys,
    promote,
    reschedule,
    scheduled,
    send,
    set_due,
    stat,
)
from tests.transport.shards import ONE_HOUR, Shard, envelope

INFINITY = float("inf")


async def pause(shard: Shard) -> None:
    assert await shard.perform(calls.operations.pause, "group", "why")


async def resume(shard: Shard) -> None:
    assert await shard.perform(calls.operations.resume, "group")


async def assert_held_until_due(shard: Shard, identifier: str) -> None:
    """Assert that the message blocks its group until it is due and is then delivered."""
    due = get_due_ms(shard, identifier)
    assert shard.place("group")[1] == due
    assert await shard.claim() is None
    latest = due - shard.now_ms() + 1
    assert 0 < (await promote(shard)).wait_ms <= latest
    audit(shard)
    set_due(shard, identifier)
    lease = await shard.claim()
    assert (lease.id, lease.deliveries) == (identifier, 1)
    assert not shard.redis.exists(shard.named("scheduled"), shard.named("scheduled:held"))
    audit(shard)


# Held message at the head -----------------------------------------------------------------


async def test_held_message_blocks_its_own_group_but_not_other_groups(shard: Shard):
    for arrival in ("front", "fair"):
        with shard.row(arrival):
            shard.unwrapped._arrival = arrival
            identifier, _ = await send(shard, held("group", tier=2), envelope("other"))
            await shard.publish("group", b"behind", priority=4)

            assert [lease.group for lease in await handle_all(shard)] == ["other"]
            assert (shard.place("group")[0], shard.depth("group")) == (2, 2)
            await assert_held_until_due(shard, identifier)


async def test_later_messages_wait_for_held_message(shard: Shard):
    [first] = await send(shard, held("group", b"1"))
    await shard.publish("group", b"2")
    [scheduled_id] = await send(shard, scheduled("group", b"3"))
    set_due(shard, scheduled_id)
    assert await shard.claim() is None

    set_due(shard, first)

    # Once the held message is due, it is retried like any other message.
    await shard.transport.nack(await shard.claim())
    handled = await handle_all(shard)
    assert (bodies(handled), handled[0].failures) == ([b"1", b"2", b"3"], 1)
    assert leftover_keys(shard) == set()


async def test_held_message_does_not_block_earlier_messages(shard: Shard):
    await send(shard, held("a", b"1"), envelope("a", b"2"), envelope("b", b"1"), held("b", b"2"))

    assert [(lease.group, lease.payload) for lease in await handle_all(shard)] == [("b", b"1")]


async def test_each_held_message_has_own_due_time(shard: Shard):
    later, sooner, last = await send(shard, *(held("group", b"%d" % number) for number in range(3)))
    set_due(shard, sooner)
    assert await shard.claim() is None

    set_due(shard, later)

    # The second message is already due, but the third is not.
    assert bodies(await handle_all(shard)) == [b"0", b"1"]
    await assert_held_until_due(shard, last)


# Held message behind the head -------------------------------------------------------------


async def _expire(shard: Shard, _: str) -> None:
    expire_head(shard)
    assert await shard.claim() is None


async def _halt_and_skip(shard: Shard, first: str) -> None:
    await shard.transport.settle(Settlement.halt(await shard.claim(), "max_attempts"))
    assert await shard.perform(calls.dead_letters.skip, "group", first) == "ok"


async def _settle(shard: Shard, make_settlement: Callable[[Lease], Settlement]) -> None:
    await shard.transport.settle(make_settlement(await shard.claim()))


# Ways to remove the preceding message.
REMOVAL_METHODS: dict[str, Callable[[Shard, str], Awaitable[object]]] = {
    "settled": lambda shard, _: _settle(shard, Settlement.ack),
    "dead": lambda shard, _: _settle(shard, lambda lease: Settlement.dead(lease, "why")),
    "skipped": lambda shard, first: shard.perform(calls.dead_letters.skip, "group", first),
    "halted and skipped": _halt_and_skip,
    "expired": _expire,
}


async def test_held_message_still_waits_when_it_reaches_the_front_of_its_group(shard: Shard):
    for name, remove in REMOVAL_METHODS.items():
        with shard.row(name):
            [first] = await shard.publish("group", b"first")
            [identifier] = await send(shard, held("group"))

            await remove(shard, first)

            await assert_held_until_due(shard, identifier)
    with shard.row("acked"):
        await shard.publish("group", b"first")
        [identifier] = await send(shard, held("group"))
        await shard.transport.ack(await shard.claim())
        await assert_held_until_due(shard, identifier)
    with shard.row("cancelled"):
        first, identifier = await send(shard, held("group"), held("group"))
        assert await cancel(shard, first) == "ok"
        await assert_held_until_due(shard, identifier)


async def _renew_and_expire(shard: Shard, lease: Lease) -> None:
    assert await shard.transport.renew([lease], ONE_HOUR) == []
    shard.expire_lease("group")


async def _dead_letter_and_redrive(shard: Shard, lease: Lease) -> None:
    await shard.transport.settle(Settlement.dead(lease, "why"))
    assert await shard.redrive() == 1


# Ways to requeue the preceding message.
REQUEUE_METHODS: dict[str, Callable[[Shard, Lease], Awaitable[object]]] = {
    "nack": lambda shard, lease: shard.transport.nack(lease),
    "retry": lambda shard, lease: shard.transport.settle(Settlement.retry(lease, 0)),
    "release": lambda shard, lease: shard.transport.settle(Settlement.release(lease)),
    "recover": lambda shard, _: shard.transport.recover("worker", 0),
    "operator release": lambda shard, _: shard.perform(calls.operations.release, "group"),
    "lease expiry": _renew_and_expire,
    "redrive": _dead_letter_and_redrive,
}


async def test_held_message_does_not_delay_redelivery_of_an_earlier_message(shard: Shard):
    for name, requeue in REQUEUE_METHODS.items():
        with shard.row(name):
            [first] = await shard.publish("group")
            [identifier] = await send(shard, held("group"))
            await requeue(shard, await shard.claim())

            lease = await shard.claim()
            assert lease.id == first
            await shard.transport.ack(lease)

            await assert_held_until_due(shard, identifier)


# Pausing, changing tiers and skipping -----------------------------------------------------


async def test_held_message_still_blocks_group_after_resume(shard: Shard):
    for paused in ("before", "after", "under a lease"):
        with shard.row(paused):
            lease = None
            if paused == "before":
                await pause(shard)
            if paused == "under a lease":
                await shard.publish("group")
                lease = await shard.claim()
            [identifier] = await send(shard, held("group", due="+36000000"))
            if paused != "before":
                await pause(shard)
            assert shard.place("group") == (0, INFINITY)

            await resume(shard)

            if lease:
                assert shard.place("group")[1] < get_due_ms(shard, identifier)
                await shard.transport.ack(lease)
            await assert_held_until_due(shard, identifier)


async def test_group_stays_paused_after_hold_ends(shard: Shard):
    for before in (0, 1):
        with shard.row(before):
            await shard.publish_many([("group", b"1", 0)] * before)
            lease = await shard.claim()
            [identifier] = await send(shard, held("group"))
            await pause(shard)
            if lease:
                await shard.transport.ack(lease)
            set_due(shard, identifier)
            assert await shard.claim() is None
            assert shard.place("group") == (0, INFINITY)

            await resume(shard)

            assert (await shard.claim()).id == identifier


async def test_held_message_still_blocks_group_after_tier_change(shard: Shard):
    [identifier] = await send(shard, held("group"))

    assert (await shard.perform(calls.operations.set_tier, "group", 4)).is_known

    assert shard.place("group")[0] == 4
    await assert_held_until_due(shard, identifier)


async def test_redriven_message_is_no_longer_held(shard: Shard):
    for method in ("skipped", "with its group"):
        with shard.row(method):
            first, _ = await send(shard, held("group", b"held"), envelope("group", b"behind"))
            if method == "skipped":
                assert await shard.perform(calls.dead_letters.skip, "group", first) == "ok"
                assert bodies(await handle_all(shard)) == [b"behind"]
            else:
                shard.make_due("group", 0)
                lease = await shard.claim()
                await shard.turn(Settlement.dead_group(lease, "why"))
            assert (await agenda(shard)).total == 0

            await shard.redrive()

            assert bodies(await handle_all(shard))[:1] == [b"held"]


# Cancelling ------------------------------------------------------------------------------------


async def test_cancelling_a_held_first_message_unblocks_its_group(shard: Shard):
    first, _ = await send(shard, held("group"), envelope("group", b"behind"))
    shard.redis.delete(shard.named("wake"))

    assert await cancel(shard, first) == "ok"

    assert shard.redis.llen(shard.named("wake")) == 1
    audit(shard)
    assert bodies(await handle_all(shard)) == [b"behind"]
    assert stat(shard, "cancelled") == 1

    # Cancelling the only message drains the group.
    [only] = await send(shard, held("group"))
    assert await cancel(shard, only) == "ok"
    assert leftover_keys(shard) == set()
    assert shard.redis.hget(shard.named("backlog"), "0") == b"0"


async def test_cancelling_a_held_message_does_not_change_the_group_state(shard: Shard):
    for state in ("waiting", "leased", "paused"):
        with shard.row(state):
            before = [] if state == "paused" else [b"1", b"2"]
            await shard.publish_many([("group", body, 0) for body in before])
            [identifier] = await send(shard, held("group", b"held"))
            await shard.publish("group", b"3")
            lease = await shard.claim() if state == "leased" else None
            if state == "paused":
                await pause(shard)
            position = shard.place("group")

            assert await cancel(shard, identifier) == "ok"

            assert shard.place("group") == position
            audit(shard)
            if lease:
                assert await shard.transport.ack(lease) == 2
            if state == "paused":
                await resume(shard)
            assert bodies(await handle_all(shard)) == [*before, b"3"][bool(lease) :]


async def test_due_held_message_cannot_be_cancelled_or_rescheduled(shard: Shard):
    # Schedule more than one fetch can promote, so that the held message's entry remains.
    identifier, *backlog = await send(
        shard, held("group"), *(scheduled("crowd") for _ in range(1100))
    )
    set_due(shard, *backlog)
    set_due(shard, identifier, in_ms=-1_000)

    async def is_rejected() -> bool:
        before = shard.dump()
        assert await cancel(shard, identifier) == "not scheduled"
        assert await reschedule(shard, identifier, "+60000") is False
        return shard.dump() == before

    assert await is_rejected()
    lease = await shard.claim()
    assert lease.group == "group"
    assert get_due_ms(shard, identifier) is not None
    assert await is_rejected()
    assert await shard.transport.ack(lease) == 0
    audit(shard)


async def test_held_message_cannot_be_cancelled_or_rescheduled_while_leased(shard: Shard):
    [identifier] = await send(shard, held("group"))
    # The scripts never lease a held message early, so create that state manually.
    shard.make_due("group", 0)
    lease = await shard.claim()
    position = shard.place("group")

    await reschedule(shard, identifier, "+90000")
    assert await cancel(shard, identifier) == "not scheduled"

    assert shard.place("group") == position
    assert await shard.transport.ack(lease) == 0


async def test_cancel_searches_only_the_first_1000_messages_of_a_group(shard: Shard):
    for before, status in ((999, "ok"), (1000, "too deep")):
        with shard.row(before):
            await shard.publish_many([("group", b"1", 0)] * before)
            [identifier] = await send(shard, held("group"))

            assert await cancel(shard, identifier) == status

            assert shard.depth("group") == before + (status != "ok")
            assert (await agenda(shard)).total == (status != "ok")
            audit(shard)


# Rescheduling ----------------------------------------------------------------------------------


async def test_reschedule_changes_due_time_of_held_message(shard: Shard):
    [identifier] = await send(shard, held("group", due="+2000000"))
    for due in ("+500000", "+5000000"):
        assert await reschedule(shard, identifier, due) is True
        assert shard.place("group")[1] == get_due_ms(shard, identifier)
    shard.redis.delete(shard.named("wake"))

    assert await reschedule(shard, identifier, "1") is True

    assert shard.redis.llen(shard.named("wake")) == 1
    assert (await shard.claim()).id == identifier
    audit(shard)


async def test_rescheduling_a_held_message_does_not_change_the_group_state(shard: Shard):
    for state in ("waiting", "leased", "paused"):
        for due in ("1", f"+{SOON_MS}"):
            with shard.row((state, due)):
                await shard.publish_many([("group", b"1", 0)] * (state != "paused"))
                [identifier] = await send(shard, held("group", due="+1000000"))
                lease = await shard.claim() if state == "leased" else None
                if state == "paused":
                    await pause(shard)
                position = shard.place("group")

                assert await reschedule(shard, identifier, due) is True

                assert shard.place("group") == position
                if state == "paused":
                    await resume(shard)
                else:
                    await shard.transport.ack(lease or await shard.claim())
                if due == "1":
                    assert (await shard.claim()).id == identifier
                else:
                    await assert_held_until_due(shard, identifier)


# Purging and corrupt data -----------------------------------------------------------------


async def test_purge_unschedules_held_messages(shard: Shard):
    removed, *_ = await send(shard, held("group"), held("group"), scheduled("group"))
    [kept] = await send(shard, held("other"))

    assert (await shard.perform(calls.operations.purge, ["group"])).messages == 2

    assert {message.group for message in (await agenda(shard)).messages} == {"group", "other"}
    assert (await agenda(shard)).total == 2
    assert shard.redis.hkeys(shard.named("scheduled:held")) == [kept.encode()]
    assert await reschedule(shard, removed, "+5") is False


async def test_leftover_records_of_purged_held_messages_are_removed_when_due(shard: Shard):
    await send(shard, *(held("group") for _ in range(1500)))
    assert (await shard.perform(calls.operations.purge, ["group"])).messages == 1500
    cancelled, *remaining = (
        name.decode() for name in shard.redis.hkeys(shard.named("scheduled:held"))
    )
    assert 0 < len(remaining) < 500
    assert await cancel(shard, cancelled) == "not scheduled"
    await shard.publish("group", b"new", b"newer")

    assert bodies(await handle_all(shard)) == [b"new", b"newer"]

    set_due(shard, *remaining)
    assert await handle_all(shard) == []
    assert leftover_keys(shard) == set()
    assert stat(shard, "cancelled") == 0


async def test_corrupt_scheduled_message_is_kept_but_not_enqueued(shard: Shard):
    [identifier] = await send(shard, scheduled("group"))
    stored = shard.redis.hget(shard.named("scheduled:data"), identifier)
    for other, data in (("a" * 32, stored), ("b" * 32, b"M000000000" + b"b" * 32 + b"1" * 26)):
        shard.redis.hset(shard.named("scheduled:data"), other, data)
        shard.redis.zadd(shard.named("scheduled"), {other: 1})

    await promote(shard)

    assert await shard.claim_all() == []
    assert shard.redis.zcard(shard.named("scheduled")) == 3, "corrupt entries must be kept"
