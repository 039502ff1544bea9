"""Tests for dead-lettering a whole group."""

from __future__ import annotations

import re

import pytest

from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.calls.worker import RemovedMessage
from groupqueue.core.inspection.explanations import Explanation, decode_explanation
from groupqueue.core.rate_limits import Rate, Rates
from groupqueue.exceptions import WrongKeyType
from tests.transport.envelopes import agenda, audit, bodies, cancel, handle_all, held, send, stat
from tests.transport.group_states import check
from tests.transport.scripts.script_helpers import fail_group
from tests.transport.shards import Shard


async def finish_dead_lettering(shard: Shard) -> list[RemovedMessage]:
    """Fetch until dead-lettering is complete and return the removed messages."""
    removed: list[RemovedMessage] = []
    while (result := await shard.turn(want=1)).dead_lettered:
        assert result.leases == []
        removed += result.dead_lettered
    return removed


def get_bodies(shard: Shard) -> list[bytes]:
    """Return the bodies of the group's messages in order."""
    return [element[58:] for element in shard.redis.lrange(shard.keys.fifo("group"), 0, -1)]


def get_dead_letters(shard: Shard) -> list[tuple[str, str, str, str]]:
    """Return the id, reason, error and delivery count of each dead letter, oldest first."""
    return [
        (
            fields[b"element"][:32].decode(),
            fields[b"reason"].decode(),
            fields[b"error"].decode(),
            fields[b"deliveries"].decode(),
        )
        for _, fields in shard.redis.xrange(shard.named("dead"))
    ]


def get_flags(shard: Shard) -> bytes | None:
    return shard.redis.hget(shard.named("paused"), "")


async def explain(shard: Shard) -> Explanation:
    return await shard.perform(calls.inspection.explain, "group", decode_explanation)


# Dead-lettering ---------------------------------------------------------------------------


async def test_group_is_dead_lettered_in_order(shard: Shard):
    ids = await fail_group(shard, 4)
    assert re.search(rf"\b3\b.*{ids[0]}", (await explain(shard)).reason)

    assert await finish_dead_lettering(shard) == [
        RemovedMessage("group", identifier) for identifier in ids[1:]
    ]

    error = f"queued behind failed message {ids[0]}"
    assert get_dead_letters(shard) == [
        (ids[0], "max_attempts", "boom", "1"),
        *[(identifier, "group", error, "0") for identifier in ids[1:]],
    ]
    assert stat(shard, "dead") == 4
    check(shard)
    remaining = {name.partition(":")[0] for name in shard.names()}
    assert remaining <= {"backlog", "dead", "fence", "publisher", "stats", "wake"}


async def test_new_message_is_delivered_after_a_single_message_group_is_dead_lettered(shard: Shard):
    await fail_group(shard, 1)

    assert get_flags(shard) is None
    await shard.publish("group", b"later")
    assert bodies(await handle_all(shard)) == [b"later"]


async def test_large_group_is_dead_lettered_incrementally(sync_shard: Shard):
    shard = sync_shard
    ids = await fail_group(shard, 2500)
    await shard.publish("group", b"later", b"last")
    await shard.publish("live", b"live")

    first = await shard.turn(want=2)
    results = [first]
    while results[-1] is first or not results[-1].leases:
        # The worker should fetch again immediately.
        assert results[-1].wait_ms == 0
        results.append(await shard.turn(want=1))

    assert [lease.group for lease in first.leases] == ["live"]
    assert max(len(result.dead_lettered) for result in results) == 1000
    assert len(results) <= 4
    assert [message.id for result in results for message in result.dead_lettered] == ids[1:]
    assert [row[0] for row in get_dead_letters(shard)] == ids
    # Messages published in the meantime are kept.
    assert bodies(results[-1].leases) == [b"later"]
    assert get_bodies(shard) == [b"later", b"last"]
    check(shard)


async def test_messages_before_the_failed_one_in_a_batch_are_acked(shard: Shard):
    ids = await shard.publish("group", b"0", b"1", b"2", b"3")
    [lease] = (await shard.turn(batch=3)).leases

    await shard.transport.settle(Settlement.dead_group(lease, "max_attempts", "boom", done=1))
    await finish_dead_lettering(shard)

    assert [row[0] for row in get_dead_letters(shard)] == ids[1:]
    assert get_dead_letters(shard)[1][2] == f"queued behind failed message {ids[1]}"
    assert stat(shard, "acked") == 1
    check(shard)


async def test_held_messages_are_dead_lettered_even_if_not_due(shard: Shard):
    await shard.publish("group")
    ids = await send(shard, held("group"), held("group"))
    await shard.transport.settle(Settlement.dead_group(await shard.claim(), "why"))

    assert [message.id for message in await finish_dead_lettering(shard)] == ids

    assert (await agenda(shard)).total == 0
    audit(shard)


async def test_dead_lettering_ignores_rate_limit(shard: Shard):
    await fail_group(shard, 3)

    result = await shard.turn(rates=Rates(group=Rate(3_600_000_000)))

    assert len(result.dead_lettered) == 2


# Operators -------------------------------------------------------------------------------


async def test_pause_suspends_dead_lettering(shard: Shard):
    for is_leased in (False, True):
        with shard.row(is_leased):
            if is_leased:
                await shard.publish("group", b"0", b"1", b"2")
                lease = await shard.claim()
                await shard.perform(calls.operations.pause, "group", "why")
                await shard.transport.settle(Settlement.dead_group(lease, "why"))
            else:
                await fail_group(shard, 3)
                await shard.perform(calls.operations.pause, "group", "why")
            assert await finish_dead_lettering(shard) == []
            assert get_bodies(shard) == [b"1", b"2"]
            await shard.publish("group", b"later")

            await shard.perform(calls.operations.resume, "group")

            assert bodies(await handle_all(shard)) == [b"later"]
            assert len(get_dead_letters(shard)) == 3
            assert get_flags(shard) is None


async def test_purge_cancels_dead_lettering(shard: Shard):
    await fail_group(shard, 3)
    await shard.perform(calls.operations.purge, ["group"])
    await shard.publish("group", b"later")

    assert bodies(await handle_all(shard)) == [b"later"]
    assert len(get_dead_letters(shard)) == 1
    assert get_flags(shard) is None
    assert not shard.redis.exists(shard.named("doomed"))


async def test_skipping_a_message_while_its_group_is_being_dead_lettered_spares_later_messages(
    shard: Shard,
):
    for skipped in (1, 2):
        with shard.row(skipped):
            ids = await fail_group(shard, 3)
            await shard.publish("group", b"later")

            for identifier in ids[1 : 1 + skipped]:
                assert await shard.perform(calls.dead_letters.skip, "group", identifier) == "ok"

            assert (get_flags(shard) is None) == (skipped == 2)
            assert bodies(await handle_all(shard)) == [b"later"]
            reasons = ["max_attempts", *["skipped"] * skipped, *["group"] * (2 - skipped)]
            assert [row[:2] for row in get_dead_letters(shard)] == list(
                zip(ids, reasons, strict=True)
            )


async def test_cancel_reduces_number_of_messages_left_to_dead_letter(shard: Shard):
    await shard.publish("group", b"0", b"1")
    [doomed] = await send(shard, held("group"))
    await shard.transport.settle(Settlement.dead_group(await shard.claim(), "why"))
    [later] = await send(shard, held("group"))
    await shard.publish("group", b"later")

    assert await cancel(shard, doomed) == "ok"
    assert await cancel(shard, later) == "ok"

    assert bodies(await handle_all(shard)) == [b"later"]
    assert len(get_dead_letters(shard)) == 2
    audit(shard)


async def test_redrive_cancels_dead_lettering_and_restores_order(sync_shard: Shard):
    shard = sync_shard
    for pages in (0, 1, 2):
        with shard.row(pages):
            await fail_group(shard, 1150)
            for _ in range(pages):
                await shard.turn(want=1)
            await shard.publish("group", b"later")

            entries = [entry.decode() for entry, _ in shard.redis.xrange(shard.named("dead"))]
            while entries:  # Redrive the newest page first, since each page is prepended.
                entries, page = entries[:-100], entries[-100:]
                assert await shard.perform(calls.dead_letters.redrive, page) == len(page)

            assert get_bodies(shard) == [*(b"%d" % number for number in range(1150)), b"later"]
            assert get_flags(shard) is None


async def test_messages_redriven_to_tail_are_delivered(shard: Shard):
    await fail_group(shard, 3, tier=1)
    # Changing the tier does not cancel dead-lettering.
    await shard.perform(calls.operations.set_tier, "group", 4)

    assert await shard.redrive(to_tail=True) == 1

    assert bodies(await handle_all(shard)) == [b"0"]
    assert len(get_dead_letters(shard)) == 2


# Corrupt state ----------------------------------------------------------------------------


async def test_key_of_wrong_type_delays_dead_lettering_but_not_other_groups(shard: Shard):
    for name in ("dead", "q:group"):
        with shard.row(name):
            await fail_group(shard, 3)
            await shard.publish("live")
            key = shard.named(name)
            backup = shard.redis.dump(key)
            shard.redis.set(key, "foreign")

            result = await shard.turn(want=2)

            assert [lease.group for lease in result.leases] == ["live"]
            assert result.dead_lettered == []
            assert shard.place("group")[1] > shard.now_ms()
            if name == "dead":
                assert key in (await explain(shard)).group.last_error
            shard.redis.restore(key, 0, backup, replace=True)
            shard.make_due("group", 0)
            assert len((await shard.turn()).dead_lettered) == 2
            check(shard)


async def test_malformed_dead_letter_marker_is_ignored(shard: Shard):
    for mark in ("", "many", "0 x", "-5 x"):
        with shard.row(mark):
            await fail_group(shard, 3)
            shard.redis.hset(shard.named("doomed"), "group", mark)

            assert bodies(await handle_all(shard)) == [b"1", b"2"]
            assert get_flags(shard) is None


async def test_dead_letter_marker_is_cleared_when_group_is_empty(shard: Shard):
    await fail_group(shard, 3)
    shard.redis.hset(shard.named("doomed"), "group", "99 id")
    assert len(await finish_dead_lettering(shard)) == 2
    await shard.publish("group", b"new")
    assert bodies(await handle_all(shard)) == [b"new"]

    await fail_group(shard, 3)
    shard.redis.delete(shard.keys.fifo("group"))
    assert (await shard.turn()).leases == []
    assert get_flags(shard) is None
    assert shard.places("group") == []


async def test_fetch_changes_nothing_if_a_key_it_needs_has_the_wrong_type(
    sync_shard: Shard,
):
    shard = sync_shard
    for name in ("doomed", "rates"):
        with shard.row(name):
            await shard.publish("held")
            lease = await shard.claim()
            await fail_group(shard, 3)
            await shard.perform(calls.operations.rate, "x", "6000000 1")
            shard.redis.set(shard.named(name), "foreign")
            before = shard.dump()

            with pytest.raises(WrongKeyType, match=f":{name}"):
                await shard.turn(Settlement.ack(lease))

            assert shard.dump() == before
