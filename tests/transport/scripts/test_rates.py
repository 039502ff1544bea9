"""Does a rate let exactly so many messages go, of one group and of all, and hold up nothing else?

No test waits: time passes by moving what the server notes of it.
"""

from __future__ import annotations

import pytest

from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.inspection.details import Explanation, decode_explanation
from groupqueue.core.inspection.snapshot import Snapshot, snapshot_decoder
from groupqueue.core.messages import Lease
from groupqueue.core.operations.groups import set_group_rate
from groupqueue.core.rates import NO_RATES, Rate, Rates, parse_rate
from tests.transport.envelopes import bodies, concurrent, expiring, held, send, send_expired
from tests.transport.group_states import STATES, check, create_group_in_state
from tests.transport.shards import Shard

HOUR_MS, HOUR_US = 3_600_000, 3_600_000_000
ONE_AN_HOUR = Rate(HOUR_US)
THREE_AT_ONCE = Rate(HOUR_US, 3)
EACH_GROUP = Rates(group=ONE_AN_HOUR)
ALL = Rates(queue=ONE_AN_HOUR)


async def handle(shard: Shard, rates: Rates = NO_RATES) -> list[Lease]:
    """Claim and ack until no more is let go; return the leases."""
    handled: list[Lease] = []
    leases = (await shard.turn(rates=rates)).leases
    while leases:
        handled += leases
        leases = (await shard.turn(*map(Settlement.ack, leases), rates=rates)).leases
    return handled


async def set_rate(shard: Shard, rate: str, group: str = "") -> str:
    argument = rate if rate in ("", "none") else parse_rate(rate).argument
    return (await shard.perform(calls.rate, group, argument)).former


async def explain(shard: Shard) -> Explanation:
    return await shard.perform(calls.explain, "group", decode_explanation)


async def snapshot(shard: Shard) -> Snapshot:
    return await shard.perform(calls.inspect, 20, snapshot_decoder(20))


def tat(shard: Shard, group: str = "group") -> tuple[int, int]:
    """Return the µs of the next message's theoretical arrival, and from when on one may go."""
    arrival, free = shard.redis.get(shard.named(f"tat:{group}")).split()
    return int(arrival), int(free)


def let_pass(shard: Shard, milliseconds: int, group: str = "group") -> None:
    """Do what time would to a group's rate, and to the group if its rate has put it off."""
    arrival, free = tat(shard, group)
    for tier, score in shard.places(group):
        if round(score * 1000) == free:
            shard.redis.zadd(shard.keys.ready(tier), {group: score - milliseconds})
    arrival, free = arrival - milliseconds * 1000, free - milliseconds * 1000
    shard.redis.set(shard.named(f"tat:{group}"), f"{arrival} {free}", keepttl=True)
    if arrival <= shard.now_ms() * 1000:
        shard.redis.delete(shard.named(f"tat:{group}"))


# One group -------------------------------------------------------------------------------


async def test_messages_of_a_group_go_an_interval_apart_to_the_microsecond(shard: Shard):
    await shard.publish("group", b"1", b"2", b"3")

    [first] = (await shard.turn(rates=EACH_GROUP)).leases
    turned = await shard.turn(Settlement.ack(first), rates=EACH_GROUP)

    # A token is the server's clock in µs at the claim.
    assert tat(shard) == (first.token + HOUR_US,) * 2
    assert turned.leases == []
    assert shard.place("group")[1] == pytest.approx((first.token + HOUR_US) / 1000, abs=0.0005)
    assert shard.place("group")[1] - shard.now_ms() <= turned.wait_ms <= HOUR_MS
    let_pass(shard, HOUR_MS // 2)
    assert (await shard.turn(rates=EACH_GROUP)).leases == []
    assert not shard.redis.exists(shard.keys.lock("group"))
    let_pass(shard, HOUR_MS // 2)
    [second] = (await shard.turn(rates=EACH_GROUP)).leases
    assert second.payload == b"2"
    assert tat(shard) == (second.token + HOUR_US,) * 2
    check(shard)


async def test_a_burst_goes_at_once_and_is_spaced_afterwards(shard: Shard):
    rates = Rates(group=THREE_AT_ONCE)
    await shard.publish("group", *[b"%d" % number for number in range(12)])

    handled = await handle(shard, rates)

    assert bodies(handled) == [b"0", b"1", b"2"]
    assert tat(shard) == (handled[0].token + 3 * HOUR_US, handled[0].token + HOUR_US)
    let_pass(shard, HOUR_MS)
    assert bodies(await handle(shard, rates)) == [b"3"]
    let_pass(shard, 2 * HOUR_MS)
    assert bodies(await handle(shard, rates)) == [b"4", b"5"]
    # A long pause saves no more than a burst.
    let_pass(shard, 100 * HOUR_MS)
    shard.make_due("group", 0)
    assert len(await handle(shard, rates)) == 3


async def test_no_group_is_held_up_by_those_whose_rate_does_not_let_them_go(shard: Shard):
    groups = [f"group-{number}" for number in range(200)]
    await shard.publish_many([(group, b"%d" % n, 4) for n in range(2) for group in groups])
    leases = (await shard.turn(want=200, rates=EACH_GROUP)).leases
    # Each group has a rate of its own.
    assert [lease.group for lease in leases] == groups
    assert set(bodies(leases)) == {b"0"}
    await shard.turn(*map(Settlement.ack, leases), want=0)
    await shard.publish("live", priority=4)

    turns = 0
    while not (turned := await shard.turn(want=1, rates=EACH_GROUP)).leases:
        # A worker that is told nothing is due would go to sleep.
        assert turned.wait_ms == 0
        turns += 1

    assert turned.leases[0].group == "live"
    assert turns <= 10
    assert all(shard.place(group)[1] > shard.now_ms() for group in groups)
    check(shard)


async def test_a_message_that_comes_again_counts_again(shard: Shard):
    for settled in (Settlement.retry, Settlement.release):
        with shard.row(settled.__name__):
            await shard.publish("group", b"1")
            [lease] = (await shard.turn(rates=EACH_GROUP)).leases

            assert (await shard.turn(settled(lease, 0), rates=EACH_GROUP)).leases == []

            let_pass(shard, HOUR_MS)
            [again] = (await shard.turn(rates=EACH_GROUP)).leases
            assert again.id == lease.id


async def test_a_message_dropped_as_too_late_does_not_count(shard: Shard):
    await send_expired(shard, *[expiring("group", b"%d" % number) for number in range(3)])
    await shard.publish("group", b"live", b"next")

    [lease] = (await shard.turn(rates=EACH_GROUP)).leases

    assert lease.payload == b"live"
    assert tat(shard)[0] == lease.token + HOUR_US


async def test_a_drained_groups_rate_holds_for_what_is_published_next(shard: Shard):
    await shard.publish("group", b"1")
    await handle(shard, EACH_GROUP)
    assert shard.places("group") == []

    await shard.publish("group", b"2")

    assert await handle(shard, EACH_GROUP) == []
    assert shard.place("group")[1] * 1000 == pytest.approx(tat(shard)[1], abs=0.5)
    let_pass(shard, HOUR_MS)
    assert bodies(await handle(shard, EACH_GROUP)) == [b"2"]


async def test_a_rate_is_forgotten_at_the_moment_from_which_it_makes_no_difference(shard: Shard):
    await shard.publish("group", b"1")

    await handle(shard, Rates(queue=ONE_AN_HOUR, group=THREE_AT_ONCE))

    for group in ("group", ""):
        arrival, _ = tat(shard, group)
        expires = shard.expiry(shard.named(f"tat:{group}"))
        # fakeredis reads the clock anew for each command of a script.
        assert expires == pytest.approx(arrival / 1000, abs=shard.clock_tolerance_ms)


# All of the queue ------------------------------------------------------------------------


async def test_a_queues_rate_is_shared_by_its_groups(shard: Shard):
    groups = [f"group-{number}" for number in range(5)]
    await shard.publish_many([(group, b"%d" % n, 0) for n in range(2) for group in groups])
    rates = Rates(queue=THREE_AT_ONCE)

    turned = await shard.turn(rates=rates)

    assert [lease.group for lease in turned.leases] == groups[:3]
    # The others have not lost their place in line.
    assert all(shard.place(group)[1] <= shard.now_ms() for group in groups[3:])
    _, free = tat(shard, "")
    assert free == turned.leases[0].token + HOUR_US
    assert free / 1000 - shard.now_ms() <= turned.wait_ms <= HOUR_MS
    assert (await shard.turn(*map(Settlement.ack, turned.leases), rates=rates)).leases == []
    # A worker that claims nothing is told as well when the rate lets go.
    wait_ms = (await shard.turn(want=0, rates=rates)).wait_ms
    assert free / 1000 - shard.now_ms() <= wait_ms <= HOUR_MS
    let_pass(shard, HOUR_MS, "")
    [lease] = (await shard.turn(rates=rates)).leases
    assert lease.group == groups[3]
    check(shard)


async def test_a_queues_rate_and_a_groups_hold_both(shard: Shard):
    await shard.publish_many([(group, b"%d" % n, 0) for n in range(3) for group in ("a", "b", "c")])
    rates = Rates(queue=Rate(HOUR_US, 2), group=ONE_AN_HOUR)

    assert [lease.group for lease in await handle(shard, rates)] == ["a", "b"]
    for group in ("", "a", "b"):
        let_pass(shard, HOUR_MS, group)
    assert [lease.group for lease in await handle(shard, rates)] == ["c"]


# What an operator says -------------------------------------------------------------------


async def test_an_operators_rate_wins_over_the_settings_until_it_is_taken_back(shard: Shard):
    for group, rates in (("group", EACH_GROUP), ("", ALL)):
        with shard.row(group):
            await shard.publish("group", *[b"%d" % number for number in range(20)])

            assert len(await handle(shard, rates)) == 1
            assert await set_rate(shard, "1/h:5", group) == ""
            assert len(await handle(shard, rates)) == 5
            # It holds for a worker without settings, and is not used up by being said again.
            assert await set_rate(shard, "1/h:5", group) == "1/h:5"
            assert await shard.claim() is None
            assert await set_rate(shard, "none", group) == "1/h:5"
            [lease] = (await shard.turn(rates=rates)).leases
            [lease] = (await shard.turn(Settlement.ack(lease), rates=rates)).leases
            await shard.turn(Settlement.ack(lease), want=0)
            if not group:
                assert (await snapshot(shard)).rate == "none"
            assert await set_rate(shard, "", group) == "none"
            assert len(await handle(shard, rates)) == 1
            assert await set_rate(shard, "", group) == ""


async def test_a_rate_disturbs_a_group_in_no_state(shard: Shard):
    for state in STATES:
        with shard.row(state):
            await create_group_in_state(shard, state, messages=3)
            before = shard.dump(without="wake")

            await set_rate(shard, "1/h", "group")

            after = shard.dump(without="wake")
            changed = {name for name in before | after if before.get(name) != after.get(name)}
            assert changed == {shard.named("rates"), shard.named("paused")}
            if state.startswith("leased"):
                await shard.perform(calls.release, "group")
            await shard.perform(calls.resume, "group")
            shard.make_due("group", 0)
            assert len(await handle(shard)) == 1
            check(shard)


async def test_what_a_rate_has_put_off_goes_at_once_under_another(shard: Shard):
    for rate in ("none", "5/s", ""):
        with shard.row(rate):
            await set_rate(shard, "1/d", "group")
            await shard.publish("group", b"1", b"2", priority=3)
            assert len(await handle(shard)) == 1

            await set_rate(shard, rate, "group")

            assert (await explain(shard)).state == "due"
            assert len((await shard.turn()).leases) == 1
            check(shard)


async def test_what_another_reason_holds_back_waits_on_under_another_rate(shard: Shard):
    for reason in ("parked", "held", "paused"):
        with shard.row(reason):
            await set_rate(shard, "1/h", "group")
            await shard.publish("group", b"1")
            [lease] = (await shard.turn()).leases
            if reason == "parked":
                await shard.transport.settle(Settlement.retry(lease, 36_000, "boom"))
            else:
                await shard.transport.ack(lease)
                await send(shard, held("group", due="+36000000"))
                shard.make_due("group", 0)
                assert (await shard.turn()).leases == []
            if reason == "paused":
                await shard.perform(calls.pause, "group", "why")

            await set_rate(shard, "none", "group")

            assert shard.place("group")[1] > shard.now_ms() + HOUR_MS
            assert (shard.place("group")[1] == float("inf")) == (reason == "paused")


async def test_a_rate_taken_back_leaves_nothing_behind(shard: Shard):
    for group in ("", "group", "unknown"):
        await set_rate(shard, "1/m", group)
    # Another rate wakes an idle worker.
    assert shard.names() == {"paused", "rates", "wake"}

    for group in ("", "group", "unknown"):
        await set_rate(shard, "", group)

    assert shard.names() == {"wake"}


# Batches ---------------------------------------------------------------------------------


async def test_a_batch_takes_no_more_than_its_groups_rate_lets_go(shard: Shard):
    rates = Rates(group=THREE_AT_ONCE)
    await shard.publish("group", *[b"%d" % number for number in range(9)])

    [lease] = (await shard.turn(batch=10, rates=rates)).leases

    assert [lease.payload, *(one.payload for one in lease.rest)] == [b"0", b"1", b"2"]
    assert tat(shard)[0] == lease.token + 3 * HOUR_US
    assert (await shard.turn(Settlement.ack(lease, 3), batch=10, rates=rates)).leases == []


async def test_batches_take_no_more_together_than_the_queues_rate_lets_go(shard: Shard):
    await shard.publish_many([(group, b"%d" % n, 0) for group in "abc" for n in range(3)])

    first, second = (await shard.turn(batch=10, rates=Rates(queue=Rate(HOUR_US, 4)))).leases

    assert [1 + len(lease.rest) for lease in (first, second)] == [3, 1]
    assert tat(shard, "")[0] == first.token + 4 * HOUR_US


# What people are shown -------------------------------------------------------------------


async def test_a_group_that_its_rate_holds_back_is_shown_as_such(shard: Shard):
    for rate, rates, told in (("1/h", NO_RATES, ": 1/h"), ("", EACH_GROUP, "")):
        with shard.row(rate):
            if rate:
                await set_rate(shard, rate, "group")
            await shard.publish("group", b"1", b"2")
            await handle(shard, rates)

            found = await explain(shard)
            [row] = (await snapshot(shard)).parked

            assert (found.state, row.state) == ("rate-limited", "rate-limited")
            assert found.reason == f"its rate does not let it go yet{told}"
            assert (found.group.rate, row.rate) == (rate, rate)


async def test_a_group_that_is_parked_is_not_said_to_be_held_back_by_its_rate(shard: Shard):
    await shard.publish("group", b"1", b"2")
    [lease] = (await shard.turn(rates=EACH_GROUP)).leases

    await shard.transport.settle(Settlement.release(lease, 1000))

    assert (await explain(shard)).state == "parked"


async def test_a_due_group_is_said_to_wait_for_the_queues_rate(shard: Shard):
    await shard.publish("group", b"1", b"2")
    await handle(shard, ALL)

    found = await explain(shard)

    assert found.state == "due"
    assert "the queue's rate lets no message go for another" in found.reason


# What it costs, and steps of many messages -------------------------------------------------


async def test_a_queue_whose_rates_were_taken_back_pays_nothing_for_them(real_shard: Shard):
    shard = real_shard
    await shard.publish_many([(f"group-{number}", b"1", 0) for number in range(9)])
    await shard.turn(want=1)
    before = await shard.count(shard.turn(want=1))

    await set_rate(shard, "1/m:100")
    during = await shard.count(shard.turn(want=1))
    await set_rate(shard, "")

    assert await shard.count(shard.turn(want=1)) == before
    assert sum(during.values()) > sum(before.values())


async def test_of_a_wide_group_all_that_a_rate_has_put_off_goes_at_once(real_shard: Shard):
    shard = real_shard
    await put_off(shard, 700)
    flow = set_group_rate(shard.prefix, "group", "none")
    first = next(flow)
    assert (await shard.transport.perform(first)).cursor != "0", "a call looks at a bounded number"

    # Its reply was lost: repeated, it goes on as the first would have.
    await shard.follow(flow, await shard.transport.perform(first))

    assert shard.redis.zcount(shard.keys.ready(0), "-inf", shard.now_ms()) == 700


async def put_off(shard: Shard, count: int) -> None:
    """Start so many messages of a wide group, and have a rate of an hour put them all off."""
    await send(shard, *(concurrent("group", width=1000) for _ in range(count)))
    ready, started = shard.keys.ready(0), 0
    while started < count:
        leases = (await shard.turn(want=400)).leases
        started += len(leases)
        await shard.turn(*(Settlement.retry(lease, 3600) for lease in leases), want=0)
    shard.redis.zadd(ready, dict.fromkeys(shard.redis.zrange(ready, 0, -1), shard.now_ms()))
    await set_rate(shard, "1/h", "group")
    [lease] = (await shard.turn(want=400)).leases
    await shard.turn(Settlement.retry(lease, 0), want=0)
    while (await shard.turn(want=400)).wait_ms == 0:
        pass


# What is no rate -------------------------------------------------------------------------


async def test_what_is_no_rate_stops_no_worker_and_the_settings_hold(shard: Shard):
    for rate in ("0 1", "1000 0", "99999999999999999999 1", "1 " + "9" * 20, "x"):
        for group in ("group", ""):
            with shard.row((rate, group)):
                await set_rate(shard, "1/m", "other")
                await shard.publish("group", b"1", b"2")
                shard.redis.hset(shard.named("rates"), group, rate)

                assert len(await handle(shard, EACH_GROUP)) == 1


async def test_an_arrival_that_no_rate_could_have_made_holds_nothing_back(shard: Shard):
    await set_rate(shard, "1/m", "group")
    await shard.publish("group", b"1")
    for arrival in ("99999999999999999 99999999999999999", "9" * 400 + " 1"):
        shard.redis.set(shard.named("tat:group"), arrival, px=60_000)

        [lease] = (await shard.turn()).leases
        await shard.turn(Settlement.release(lease), want=0)
