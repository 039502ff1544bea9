"""Tests for scheduled messages: publishing, becoming due, cancelling and rescheduling."""

from __future__ import annotations

import pytest

from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.calls.worker import Preference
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

SCHEDULE_KEYS = ("scheduled", "scheduled:data", "scheduled:held")
INFINITY = float("inf")


# Before they are due -------------------------------------------------------------------------


async def test_scheduled_message_is_not_queued_before_due(shard: Shard):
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


async def test_overdue_message_is_queued_immediately(shard: Shard):
    for due in ("+0", "1", "1700000000000"):
        with shard.row(due):
            await send(shard, scheduled("group", due=due), held("group", b"2", due=due))

            assert not shard.redis.exists(*map(shard.named, SCHEDULE_KEYS))
            assert bodies(await handle_all(shard)) == [b"1", b"2"]


async def test_one_publish_call_can_mix_immediate_and_scheduled_messages(shard: Shard):
    later = scheduled("group", b"later")

    await send(shard, envelope("group", b"now"), later, envelope("other", b"now"))

    assert (shard.depth("group"), shard.depth("other")) == (1, 1)
    assert [row.id for row in (await agenda(shard)).messages] == [later.id]
    assert stat(shard, "published") == 3
    audit(shard)


async def test_fetch_reports_next_due_time(shard: Shard):
    await send(shard, scheduled("a", due="+5000000"), scheduled("b", due="+2000000"))

    assert 1_900_000 < (await promote(shard)).wait_ms <= 2_000_000
    await shard.publish("parked")
    await shard.transport.nack(await shard.claim(), 1000)
    assert 900_000 < (await promote(shard)).wait_ms <= 1_000_000


async def test_scheduling_a_message_wakes_a_worker_only_if_that_message_is_due_next(shard: Shard):
    wakeups = []
    for due in ("+5000000", "+6000000", "+4000000", "+4500000"):
        await send(shard, scheduled("group", due=due))
        wakeups.append(shard.redis.llen(shard.named("wake")))

    assert wakeups == [1, 1, 2, 2]


async def test_scheduled_messages_are_listed_earliest_first(shard: Shard):
    later, sooner, held_id = await send(
        shard,
        scheduled("späte Gruppe", b"payload", due="+5000000"),
        scheduled("b" * 512, due="+2000000"),
        held("c", due="+3000000"),
    )

    page = await agenda(shard)

    assert page.total == 3
    assert [(row.id, row.group, row.is_held) for row in page.messages] == [
        (sooner, "b" * 512, False),
        (held_id, "c", True),
        (later, "späte Gruppe", False),
    ]
    assert [row.id for row in (await agenda(shard, 1, 1)).messages] == [held_id]
    assert page.messages[2].message.size_bytes == len(b"payload")
    assert page.messages[1].message is None


# When they are due ---------------------------------------------------------------------------


async def test_due_scheduled_messages_are_delivered_before_messages_published_later(shard: Shard):
    await shard.publish("group", b"waits")
    third, first, second = await send(
        shard, scheduled("group", b"3"), scheduled("group", b"1"), scheduled("group", b"2")
    )
    set_due(shard, first, second, third)
    # No worker fetches between their due times and the next publish.
    await shard.publish("group", b"4")
    await send(shard, keyed("key", "group", b"5"))

    assert bodies(await handle_all(shard)) == [b"waits", b"1", b"2", b"3", b"4", b"5"]


async def test_equal_due_times_are_ordered_by_id(shard: Shard):
    messages = [scheduled("group", b"%d" % number) for number in range(20)]
    await send(shard, *reversed(messages))
    shard.redis.zadd(shard.named("scheduled"), {sent.id: 1 for sent in messages})

    assert bodies(await handle_all(shard)) == [b"%d" % number for number in range(20)]


async def test_claim_and_fetch_enqueue_scheduled_messages_that_are_due(shard: Shard):
    for method in ("claim", "turn"):
        with shard.row(method):
            [identifier] = await send(shard, scheduled("group", b"late", tier=2))
            set_due(shard, identifier)

            lease = await shard.claim() if method == "claim" else (await shard.turn()).leases[0]

            assert (lease.id, lease.payload, lease.priority) == (identifier, b"late", 2)
            assert (lease.deliveries, lease.expires_ms) == (1, 0)
            assert not shard.redis.exists(*map(shard.named, SCHEDULE_KEYS))
            audit(shard)


async def test_fetch_enqueues_due_messages_even_if_it_requests_no_groups(shard: Shard):
    # A new group takes the tier of its first due message.
    second, first = await send(shard, scheduled("group", tier=1), scheduled("group", tier=4))
    set_due(shard, first, second)
    shard.redis.delete(shard.named("wake"))

    assert (await promote(shard)).wait_ms == 0

    assert (shard.place("group")[0], shard.depth("group")) == (4, 2)
    assert shard.redis.llen(shard.named("wake")) == 1


async def test_group_keeps_its_state_when_a_scheduled_message_becomes_due(shard: Shard):
    for state in STATES:
        with shard.row(state):
            await create_group_in_state(shard, state, tier=1)
            position = shard.place("group")
            [identifier] = await send(shard, scheduled("group", tier=4))
            set_due(shard, identifier)

            await promote(shard)

            assert (shard.place("group"), shard.depth("group")) == (position, 2)
            audit(shard)


async def test_paused_empty_group_stays_paused_when_a_scheduled_message_becomes_due(shard: Shard):
    await shard.perform(calls.operations.pause, "group", "why")
    [identifier] = await send(shard, scheduled("group"))
    set_due(shard, identifier)

    assert await shard.claim() is None

    assert (shard.place("group"), shard.depth("group")) == ((0, INFINITY), 1)


async def test_fetch_applies_settlements_before_enqueuing_due_messages(shard: Shard):
    await shard.publish_many([("halted", b"1", 1), ("drained", b"1", 1)])
    halted, drained = await shard.claim_all()
    ids = await send(shard, scheduled("halted", tier=3), scheduled("drained", tier=3))
    set_due(shard, *ids)

    result = await shard.turn(Settlement.halt(halted, "why"), Settlement.ack(drained))

    assert [(lease.id, lease.priority) for lease in result.leases] == [(ids[1], 3)]
    assert (shard.place("halted"), shard.depth("halted")) == ((1, INFINITY), 2)
    audit(shard)


async def test_due_high_priority_message_overtakes_backlog_of_due_messages(shard: Shard):
    flood = [scheduled(f"low{number}") for number in range(2200)]
    set_due(shard, *await send(shard, *flood, scheduled("urgent", tier=4)))

    first = await shard.turn(want=1, preference=Preference(preferred=1))

    assert [lease.group for lease in first.leases] == ["urgent"]
    # The others are ordered by due time, even across calls.
    waiting = [row.decode() for row in shard.redis.zrange(shard.keys.ready(0), 0, -1)]
    assert waiting == [message.group for message in flood]


async def test_fetch_claims_nothing_until_all_due_messages_are_enqueued(shard: Shard):
    messages = [scheduled(f"g{number % 7}", b"%d" % number) for number in range(1100)]
    set_due(shard, *await send(shard, *messages))
    shard.redis.delete(shard.named("wake"))

    seen = []
    while shard.redis.exists(shard.named("scheduled")):
        result = await shard.perform(calls.worker.fetch, "worker", [], 1, visibility_ms=60_000)
        # The worker should fetch again immediately, and a second worker is woken.
        assert (result.wait_ms, shard.redis.llen(shard.named("wake")) > len(seen)) == (0, True)
        remaining = shard.redis.zcard(shard.named("scheduled"))
        seen.append((result.is_joining, len(result.leases), remaining))
        audit(shard)

    assert seen == [(True, 0, 100), (False, 1, 0)]
    await shard.transport.settle(Settlement.release(result.leases[0]))
    handled = await handle_all(shard)
    for group in range(7):
        numbers = [int(lease.payload) for lease in handled if lease.group == f"g{group}"]
        assert numbers == list(range(group, 1100, 7))
    assert leftover_keys(shard) == set()


async def test_new_message_does_not_overtake_backlog_of_due_scheduled_messages(shard: Shard):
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


async def test_large_scheduled_messages_are_enqueued_over_several_fetches(shard: Shard):
    large = [scheduled("group", b"x" * 100_000) for _ in range(150)]
    set_due(shard, *await send(shard, *large))

    depths = []
    while shard.redis.exists(shard.named("scheduled")):
        await promote(shard)
        depths.append(shard.depth("group"))

    assert depths == [42, 84, 126, 150]


# Cost -------------------------------------------------------------------------------------


async def test_publish_and_fetch_command_counts_are_fixed_if_nothing_is_scheduled(
    real_shard: Shard,
):
    shard = real_shard
    await shard.publish_many([("warm", b"1", 0), ("up", b"2", 0)])
    [lease] = (await shard.turn(want=1)).leases

    published = await shard.count(shard.publish("group"))
    result = await shard.count(shard.turn(Settlement.ack(lease), want=1, number=1))

    # When scheduling, deduplication and expiry are unused, only the next due time is checked.
    assert sum(published.values()) == 16, published
    assert sum(result.values()) == 39, result


async def test_settlement_skips_the_hold_check_if_there_are_no_held_messages(real_shard: Shard):
    shard = real_shard

    async def count_settle_commands() -> int:
        settlements = [Settlement.ack(lease) for lease in (await shard.turn(want=20)).leases]
        assert len(settlements) == 20
        return sum((await shard.count(shard.turn(*settlements, want=0))).values())

    await shard.publish_many([(f"g{number % 20}", b"1", 0) for number in range(100)])
    await count_settle_commands()
    plain = await count_settle_commands()
    [later] = await send(shard, scheduled("later"))
    # One command each for the data, the due messages and the next due time; none per group.
    assert await count_settle_commands() == plain + 3
    await cancel(shard, later)
    await send(shard, held("later"))
    assert await count_settle_commands() > plain + 20


async def test_claim_command_count_is_bounded(real_shard: Shard):
    shard = real_shard
    await shard.publish_many([("a", b"1", 0), ("b", b"1", 0), ("c", b"1", 0)])
    await send(shard, scheduled("later"))
    await shard.claim()

    few = await shard.count(shard.claim())
    ids = await send(shard, *(scheduled("group", due=f"+{SOON_MS + n}") for n in range(1500)))
    assert await shard.count(shard.claim()) == few
    # Promotion adds two O(log n) queries: the due messages and the next due time.
    assert few["cmdstat_zrange"] == 3

    set_due(shard, *ids)
    promoting = await shard.count(shard.claim())
    assert shard.redis.zcard(shard.named("scheduled")) == 501
    assert sum(promoting.values()) < 3 * sum(few.values()), promoting


# Cancelling and rescheduling -----------------------------------------------------------------


async def test_cancelled_message_is_not_delivered(shard: Shard):
    first, due, second = await send(
        shard, scheduled("group", b"1"), scheduled("group", b"due"), scheduled("group", b"2")
    )
    set_due(shard, due)

    # A due message can be cancelled until it is promoted.
    assert [await cancel(shard, identifier) for identifier in (first, due)] == ["ok", "ok"]

    set_due(shard, second)
    assert bodies(await handle_all(shard)) == [b"2"]
    assert stat(shard, "cancelled") == 2
    assert leftover_keys(shard) == set()


async def test_only_scheduled_messages_can_be_cancelled_or_rescheduled(shard: Shard):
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


async def test_reschedule_changes_due_time(shard: Shard):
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


# Corrupt state ----------------------------------------------------------------------------


async def test_group_list_key_of_wrong_type_does_not_block_other_groups(shard: Shard):
    ids = await send(shard, *(scheduled("broken", b"%d" % n) for n in range(150)))
    [live] = await send(shard, scheduled("live"))
    set_due(shard, *ids, live)
    shard.redis.set(shard.keys.fifo("broken"), "foreign")

    assert (await shard.claim()).id == live
    # The retry is delayed, which avoids a busy loop.
    assert 0 < (await promote(shard)).wait_ms <= 1_000
    assert shard.redis.get(shard.keys.fifo("broken")) == b"foreign"
    shard.redis.delete(shard.keys.fifo("broken"))
    set_due(shard, *ids)
    assert bodies(await handle_all(shard)) == [b"%d" % n for n in range(150)]


async def test_schedule_entry_without_message_data_is_discarded(shard: Shard):
    lost, kept = await send(shard, scheduled("group", b"lost"), scheduled("group", b"kept"))
    set_due(shard, lost, kept)
    shard.redis.hdel(shard.named("scheduled:data"), lost)

    assert bodies(await handle_all(shard)) == [b"kept"]
    assert leftover_keys(shard) == set()


async def test_corrupt_data_does_not_block_other_messages(shard: Shard):
    for data in (b"", b"M", b"M9", b"M0000x", b"MXYZ", b"?"):
        with shard.row(data):
            corrupt, valid = await send(shard, scheduled("group"), scheduled("group", b"ours"))
            set_due(shard, corrupt, valid)
            shard.redis.hset(shard.named("scheduled:data"), corrupt, data)

            assert (await shard.claim()).payload == b"ours"
            assert (await promote(shard)).wait_ms > 0
            assert (await agenda(shard)).total == 1
            assert await cancel(shard, corrupt) == "ok"


SCHEDULE_OPERATIONS = (
    lambda shard, _, __: send(shard, scheduled("group")),
    lambda shard, identifier, _: cancel(shard, identifier),
    lambda shard, identifier, _: reschedule(shard, identifier, "+5"),
    lambda shard, _, __: agenda(shard),
    lambda shard, _, __: shard.claim(),
    lambda shard, _, __: promote(shard),
    lambda shard, _, __: shard.transport.recover("worker", 0),
    lambda shard, _, __: shard.perform(calls.operations.resume, "paused"),
    lambda shard, _, __: shard.perform(calls.operations.release, "leased"),
    lambda shard, _, lease: shard.transport.ack(lease),
    lambda shard, _, lease: shard.transport.nack(lease),
    lambda shard, _, lease: shard.transport.settle(Settlement.ack(lease)),
    lambda shard, _, lease: shard.transport.settle(Settlement.retry(lease, 0)),
    lambda shard, _, lease: shard.transport.settle(Settlement.release(lease)),
)


async def test_wrong_schedule_key_type_fails_before_writing(sync_shard: Shard):
    shard = sync_shard
    for is_due in (True, False):
        for name in SCHEDULE_KEYS:
            with shard.row((name, is_due)):
                await shard.publish_many(
                    [("leased", b"1", 0), ("leased", b"2", 0), ("paused", b"", 0)]
                )
                await shard.perform(calls.operations.pause, "paused", "why")
                lease = await shard.claim()
                identifier, _ = await send(shard, scheduled("group"), held("held"))
                if is_due:
                    set_due(shard, identifier)
                backup = shard.redis.dump(shard.named(name))
                shard.redis.set(shard.named(name), "foreign")
                before = shard.dump()

                for operation in SCHEDULE_OPERATIONS:
                    with pytest.raises(WrongKeyType, match=shard.named(name).replace("{", r"\{")):
                        await operation(shard, identifier, lease)
                    assert shard.dump() == before

                # The lease is still intact.
                shard.redis.restore(shard.named(name), 0, backup, replace=True)
                assert await shard.transport.ack(lease) == 1


async def test_fetch_enqueues_no_due_messages_if_a_settlement_fails(sync_shard: Shard):
    shard = sync_shard
    await shard.publish("leased")
    lease = await shard.claim()
    set_due(shard, *await send(shard, scheduled("group")))
    shard.redis.set(shard.named("dead"), "foreign")
    before = shard.dump()

    with pytest.raises(WrongKeyType):
        await shard.turn(Settlement.dead(lease, "why"))

    assert shard.dump() == before


async def test_scheduled_data_key_of_wrong_type_is_ignored_if_nothing_is_scheduled(shard: Shard):
    await shard.publish("group")
    shard.redis.set(shard.named("scheduled:data"), "foreign")
    shard.redis.set(shard.named("scheduled:held"), "foreign")

    assert (await shard.claim()).group == "group"
