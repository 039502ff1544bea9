"""Are as many messages of a wide group in flight as it is wide, each fenced by itself?"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable

import pytest

from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.codec import JSONCodec
from groupqueue.core.inspection.details import Explanation, decode_explanation, peek_decoder
from groupqueue.core.inspection.snapshot import snapshot_decoder
from groupqueue.core.messages import EnvelopeOptions, Lease
from groupqueue.core.operations.groups import set_group_tier
from groupqueue.core.rates import Rate, Rates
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


async def fill(shard: Shard, count: int, width: int = 3) -> list[str]:
    """Publish messages 0, 1, … to `group`; return their ids."""
    return await send(shard, *(concurrent("group", b"%d" % n, width=width) for n in range(count)))


async def take(shard: Shard, want: int = 50) -> list[Lease]:
    return (await shard.turn(want=want)).leases


async def take_many(shard: Shard, count: int) -> list[Lease]:
    """Take so many leases, of which a turn gives a few."""
    leases: list[Lease] = []
    while len(leases) < count:
        leases += await take(shard, min(400, count - len(leases)))
    return leases


async def settle(shard: Shard, *settlements: Settlement, want: int = 0) -> list[Lease]:
    turned = await shard.turn(*settlements, want=want)
    assert [settled.word for settled in turned.settled] == ["ok"] * len(settlements)
    return turned.leases


async def set_all_aside(shard: Shard) -> None:
    """Have all that may be in flight die."""
    await settle(shard, *(Settlement.dead(lease, "why") for lease in await take(shard)))


def in_flight(shard: Shard) -> int:
    return int(shard.redis.zcount(shard.named("places:group"), 1, 1))


def let_all_come_due(shard: Shard) -> None:
    """Let the moments come of all that stands in a tier."""
    for tier in range(5):
        for member in shard.redis.zrange(shard.keys.ready(tier), 0, -1):
            shard.redis.zadd(shard.keys.ready(tier), {member: 1})


def let_all_run_out(shard: Shard) -> None:
    """Let the leases of all started messages end without a word from their worker."""
    shard.redis.delete(*shard.redis.keys(shard.keys.lock("*")))
    let_all_come_due(shard)


async def explain(shard: Shard) -> Explanation:
    return await shard.perform(calls.explain, "group", decode_explanation)


# In flight ----------------------------------------------------------------------------------


async def test_so_many_are_in_flight_and_no_more(shard: Shard):
    await fill(shard, 10, width=3)
    await shard.publish("other", b"other")

    # Other groups have their turns in between.
    leases = await take(shard, want=3)
    assert b"other" in bodies(leases)[:2]
    leases += await take(shard)

    ours = [lease for lease in leases if lease.group == "group"]
    assert bodies(ours) == [b"0", b"1", b"2"]
    assert len({lease.token for lease in leases}) == 4
    assert await take(shard) == []
    assert in_flight(shard) == 3


FREEING: dict[str, Callable[[Shard, Lease], Awaitable[object]]] = {
    "ack": lambda shard, lease: shard.transport.ack(lease),
    "nack": lambda shard, lease: shard.transport.nack(lease, 3600),
    "settle ack": lambda shard, lease: settle(shard, Settlement.ack(lease)),
    "settle retry": lambda shard, lease: settle(shard, Settlement.retry(lease, 3600, "boom")),
}


async def test_a_place_that_comes_free_goes_to_the_next_in_order(shard: Shard):
    for name, end in FREEING.items():
        with shard.row(name):
            await fill(shard, 6, width=2)
            first, second = await take(shard)

            for lease, following in ((second, b"2"), (first, b"3")):
                await end(shard, lease)
                assert bodies(await take(shard)) == [following]
                assert in_flight(shard) == 2


async def test_what_is_retried_comes_again_with_its_own_counters(shard: Shard):
    await fill(shard, 2, width=2)
    first, second = await take(shard)

    [again] = await settle(
        shard, Settlement.retry(first, 0, "boom"), Settlement.ack(second), want=5
    )

    assert (again.id, again.deliveries, again.failures, again.crashes) == (first.id, 2, 1, 0)
    assert again.token > second.token


async def test_what_is_due_again_waits_for_a_place_and_goes_before_new_ones(shard: Shard):
    await fill(shard, 5, width=2)
    first, second = await take(shard)
    [third] = await settle(shard, Settlement.retry(first, 3600, "boom"), want=1)
    assert third.payload == b"2"
    shard.redis.zadd(shard.keys.ready(0), {first.key: 1})
    assert await take(shard) == []

    [following] = await settle(shard, Settlement.ack(second), want=1)

    assert following.id == first.id


async def test_only_the_silent_workers_message_is_delivered_again(shard: Shard):
    await fill(shard, 3, width=3)
    first, second, third = await take(shard)
    assert await shard.transport.renew([first, second, third], 300) == []
    await settle(shard, Settlement.ack(first), Settlement.ack(third))
    let_all_run_out(shard)

    [again] = await take(shard)

    assert (again.id, again.deliveries, again.crashes) == (second.id, 2, 1)
    assert in_flight(shard) == 1
    # The older token changes nothing.
    before = shard.dump()
    turned = await shard.turn(Settlement.ack(second), want=0)
    assert [settled.word for settled in turned.settled] == ["stale"]
    assert await shard.transport.renew([second], 60) == [second]
    assert shard.dump() == before


async def test_leases_that_their_worker_never_heard_of_are_handed_back(shard: Shard):
    await fill(shard, 5, width=3)
    leases = await take(shard)

    assert await shard.transport.recover("worker", leases[0].token) == 2

    assert in_flight(shard) == 1
    again = await take(shard)
    assert sorted(bodies(again)) == [b"1", b"2"]
    assert [lease.deliveries for lease in again] == [1, 1]


async def test_a_rate_holds_for_the_group_as_a_whole_and_a_place_has_no_batch(shard: Shard):
    await fill(shard, 10, width=8)

    leases = (await shard.turn(rates=Rates(group=Rate(3_600_000_000, 3)), batch=5)).leases

    assert bodies(leases) == [b"0", b"1", b"2"]
    assert [lease.rest for lease in leases] == [(), (), ()]


async def test_scheduled_messages_bring_their_width_and_expired_ones_are_dropped(shard: Shard):
    later, brief = EnvelopeOptions(width=3, due=LATER), EnvelopeOptions(width=2, expires_ms=1)
    [old] = await send_expired(shard, concurrent("group")._replace(options=brief))
    ids = await send(
        shard, *(concurrent("group", b"%d" % n)._replace(options=later) for n in range(4))
    )
    set_due(shard, *ids)

    turned = await shard.turn()

    assert bodies(turned.leases) == [b"0", b"1", b"2"]
    assert [(gone.group, gone.id) for gone in turned.expired] == [("group", old)]


async def test_a_drained_wide_group_leaves_nothing_behind_and_is_plain_again(shard: Shard):
    await fill(shard, 7, width=3)

    handled: list[bytes] = []
    ends: list[Settlement] = []
    while leases := await settle(shard, *ends, want=50):
        handled += bodies(leases)
        ends = [Settlement.ack(lease) for lease in reversed(leases)]

    assert handled == [b"%d" % number for number in range(7)]
    assert leftover_keys(shard) == set()
    await shard.publish("group", b"1", b"2")
    assert bodies(await take(shard)) == [b"1"]


async def test_a_group_whose_last_messages_are_never_started_leaves_nothing(shard: Shard):
    with shard.row("expired"):
        brief = EnvelopeOptions(width=2, expires_ms=1)
        await send_expired(shard, concurrent("group")._replace(options=brief))
        assert await take(shard) == []
        assert leftover_keys(shard) == set()
    with shard.row("skipped"):
        [identifier] = await fill(shard, 1)
        assert await shard.perform(calls.skip, "group", identifier) == "ok"
        assert leftover_keys(shard) == {"dead"}
    with shard.row("cancelled"):
        options = EnvelopeOptions(width=2, hold=True, due=LATER)
        [identifier] = await send(shard, concurrent("group")._replace(options=options))
        assert await cancel(shard, identifier) == "ok"
        assert leftover_keys(shard) == set()
    with shard.row("set aside with its group"):
        await fill(shard, 5, width=2)
        first, second = await take(shard)
        await settle(shard, Settlement.dead_group(first, "why"))
        await settle(shard, Settlement.ack(second), want=5)
        letters = [letter for _, letter in shard.redis.xrange(shard.named("dead"))]
        assert [letter[b"element"][58:] for letter in letters] == [b"0", b"2", b"3", b"4"]
        assert {letter[b"group"] for letter in letters} == {b"group"}
        assert leftover_keys(shard) == {"dead"}


# Widths -------------------------------------------------------------------------------------


async def test_a_plain_lease_ends_before_its_group_is_wide(shard: Shard):
    await shard.publish("group", b"plain", b"more")
    [lease] = await take(shard)
    await fill(shard, 1)
    await shard.perform(calls.pause, "group", "why")
    await shard.perform(calls.resume, "group")
    await send(shard, concurrent("group", width=5))
    audit(shard)
    assert await take(shard) == []

    assert bodies(await settle(shard, Settlement.ack(lease), want=5)) == [b"more", b"0", b"1"]

    # What is published plainly joins a wide group.
    await shard.publish("group", b"last")
    assert bodies(await take(shard)) == [b"last"]


async def test_what_is_known_of_a_head_goes_with_it_when_its_group_becomes_wide(shard: Shard):
    await shard.publish("group", b"tried")
    failed = Settlement.retry(await shard.claim(), 0, "boom").with_details("topic", "traceback")
    await settle(shard, failed)
    await shard.claim()
    shard.expire_lease("group")
    await fill(shard, 1)

    again, new = await take(shard)

    assert (again.deliveries, again.failures, again.crashes) == (3, 1, 1)
    assert (new.deliveries, new.failures) == (1, 0)
    await settle(shard, Settlement.ack(again), Settlement.ack(new))
    assert leftover_keys(shard) == set()


async def test_a_greater_width_is_used_at_once(shard: Shard):
    await fill(shard, 4, width=2)
    first, _ = await take(shard)
    await settle(shard, Settlement.retry(first, 0, "boom"), want=1)
    shard.redis.delete(shard.named("wake"))

    await send(shard, concurrent("group", b"4", width=4))

    assert shard.redis.llen(shard.named("wake")) == 1
    assert len(await take(shard)) == 2
    audit(shard)


async def test_a_greater_width_gives_its_places_to_those_that_were_started_before(shard: Shard):
    await fill(shard, 6, width=3)
    leases = await take(shard)
    await settle(shard, *(Settlement.retry(lease, 3600, "boom") for lease in leases))
    await send(shard, concurrent("group", b"6", width=2))
    assert bodies(await take(shard)) == [b"3", b"4"]
    for lease in leases:
        shard.redis.zadd(shard.keys.ready(0), {lease.key: 1})
    assert await take(shard) == []

    await send(shard, concurrent("group", b"7", width=4))

    assert sorted(bodies(await take(shard))) == [b"0", b"1"]


async def test_a_smaller_width_lets_what_is_in_flight_end_and_starts_no_more(shard: Shard):
    await fill(shard, 6, width=3)
    leases = await take(shard)
    await send(shard, concurrent("group", b"6", width=1))

    assert await settle(shard, Settlement.ack(leases[0]), want=5) == []
    assert await settle(shard, Settlement.ack(leases[1]), want=5) == []
    assert bodies(await settle(shard, Settlement.ack(leases[2]), want=5)) == [b"3"]


async def test_the_width_one_is_no_width_of_a_group_that_is_not_wide(shard: Shard):
    await send(shard, concurrent("group", width=1))

    [lease] = await take(shard)

    assert lease.lane == ""
    assert not shard.redis.exists(shard.named("wide"), shard.named("paused"))


async def test_a_held_message_waits_though_it_widens_a_group_of_which_all_is_started(shard: Shard):
    await fill(shard, 1, width=2)
    await take(shard)
    options = EnvelopeOptions(width=4, hold=True, due=LATER)

    await send(shard, concurrent("group")._replace(options=options))

    assert shard.place("group")[1] > shard.now_ms() + 30_000_000
    audit(shard)


# Dead letters, halts and pauses -----------------------------------------------------------------


async def test_letters_make_a_drained_group_wide_again_and_go_back_in_order(shard: Shard):
    await fill(shard, 3, width=4)
    await set_all_aside(shard)
    letters = [letter for _, letter in shard.redis.xrange(shard.named("dead"))]
    assert {(letter[b"group"], letter[b"width"]) for letter in letters} == {(b"group", b"4")}
    assert not shard.redis.exists(shard.named("wide"))
    # Whichever of them says so.
    await shard.publish("group", b"plain")
    await set_all_aside(shard)

    assert await shard.redrive() == 4

    assert shard.redis.hget(shard.named("wide"), "group") == b"4"
    assert bodies(await take(shard)) == [b"0", b"1", b"2", b"plain"]


async def test_letters_do_not_change_the_width_of_a_group_that_has_messages(shard: Shard):
    for width in (None, b"5"):
        with shard.row(width):
            await fill(shard, 2, width=2)
            await set_all_aside(shard)
            if width:
                await fill(shard, 1, width=5)
                await take(shard)
            else:
                await shard.publish("group", b"strict")

            assert await shard.redrive() == 2

            assert shard.redis.hget(shard.named("wide"), "group") == width
            assert len(await take(shard)) == (2 if width else 1)


async def test_a_halt_holds_that_message_alone_until_the_group_is_resumed(shard: Shard):
    await fill(shard, 4, width=2)
    first, second = await take(shard)

    [third] = await settle(shard, Settlement.halt(first, "max_attempts", "boom"), want=5)
    [fourth] = await settle(shard, Settlement.ack(second), Settlement.ack(third), want=5)
    assert bodies([third, fourth]) == [b"2", b"3"]
    assert await settle(shard, Settlement.ack(fourth), want=5) == []

    assert await shard.perform(calls.resume, "group")
    [again] = await take(shard)
    assert (again.id, again.failures) == (first.id, 0)
    # Or until it is skipped.
    await settle(shard, Settlement.halt(again, "why", "boom"))
    assert await shard.perform(calls.skip, "group", again.id) == "ok"
    assert stat(shard, "dead") == 1
    assert leftover_keys(shard) == {"dead"}


async def test_skipping_a_started_message_wakes_a_worker_for_the_next(shard: Shard):
    await fill(shard, 2, width=2)
    first, _ = await take(shard)
    await fill(shard, 1, width=1)
    await settle(shard, Settlement.halt(first, "why", "boom"))
    shard.redis.delete(shard.named("wake"))

    await shard.perform(calls.skip, "group", first.id)

    assert shard.redis.llen(shard.named("wake")) == 1


async def test_a_paused_group_starts_nothing_and_resumes_where_it_was(shard: Shard):
    await fill(shard, 4, width=2)
    first, second = await take(shard)
    await shard.perform(calls.pause, "group", "why")

    assert await settle(shard, Settlement.ack(first), Settlement.retry(second, 0), want=5) == []

    await shard.perform(calls.resume, "group")
    let_all_come_due(shard)  # it looks again in a second
    assert sorted(bodies(await take(shard))) == [b"1", b"2"]


async def test_what_comes_due_during_a_pause_has_its_places_at_once_when_it_ends(shard: Shard):
    await fill(shard, 3, width=2)
    first, second = await take(shard)
    await shard.perform(calls.pause, "group", "why")
    await settle(shard, Settlement.retry(first, 0, "boom"), Settlement.retry(second, 0, "boom"))
    for _ in range(3):
        assert await take(shard) == []

    await shard.perform(calls.resume, "group")

    assert sorted(bodies(await take(shard))) == [b"0", b"1"]
    audit(shard)


async def test_a_silent_workers_message_gives_its_place_up_while_its_group_is_paused(shard: Shard):
    await fill(shard, 1, width=2)
    await take(shard)
    let_all_run_out(shard)
    await shard.perform(calls.pause, "group", "why")

    assert await take(shard) == []

    assert in_flight(shard) == 0


# Operators --------------------------------------------------------------------------------------


async def test_its_tier_changes_for_what_is_started_too_and_holds_as_long_as_that(shard: Shard):
    await fill(shard, 4, width=2)
    first, second = await take(shard)

    assert (await shard.perform(calls.set_tier, "group", 4)).is_known
    await settle(shard, Settlement.retry(first, 0, "boom"))

    assert {lease.priority for lease in await take(shard)} == {4}
    assert shard.redis.hget(shard.named("backlog"), "4") == b"4"
    assert shard.redis.hget(shard.named("backlog"), "0") == b"0"
    # Of four one is left, which has been started.
    await settle(shard, Settlement.ack(second))
    await set_all_aside(shard)
    await send(shard, concurrent("group")._replace(tier=1))
    assert (await explain(shard)).group.tier == 4
    assert {lease.priority for lease in await take(shard)} == {4}
    audit(shard)


async def test_what_is_done_to_a_group_is_done_to_any_number_of_started_messages(
    sync_shard: Shard,
):
    shard = sync_shard
    await fill(shard, 1001, width=350)
    for _ in range(4):
        leases = await take_many(shard, 250)
        await settle(shard, *(Settlement.retry(lease, 3600, "boom") for lease in leases))
    [last] = await take(shard)
    await settle(shard, Settlement.halt(last, "why", "boom"))

    assert await shard.follow(set_group_tier(shard.prefix, "group", 4))
    assert set(shard.redis.hvals(shard.named("prio"))) == {b"4"}
    assert shard.redis.zcard(shard.keys.ready(4)) == 1001
    assert shard.redis.hget(shard.named("backlog"), "4") == b"1001"

    assert await shard.perform(calls.resume, "group")
    assert [lease.id for lease in await take(shard)] == [last.id]


async def test_an_operator_ends_all_its_leases(shard: Shard):
    for width in (3, 1000):
        with shard.row(width):
            await fill(shard, width + 1, width=width)
            leases = await take_many(shard, width)

            assert await shard.perform(calls.release, "group")

            assert in_flight(shard) == 0
            again = await take(shard)
            assert {lease.deliveries for lease in again} == {1}
            assert min(lease.token for lease in again) > max(lease.token for lease in leases)


async def test_a_purge_throws_the_started_ones_away_as_well(shard: Shard):
    await fill(shard, 6, width=2)
    first, _ = await take(shard)
    await settle(shard, Settlement.retry(first, 3600, "boom"), want=5)

    assert await shard.perform(calls.purge, ["group"]) == (1, 6)

    assert leftover_keys(shard) == set()


async def test_it_is_explained_and_shown(shard: Shard):
    ids = await fill(shard, 5, width=2)
    await take(shard)

    told = await explain(shard)
    snapshot = await shard.perform(calls.inspect, 20, snapshot_decoder(20))

    assert told.state == "leased"
    assert (told.group.width, told.group.in_flight, told.group.depth) == (2, 2, 3)
    assert told.reason == "2 of 2 messages are in flight, 3 wait"
    shown = [(view.group, view.head_id, view.is_started) for view in snapshot.leased]
    assert shown == [("group", ids[0], True), ("group", ids[1], True)]
    # Peeking shows what is started before what waits.
    for start, limit in ((0, 20), (1, 2), (3, 5)):
        call = calls.peek(shard.prefix, "group", start, limit, peek_decoder(JSONCodec()))
        found = await shard.transport.perform(call)
        assert (found.depth, [each.id for each in found.messages]) == (5, ids[start:][:limit])


async def test_a_group_all_of_whose_messages_are_started_is_explained(shard: Shard):
    await fill(shard, 4, width=4)
    parked, halted, *_ = await take(shard)
    await settle(
        shard, Settlement.retry(parked, 3600, "boom"), Settlement.halt(halted, "why", "boom")
    )

    told = await explain(shard)

    assert told.state == "leased"
    assert told.reason == (
        "2 of 4 messages are in flight, 0 wait; 1 wait for another attempt, a handler or a place;"
        " 1 were given up: resume the group or skip them"
    )
    assert (told.group.started, told.group.halted, told.group.depth) == (4, 1, 0)


# What was put among it by hand ----------------------------------------------------------------


async def test_what_is_no_message_takes_a_place_and_gives_it_away(shard: Shard):
    for junk in (b"", b"junk", b"x" * 31, b"\xff"):
        with shard.row(junk):
            await fill(shard, 4, width=2)
            for index in (0, 1):
                shard.redis.lset(shard.keys.fifo("group"), index, junk)

            handled = []
            while leases := await take(shard):
                assert len(leases) <= 2
                handled += bodies(leases)
                await settle(shard, *(Settlement.dead(lease, "corrupt") for lease in leases))

            assert sorted(handled) == sorted([junk, junk, b"2", b"3"])
            assert leftover_keys(shard) == {"dead"}
            letters = [letter for _, letter in shard.redis.xrange(shard.named("dead"))]
            assert [letter[b"group"] for letter in letters] == [b"group"] * 4


async def test_what_is_no_message_can_be_skipped_once_it_is_started(shard: Shard):
    await fill(shard, 2, width=2)
    shard.redis.lset(shard.keys.fifo("group"), 0, b"junk")
    for lease in await take(shard):
        await settle(shard, Settlement.halt(lease, "why", "boom"))

    assert await shard.perform(calls.skip, "group", "junk") == "ok"

    assert shard.redis.zcard(shard.named("places:group")) == 1


async def test_what_is_done_to_a_wide_group_is_done_to_none_that_is_put_among_its_places(
    shard: Shard,
):
    for build, *arguments in (
        (calls.purge, ["group"]),
        (calls.release, "group"),
        (calls.set_tier, "group", 3),
        (calls.resume, "group"),
    ):
        with shard.row(build.__name__):
            await shard.publish("other", b"1", b"2")
            other = await shard.claim()
            await fill(shard, 3)
            await shard.perform(calls.pause, "other", "why")
            score = 3 if build is calls.resume else 1
            shard.redis.zadd(shard.named("places:group"), {"other": score})
            place = shard.place("other")

            await shard.perform(build, *arguments)

            assert shard.place("other") == place
            assert shard.redis.hexists(shard.named("paused"), "other")
            assert await shard.transport.ack(other) == 1
            if build is calls.purge:
                assert not shard.redis.exists(shard.named("wide"), shard.named("places:group"))


async def test_a_list_lost_by_hand_keeps_no_worker_spinning(shard: Shard):
    for is_foreign in (False, True):
        with shard.row(is_foreign):
            await fill(shard, 2)
            shard.redis.delete(shard.keys.fifo("group"))
            if is_foreign:
                shard.redis.set(shard.keys.fifo("group"), "foreign")

            turned = await shard.turn()

            assert turned.leases == []
            assert turned.wait_ms != 0
            assert shard.redis.exists(shard.named("wide")) == is_foreign


async def test_a_started_message_whose_list_is_taken_by_another_type_is_not_lost(shard: Shard):
    [identifier] = await fill(shard, 1)
    key = b"%s\xff%s" % (shard.keys.fifo("group").encode(), identifier.encode())
    shard.redis.sadd(key, "foreign")

    assert await take(shard) == []
    assert shard.depth("group") == 1

    shard.redis.delete(key)
    shard.make_due("group", 0)
    assert [lease.id for lease in await take(shard)] == [identifier]
    # Once it is started, peeking tells which list is wrong.
    shard.redis.delete(key)
    shard.redis.sadd(key, "foreign")
    with pytest.raises(WrongKeyType, match=identifier):
        await shard.perform(calls.peek, "group", 0, 20, len)


async def test_a_wider_group_whose_tier_is_of_the_wrong_type_gets_no_message(shard: Shard):
    for is_tier_lost in (False, True):
        with shard.row(is_tier_lost):
            await fill(shard, 3, width=2)
            await take(shard)
            [place, *_] = shard.redis.zrange(shard.named("places:group"), 0, -1)
            shard.redis.zadd(shard.named("places:group"), {place: 2})
            if is_tier_lost:
                shard.redis.hdel(shard.named("prio"), place)
            broken = shard.keys.ready(4 if is_tier_lost else 0)
            shard.redis.set(broken, "no sorted set")
            before = shard.dump()

            with pytest.raises(WrongKeyType, match=re.escape(broken)):
                await fill(shard, 1, width=9)

            assert shard.dump() == before


async def test_widths_of_another_type_leave_nothing_half_done(shard: Shard):
    await fill(shard, 1)
    await set_all_aside(shard)
    [later] = await send(
        shard, concurrent("later")._replace(options=EnvelopeOptions(width=2, due=LATER))
    )
    set_due(shard, later)
    shard.redis.set(shard.named("wide"), "foreign")
    before = shard.dump()

    for attempt in (shard.redrive(), fill(shard, 1)):
        with pytest.raises(WrongKeyType, match="wide"):
            await attempt
        assert shard.dump() == before
    assert await take(shard) == []
    assert shard.depth("later") == 0
    assert shard.redis.hexists(shard.named("scheduled:data"), later)


async def test_a_list_of_another_type_stops_no_settlement_half_way_while_a_message_is_held(
    shard: Shard,
):
    for way, counter in (("ack", "acked"), ("dead_group", "dead"), ("release", "released")):
        with shard.row(way):
            await fill(shard, 3, width=2)
            await send(shard, held("held"))
            leases = await take(shard)
            shard.redis.set(shard.keys.fifo("group"), "foreign")

            if way == "release":
                assert await shard.perform(calls.release, "group")
            elif way == "ack":
                await settle(shard, *map(Settlement.ack, leases))
            else:
                await settle(shard, *(Settlement.dead_group(lease, "why") for lease in leases))

            assert shard.redis.keys(shard.keys.lock("*")) == []
            assert stat(shard, counter) == 2
