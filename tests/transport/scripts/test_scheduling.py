"""Do scheduled messages join their groups when they are due, in due order, at a bounded cost?"""

from __future__ import annotations

import pytest

from groupqueue.core import calls
from groupqueue.core.calls import Preference, Settlement
from groupqueue.core.messages import split_element
from groupqueue.exceptions import WrongKeyType
from tests.transport.envelopes import (
    SOON_MS,
    agenda,
    audit,
    bodies,
    cancel,
    get_due_ms,
    handle_all,
    held,
    keyed,
    leftover_keys,
    promote,
    reschedule,
    scheduled,
    send,
    set_due,
    stat,
)
from tests.transport.group_states import STATES, create_group_in_state
from tests.transport.shards import Shard, envelope

AGENDA = ("scheduled", "scheduled:data", "scheduled:held")
INFINITY = float("inf")


# Before they are due -------------------------------------------------------------------------


async def test_a_scheduled_message_is_nowhere_in_its_group_before_it_is_due(shard: Shard):
    before = int(shard.now_ms())
    [identifier] = await send(shard, scheduled("group", tier=3, due="+5000000"))

    assert before + 5_000_000 <= get_due_ms(shard, identifier) <= shard.now_ms() + 5_000_000
    assert await shard.claim() is None
    assert (await shard.turn()).leases == []
    assert shard.places("group") == []
    assert not shard.redis.exists(
        shard.keys.fifo("group"), shard.named("prio"), shard.named("backlog")
    )
    assert stat(shard, "published") == 1
    await shard.publish("group", b"now")
    assert bodies(await handle_all(shard)) == [b"now"]


async def test_what_is_due_already_joins_at_once(shard: Shard):
    for due in ("+0", "1", "1700000000000"):
        with shard.row(due):
            await send(shard, scheduled("group", due=due), held("group", b"2", due=due))

            assert not shard.redis.exists(*map(shard.named, AGENDA))
            assert bodies(await handle_all(shard)) == [b"1", b"2"]


async def test_plain_and_scheduled_messages_of_one_call_are_stored_together(shard: Shard):
    later = scheduled("group", b"later")

    await send(shard, envelope("group", b"now"), later, envelope("other", b"now"))

    assert (shard.depth("group"), shard.depth("other")) == (1, 1)
    assert [row.id for row in (await agenda(shard)).messages] == [later.id]
    assert stat(shard, "published") == 3
    audit(shard)


async def test_a_turn_tells_when_the_next_message_is_due(shard: Shard):
    await send(shard, scheduled("a", due="+5000000"), scheduled("b", due="+2000000"))

    assert 1_900_000 < (await promote(shard)).wait_ms <= 2_000_000
    await shard.publish("parked")
    await shard.transport.nack(await shard.claim(), 1000)
    assert 900_000 < (await promote(shard)).wait_ms <= 1_000_000


async def test_only_a_sooner_moment_than_all_so_far_wakes_a_worker(shard: Shard):
    hints = []
    for due in ("+5000000", "+6000000", "+4000000", "+4500000"):
        await send(shard, scheduled("group", due=due))
        hints.append(shard.redis.llen(shard.named("wake")))

    assert hints == [1, 1, 2, 2]


async def test_the_agenda_lists_what_is_scheduled_soonest_first(shard: Shard):
    later, sooner, in_place = await send(
        shard,
        scheduled("späte Gruppe", b"payload", due="+5000000"),
        scheduled("b" * 512, due="+2000000"),
        held("c", due="+3000000"),
    )

    seen = await agenda(shard)

    assert seen.total == 3
    assert [(row.id, row.group, row.is_held) for row in seen.messages] == [
        (sooner, "b" * 512, False),
        (in_place, "c", True),
        (later, "späte Gruppe", False),
    ]
    assert [row.id for row in (await agenda(shard, 1, 1)).messages] == [in_place]
    assert seen.messages[2].message.size_bytes == len(b"payload")
    assert seen.messages[1].message is None


# When they are due ---------------------------------------------------------------------------


async def test_due_messages_join_in_due_order_between_what_came_before_and_after(shard: Shard):
    await shard.publish("group", b"waits")
    third, first, second = await send(
        shard, scheduled("group", b"3"), scheduled("group", b"1"), scheduled("group", b"2")
    )
    set_due(shard, first, second, third)
    # No worker looks between their moments and the next publish.
    await shard.publish("group", b"4")
    await send(shard, keyed("key", "group", b"5"))

    assert bodies(await handle_all(shard)) == [b"waits", b"1", b"2", b"3", b"4", b"5"]


async def test_messages_of_one_moment_join_in_the_order_of_their_ids(shard: Shard):
    messages = [scheduled("group", b"%d" % number) for number in range(20)]
    await send(shard, *reversed(messages))
    shard.redis.zadd(shard.named("scheduled"), {sent.id: 1 for sent in messages})

    assert bodies(await handle_all(shard)) == [b"%d" % number for number in range(20)]


async def test_a_claim_and_a_turn_take_what_has_just_become_due(shard: Shard):
    for way in ("claim", "turn"):
        with shard.row(way):
            [identifier] = await send(shard, scheduled("group", b"late", tier=2))
            set_due(shard, identifier)

            lease = await shard.claim() if way == "claim" else (await shard.turn()).leases[0]

            assert (lease.id, lease.payload, lease.priority) == (identifier, b"late", 2)
            assert (lease.deliveries, lease.expires_ms) == (1, 0)
            assert not shard.redis.exists(*map(shard.named, AGENDA))
            audit(shard)


async def test_a_turn_that_claims_nothing_promotes_and_wakes_another_worker(shard: Shard):
    # A new group takes the tier of its first due message.
    second, first = await send(shard, scheduled("group", tier=1), scheduled("group", tier=4))
    set_due(shard, first, second)
    shard.redis.delete(shard.named("wake"))

    assert (await promote(shard)).wait_ms == 0

    assert (shard.place("group")[0], shard.depth("group")) == (4, 2)
    assert shard.redis.llen(shard.named("wake")) == 1


async def test_a_group_is_joined_and_stays_in_its_state(shard: Shard):
    for state in STATES:
        with shard.row(state):
            await create_group_in_state(shard, state, tier=1)
            place = shard.place("group")
            [identifier] = await send(shard, scheduled("group", tier=4))
            set_due(shard, identifier)

            await promote(shard)

            assert (shard.place("group"), shard.depth("group")) == (place, 2)
            audit(shard)


async def test_a_paused_group_without_messages_is_joined_and_stays_paused(shard: Shard):
    await shard.perform(calls.pause, "group", "why")
    [identifier] = await send(shard, scheduled("group"))
    set_due(shard, identifier)

    assert await shard.claim() is None

    assert (shard.place("group"), shard.depth("group")) == ((0, INFINITY), 1)


async def test_a_group_is_joined_as_the_same_turn_leaves_it(shard: Shard):
    await shard.publish_many([("halted", b"1", 1), ("drained", b"1", 1)])
    halted, drained = await shard.claim_all()
    ids = await send(shard, scheduled("halted", tier=3), scheduled("drained", tier=3))
    set_due(shard, *ids)

    turned = await shard.turn(Settlement.halt(halted, "why"), Settlement.ack(drained))

    assert [(lease.id, lease.priority) for lease in turned.leases] == [(ids[1], 3)]
    assert (shard.place("halted"), shard.depth("halted")) == ((1, INFINITY), 2)
    audit(shard)


async def test_an_urgent_message_goes_before_thousands_that_were_due_sooner(shard: Shard):
    flood = [scheduled(f"low{number}") for number in range(2200)]
    set_due(shard, *await send(shard, *flood, scheduled("urgent", tier=4)))

    first = await shard.turn(want=1, preference=Preference(preferred=1))

    assert [lease.group for lease in first.leases] == ["urgent"]
    # The others queue up in the order of their moments, whichever call let them join.
    waiting = [row.decode() for row in shard.redis.zrange(shard.keys.ready(0), 0, -1)]
    assert waiting == [message.group for message in flood]


async def test_a_turn_claims_nothing_until_all_that_are_due_have_joined(shard: Shard):
    messages = [scheduled(f"g{number % 7}", b"%d" % number) for number in range(1100)]
    set_due(shard, *await send(shard, *messages))
    shard.redis.delete(shard.named("wake"))

    seen = []
    while shard.redis.exists(shard.named("scheduled")):
        turned = await shard.perform(calls.turn, "worker", [], 1, visibility_ms=60_000)
        # It is told to come again at once, and wakes another worker.
        assert (turned.wait_ms, shard.redis.llen(shard.named("wake")) > len(seen)) == (0, True)
        left = shard.redis.zcard(shard.named("scheduled"))
        seen.append((turned.is_joining, len(turned.leases), left))
        audit(shard)

    assert seen == [(True, 0, 100), (False, 1, 0)]
    await shard.transport.settle(Settlement.release(turned.leases[0]))
    handled = await handle_all(shard)
    for group in range(7):
        numbers = [int(lease.payload) for lease in handled if lease.group == f"g{group}"]
        assert numbers == list(range(group, 1100, 7))
    assert leftover_keys(shard) == set()


async def test_what_is_published_among_too_many_due_messages_comes_behind_them(shard: Shard):
    due = [scheduled(f"g{number % 2}", b"%d" % number) for number in range(2100)]
    set_due(shard, *await send(shard, *due))

    await send(shard, keyed("key", "g0", b"with a key"), scheduled("g0", b"far away"))
    await shard.publish_many([("g0", b"plain", 0), ("g1", b"another", 0), ("g0", b"too", 0)])
    assert shard.depth("g0") + shard.depth("g1") == 2000
    await shard.publish("g0", b"the last")

    elements = shard.redis.lrange(shard.keys.fifo("g0"), 0, -1)
    assert [split_element(element)[3] for element in elements] == [
        *(b"%d" % number for number in range(0, 2100, 2)),
        *(b"with a key", b"plain", b"too", b"the last"),
    ]


async def test_large_messages_join_by_a_few_megabytes_per_call(shard: Shard):
    large = [scheduled("group", b"x" * 100_000) for _ in range(150)]
    set_due(shard, *await send(shard, *large))

    joined = []
    while shard.redis.exists(shard.named("scheduled")):
        await promote(shard)
        joined.append(shard.depth("group"))

    assert joined == [42, 84, 126, 150]


# What it costs -------------------------------------------------------------------------------


async def test_who_schedules_nothing_pays_nothing(real_shard: Shard):
    shard = real_shard
    await shard.publish_many([("warm", b"1", 0), ("up", b"2", 0)])
    [lease] = (await shard.turn(want=1)).leases

    published = await shard.count(shard.publish("group"))
    turned = await shard.count(shard.turn(Settlement.ack(lease), want=1, number=1))

    # As many as if messages could not be scheduled, deduplicated or expire...
    # ...but for one look at the next moment.
    assert sum(published.values()) == 16, published
    assert sum(turned.values()) == 39, turned


async def test_who_holds_nothing_does_not_look_at_the_heads_that_come_next(real_shard: Shard):
    shard = real_shard

    async def turn_of_twenty() -> int:
        ends = [Settlement.ack(lease) for lease in (await shard.turn(want=20)).leases]
        assert len(ends) == 20
        return sum((await shard.count(shard.turn(*ends, want=0))).values())

    await shard.publish_many([(f"g{number % 20}", b"1", 0) for number in range(100)])
    await turn_of_twenty()
    plain = await turn_of_twenty()
    [later] = await send(shard, scheduled("later"))
    # A look at the data, at what is due, and at the next moment; nothing per group.
    assert await turn_of_twenty() == plain + 3
    await cancel(shard, later)
    await send(shard, held("later"))
    assert await turn_of_twenty() > plain + 20


async def test_a_claims_commands_do_not_grow_with_what_is_scheduled_or_due(real_shard: Shard):
    shard = real_shard
    await shard.publish_many([("a", b"1", 0), ("b", b"1", 0), ("c", b"1", 0)])
    await send(shard, scheduled("later"))
    await shard.claim()

    few = await shard.count(shard.claim())
    ids = await send(shard, *(scheduled("group", due=f"+{SOON_MS + n}") for n in range(1500)))
    assert await shard.count(shard.claim()) == few
    # One look for due ones, LIMIT 1000, and one at the next moment: O(log n) each.
    assert few["cmdstat_zrange"] == 3

    set_due(shard, *ids)
    joining = await shard.count(shard.claim())
    assert shard.redis.zcard(shard.named("scheduled")) == 501
    assert sum(joining.values()) < 3 * sum(few.values()), joining


# Cancelling and rescheduling -----------------------------------------------------------------


async def test_a_cancelled_message_never_comes(shard: Shard):
    first, due, second = await send(
        shard, scheduled("group", b"1"), scheduled("group", b"due"), scheduled("group", b"2")
    )
    set_due(shard, due)

    # One that is due can be taken back as long as it has not joined its group.
    assert [await cancel(shard, one) for one in (first, due)] == ["ok", "ok"]

    set_due(shard, second)
    assert bodies(await handle_all(shard)) == [b"2"]
    assert stat(shard, "cancelled") == 2
    assert leftover_keys(shard) == set()


async def test_what_is_not_scheduled_cannot_be_cancelled_or_rescheduled(shard: Shard):
    [waiting] = await shard.publish("group")
    promoted, cancelled, _ = await send(shard, *(scheduled("promoted") for _ in range(3)))
    await cancel(shard, cancelled)
    set_due(shard, promoted)
    await promote(shard)
    before = shard.dump()

    for identifier in (waiting, promoted, cancelled, "0" * 32, "", "*"):
        assert await cancel(shard, identifier) == "not scheduled"
        assert await reschedule(shard, identifier, "+1000") is False
    assert shard.dump() == before


async def test_a_rescheduled_message_comes_at_its_new_moment(shard: Shard):
    first, second = await send(
        shard, scheduled("group", b"1", due="+1000000"), scheduled("group", b"2", due="+3000000")
    )
    for due, wait_ms in (("+2000000", 2_000_000), ("+500000", 500_000), ("+4000000", 3_000_000)):
        shard.redis.delete(shard.named("wake"))
        assert await reschedule(shard, first, due) is True
        assert wait_ms - 100_000 < (await promote(shard)).wait_ms <= wait_ms
        assert shard.redis.llen(shard.named("wake")) == 1, due
    assert [row.id for row in (await agenda(shard)).messages] == [second, first]

    assert await reschedule(shard, second, "1") is True
    assert (await shard.claim()).payload == b"2"


# Keys of a wrong type, and data lost by hand ----------------------------------------------------


async def test_a_group_whose_list_is_none_does_not_hold_up_the_others(shard: Shard):
    ids = await send(shard, *(scheduled("broken", b"%d" % n) for n in range(150)))
    [live] = await send(shard, scheduled("live"))
    set_due(shard, *ids, live)
    shard.redis.set(shard.keys.fifo("broken"), "foreign")

    assert (await shard.claim()).id == live
    # No worker spins: the next look is a moment away.
    assert 0 < (await promote(shard)).wait_ms <= 1_000
    assert shard.redis.get(shard.keys.fifo("broken")) == b"foreign"
    shard.redis.delete(shard.keys.fifo("broken"))
    set_due(shard, *ids)
    assert bodies(await handle_all(shard)) == [b"%d" % n for n in range(150)]


async def test_a_moment_whose_data_is_lost_passes_without_harm(shard: Shard):
    lost, kept = await send(shard, scheduled("group", b"lost"), scheduled("group", b"kept"))
    set_due(shard, lost, kept)
    shard.redis.hdel(shard.named("scheduled:data"), lost)

    assert bodies(await handle_all(shard)) == [b"kept"]
    assert leftover_keys(shard) == set()


async def test_data_that_is_no_message_of_ours_stops_no_other(shard: Shard):
    for data in (b"", b"M", b"M9", b"M0000x", b"MXYZ", b"?"):
        with shard.row(data):
            foreign, ours = await send(shard, scheduled("group"), scheduled("group", b"ours"))
            set_due(shard, foreign, ours)
            shard.redis.hset(shard.named("scheduled:data"), foreign, data)

            assert (await shard.claim()).payload == b"ours"
            assert (await promote(shard)).wait_ms > 0
            assert (await agenda(shard)).total == 1
            assert await cancel(shard, foreign) == "ok"


ON_THE_AGENDA = (
    lambda shard, _, __: send(shard, scheduled("group")),
    lambda shard, identifier, _: cancel(shard, identifier),
    lambda shard, identifier, _: reschedule(shard, identifier, "+5"),
    lambda shard, _, __: agenda(shard),
    lambda shard, _, __: shard.claim(),
    lambda shard, _, __: promote(shard),
    lambda shard, _, __: shard.transport.recover("worker", 0),
    lambda shard, _, __: shard.perform(calls.resume, "paused"),
    lambda shard, _, __: shard.perform(calls.release, "leased"),
    lambda shard, _, lease: shard.transport.ack(lease),
    lambda shard, _, lease: shard.transport.nack(lease),
    lambda shard, _, lease: shard.transport.settle(Settlement.ack(lease)),
    lambda shard, _, lease: shard.transport.settle(Settlement.retry(lease, 0)),
    lambda shard, _, lease: shard.transport.settle(Settlement.release(lease)),
)


async def test_an_agenda_of_a_wrong_type_is_an_error_and_nothing_is_written(sync_shard: Shard):
    shard = sync_shard
    for is_due in (True, False):
        for name in AGENDA:
            with shard.row((name, is_due)):
                await shard.publish_many(
                    [("leased", b"1", 0), ("leased", b"2", 0), ("paused", b"", 0)]
                )
                await shard.perform(calls.pause, "paused", "why")
                lease = await shard.claim()
                identifier, _ = await send(shard, scheduled("group"), held("held"))
                if is_due:
                    set_due(shard, identifier)
                kept = shard.redis.dump(shard.named(name))
                shard.redis.set(shard.named(name), "foreign")
                before = shard.dump()

                for operation in ON_THE_AGENDA:
                    with pytest.raises(WrongKeyType, match=shard.named(name).replace("{", r"\{")):
                        await operation(shard, identifier, lease)
                    assert shard.dump() == before

                # No lease was half ended.
                shard.redis.restore(shard.named(name), 0, kept, replace=True)
                assert await shard.transport.ack(lease) == 1


async def test_a_turn_that_cannot_settle_promotes_nothing_either(sync_shard: Shard):
    shard = sync_shard
    await shard.publish("leased")
    lease = await shard.claim()
    set_due(shard, *await send(shard, scheduled("group")))
    shard.redis.set(shard.named("dead"), "foreign")
    before = shard.dump()

    with pytest.raises(WrongKeyType):
        await shard.turn(Settlement.dead(lease, "why"))

    assert shard.dump() == before


async def test_a_queue_with_nothing_scheduled_does_not_mind_foreign_data(shard: Shard):
    await shard.publish("group")
    shard.redis.set(shard.named("scheduled:data"), "foreign")
    shard.redis.set(shard.named("scheduled:held"), "foreign")

    assert (await shard.claim()).group == "group"
