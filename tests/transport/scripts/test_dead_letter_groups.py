"""Is a group set aside whole, in order and in bounded steps, and nothing with it?"""

from __future__ import annotations

import pytest

from groupqueue.core import calls
from groupqueue.core.calls import RemovedMessage, Settlement
from groupqueue.core.inspection.details import Explanation, decode_explanation
from groupqueue.core.rates import Rate, Rates
from groupqueue.exceptions import WrongKeyType
from tests.transport.envelopes import agenda, audit, bodies, cancel, handle_all, held, send, stat
from tests.transport.group_states import check
from tests.transport.shards import Shard


async def doom(shard: Shard, count: int, *, group: str = "group", tier: int = 0) -> list[str]:
    """Publish messages 0, 1, … and have the first take the others along; return the ids."""
    ids = await shard.publish_many([(group, b"%d" % number, tier) for number in range(count)])
    lease = await shard.claim()
    assert lease.id == ids[0]
    await shard.transport.settle(Settlement.dead_group(lease, "max_attempts", "boom"))
    return ids


async def buried(shard: Shard) -> list[RemovedMessage]:
    """Take turns that claim until nothing is left to be set aside; return what was."""
    gone: list[RemovedMessage] = []
    while (turned := await shard.turn(want=1)).dead_lettered:
        assert turned.leases == []
        gone += turned.dead_lettered
    return gone


def waiting(shard: Shard) -> list[bytes]:
    """Return what waits in the group, from the head on."""
    return [element[58:] for element in shard.redis.lrange(shard.keys.fifo("group"), 0, -1)]


def set_aside(shard: Shard) -> list[tuple[str, str, str, str]]:
    """Return id, reason, error and deliveries of each dead letter, oldest first."""
    return [
        (
            fields[b"element"][:32].decode(),
            fields[b"reason"].decode(),
            fields[b"error"].decode(),
            fields[b"deliveries"].decode(),
        )
        for _, fields in shard.redis.xrange(shard.named("dead"))
    ]


def flags(shard: Shard) -> bytes | None:
    return shard.redis.hget(shard.named("paused"), "")


async def explain(shard: Shard) -> Explanation:
    return await shard.perform(calls.explain, "group", decode_explanation)


# Setting aside ---------------------------------------------------------------------------


async def test_what_waited_behind_the_head_follows_it_in_order(shard: Shard):
    ids = await doom(shard, 4)
    assert (await explain(shard)).reason == (
        f"it waits for a worker; 3 of its messages are to be set aside with message {ids[0]}"
    )

    assert await buried(shard) == [RemovedMessage("group", identifier) for identifier in ids[1:]]

    behind = f"it waited behind message {ids[0]}"
    assert set_aside(shard) == [
        (ids[0], "max_attempts", "boom", "1"),
        *[(identifier, "group", behind, "0") for identifier in ids[1:]],
    ]
    assert stat(shard, "dead") == 4
    check(shard)
    left = {name.partition(":")[0] for name in shard.names()}
    assert left <= {"backlog", "dead", "fence", "publisher", "stats", "wake"}


async def test_a_head_with_nothing_behind_it_dies_alone(shard: Shard):
    await doom(shard, 1)

    assert flags(shard) is None
    await shard.publish("group", b"later")
    assert bodies(await handle_all(shard)) == [b"later"]


async def test_a_long_group_is_set_aside_in_bounded_steps_that_hold_up_no_other(sync_shard: Shard):
    shard = sync_shard
    ids = await doom(shard, 2500)
    await shard.publish("group", b"later", b"last")
    await shard.publish("live", b"live")

    first = await shard.turn(want=2)
    turns = [first]
    while turns[-1] is first or not turns[-1].leases:
        # The worker is told to ask again.
        assert turns[-1].wait_ms == 0
        turns.append(await shard.turn(want=1))

    assert [lease.group for lease in first.leases] == ["live"]
    assert max(len(turned.dead_lettered) for turned in turns) == 1000
    assert len(turns) <= 4
    assert [message.id for turned in turns for message in turned.dead_lettered] == ids[1:]
    assert [row[0] for row in set_aside(shard)] == ids
    # What was published meanwhile stays.
    assert bodies(turns[-1].leases) == [b"later"]
    assert waiting(shard) == [b"later", b"last"]
    check(shard)


async def test_the_messages_of_a_batch_before_the_one_that_failed_are_done(shard: Shard):
    ids = await shard.publish("group", b"0", b"1", b"2", b"3")
    [lease] = (await shard.turn(batch=3)).leases

    await shard.transport.settle(Settlement.dead_group(lease, "max_attempts", "boom", done=1))
    await buried(shard)

    assert [row[0] for row in set_aside(shard)] == ids[1:]
    assert set_aside(shard)[1][2] == f"it waited behind message {ids[1]}"
    assert stat(shard, "acked") == 1
    check(shard)


async def test_held_messages_are_set_aside_before_they_are_due(shard: Shard):
    await shard.publish("group")
    ids = await send(shard, held("group"), held("group"))
    await shard.transport.settle(Settlement.dead_group(await shard.claim(), "why"))

    assert [message.id for message in await buried(shard)] == ids

    assert (await agenda(shard)).total == 0
    audit(shard)


async def test_a_doomed_group_waits_for_no_rate(shard: Shard):
    await doom(shard, 3)

    turned = await shard.turn(rates=Rates(group=Rate(3_600_000_000)))

    assert len(turned.dead_lettered) == 2


# Operators -------------------------------------------------------------------------------


async def test_a_pause_holds_a_doomed_group_as_it_is(shard: Shard):
    for under_the_lease in (False, True):
        with shard.row(under_the_lease):
            if under_the_lease:
                await shard.publish("group", b"0", b"1", b"2")
                lease = await shard.claim()
                await shard.perform(calls.pause, "group", "why")
                await shard.transport.settle(Settlement.dead_group(lease, "why"))
            else:
                await doom(shard, 3)
                await shard.perform(calls.pause, "group", "why")
            assert await buried(shard) == []
            assert waiting(shard) == [b"1", b"2"]
            await shard.publish("group", b"later")

            await shard.perform(calls.resume, "group")

            assert bodies(await handle_all(shard)) == [b"later"]
            assert len(set_aside(shard)) == 3
            assert flags(shard) is None


async def test_purging_a_doomed_group_ends_its_doom(shard: Shard):
    await doom(shard, 3)
    await shard.perform(calls.purge, ["group"])
    await shard.publish("group", b"later")

    assert bodies(await handle_all(shard)) == [b"later"]
    assert len(set_aside(shard)) == 1
    assert flags(shard) is None
    assert not shard.redis.exists(shard.named("doomed"))


async def test_skipping_in_a_doomed_group_takes_no_other_message_along(shard: Shard):
    for skipped in (1, 2):
        with shard.row(skipped):
            ids = await doom(shard, 3)
            await shard.publish("group", b"later")

            for identifier in ids[1 : 1 + skipped]:
                assert await shard.perform(calls.skip, "group", identifier) == "ok"

            assert (flags(shard) is None) == (skipped == 2)
            assert bodies(await handle_all(shard)) == [b"later"]
            reasons = ["max_attempts", *["skipped"] * skipped, *["group"] * (2 - skipped)]
            assert [row[:2] for row in set_aside(shard)] == list(zip(ids, reasons, strict=True))


async def test_a_held_message_taken_back_from_a_doomed_group_is_one_less(shard: Shard):
    await shard.publish("group", b"0", b"1")
    [doomed] = await send(shard, held("group"))
    await shard.transport.settle(Settlement.dead_group(await shard.claim(), "why"))
    [later] = await send(shard, held("group"))
    await shard.publish("group", b"later")

    assert await cancel(shard, doomed) == "ok"
    assert await cancel(shard, later) == "ok"

    assert bodies(await handle_all(shard)) == [b"later"]
    assert len(set_aside(shard)) == 2
    audit(shard)


async def test_redriving_spares_what_is_still_to_be_set_aside_and_restores_the_order(
    sync_shard: Shard,
):
    shard = sync_shard
    for pages in (0, 1, 2):
        with shard.row(pages):
            await doom(shard, 1150)
            for _ in range(pages):
                await shard.turn(want=1)
            await shard.publish("group", b"later")

            entries = [entry.decode() for entry, _ in shard.redis.xrange(shard.named("dead"))]
            while entries:  # the newest first, each page before the one that went back last
                entries, page = entries[:-100], entries[-100:]
                assert await shard.perform(calls.redrive, page) == len(page)

            assert waiting(shard) == [*(b"%d" % number for number in range(1150)), b"later"]
            assert flags(shard) is None


async def test_letters_put_back_behind_a_doomed_group_are_not_doomed(shard: Shard):
    await doom(shard, 3, tier=1)
    # Nor does another tier end its doom.
    await shard.perform(calls.set_tier, "group", 4)

    assert await shard.redrive(to_tail=True) == 1

    assert bodies(await handle_all(shard)) == [b"0"]
    assert len(set_aside(shard)) == 2


# Odd states ------------------------------------------------------------------------------


async def test_a_key_of_another_type_puts_a_doomed_group_off_and_no_other(shard: Shard):
    for name in ("dead", "q:group"):
        with shard.row(name):
            await doom(shard, 3)
            await shard.publish("live")
            key = shard.named(name)
            kept = shard.redis.dump(key)
            shard.redis.set(key, "foreign")

            turned = await shard.turn(want=2)

            assert [lease.group for lease in turned.leases] == ["live"]
            assert turned.dead_lettered == []
            assert shard.place("group")[1] > shard.now_ms()
            if name == "dead":
                assert key in (await explain(shard)).group.last_error
            shard.redis.restore(key, 0, kept, replace=True)
            shard.make_due("group", 0)
            assert len((await shard.turn()).dead_lettered) == 2
            check(shard)


async def test_a_foreign_note_dooms_no_message(shard: Shard):
    for note in ("", "many", "0 x", "-5 x"):
        with shard.row(note):
            await doom(shard, 3)
            shard.redis.hset(shard.named("doomed"), "group", note)

            assert bodies(await handle_all(shard)) == [b"1", b"2"]
            assert flags(shard) is None


async def test_a_doom_ends_with_the_last_message_of_its_group(shard: Shard):
    await doom(shard, 3)
    shard.redis.hset(shard.named("doomed"), "group", "99 id")
    assert len(await buried(shard)) == 2
    await shard.publish("group", b"new")
    assert bodies(await handle_all(shard)) == [b"new"]

    await doom(shard, 3)
    shard.redis.delete(shard.keys.fifo("group"))
    assert (await shard.turn()).leases == []
    assert flags(shard) is None
    assert shard.places("group") == []


async def test_a_flagged_key_of_another_type_is_an_error_before_anything_is_written(
    sync_shard: Shard,
):
    shard = sync_shard
    for name in ("doomed", "rates"):
        with shard.row(name):
            await shard.publish("held")
            lease = await shard.claim()
            await doom(shard, 3)
            await shard.perform(calls.rate, "x", "6000000 1")
            shard.redis.set(shard.named(name), "foreign")
            before = shard.dump()

            with pytest.raises(WrongKeyType, match=f":{name}"):
                await shard.turn(Settlement.ack(lease))

            assert shard.dump() == before
