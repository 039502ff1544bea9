"""Tests for group and queue rate limits.

The tests simulate elapsed time by adjusting the stored timestamps.
"""

from __future__ import annotations

import re

import pytest

from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.inspection.explanations import Explanation, decode_explanation
from groupqueue.core.inspection.snapshot import Snapshot, snapshot_decoder
from groupqueue.core.messages import Lease
from groupqueue.core.operations.groups import set_group_rate
from groupqueue.core.rate_limits import NO_RATES, Rate, Rates, parse_rate
from tests.transport.envelopes import bodies, concurrent, expiring, held, send, send_expired
from tests.transport.group_states import STATES, check, create_group_in_state
from tests.transport.shards import Shard

HOUR_MS, HOUR_US = 3_600_000, 3_600_000_000
ONE_PER_HOUR = Rate(HOUR_US)
BURST_OF_THREE = Rate(HOUR_US, 3)
GROUP_LIMIT = Rates(group=ONE_PER_HOUR)
QUEUE_LIMIT = Rates(queue=ONE_PER_HOUR)


async def handle(shard: Shard, rates: Rates = NO_RATES) -> list[Lease]:
    """Claim and acknowledge messages until none is available, and return the leases."""
    handled: list[Lease] = []
    leases = (await shard.turn(rates=rates)).leases
    while leases:
        handled += leases
        leases = (await shard.turn(*map(Settlement.ack, leases), rates=rates)).leases
    return handled


async def set_rate(shard: Shard, rate: str, group: str = "") -> str:
    argument = rate if rate in ("", "none") else parse_rate(rate).argument
    return (await shard.perform(calls.operations.rate, group, argument)).former


async def explain(shard: Shard) -> Explanation:
    return await shard.perform(calls.inspection.explain, "group", decode_explanation)


async def snapshot(shard: Shard) -> Snapshot:
    return await shard.perform(calls.inspection.inspect, 20, snapshot_decoder(20))


def get_rate_state(shard: Shard, group: str = "group") -> tuple[int, int]:
    """Return the rate limiter's theoretical arrival time and next allowed time, in microseconds."""
    arrival, next_allowed = shard.redis.get(shard.named(f"tat:{group}")).split()
    return int(arrival), int(next_allowed)


def advance_time(shard: Shard, milliseconds: int, group: str = "group") -> None:
    """Simulate elapsed time for a group's rate limit and any delay that it caused."""
    arrival, next_allowed = get_rate_state(shard, group)
    for tier, score in shard.places(group):
        if round(score * 1000) == next_allowed:
            shard.redis.zadd(shard.keys.ready(tier), {group: score - milliseconds})
    arrival, next_allowed = arrival - milliseconds * 1000, next_allowed - milliseconds * 1000
    shard.redis.set(shard.named(f"tat:{group}"), f"{arrival} {next_allowed}", keepttl=True)
    if arrival <= shard.now_ms() * 1000:
        shard.redis.delete(shard.named(f"tat:{group}"))


# Group rate limits ------------------------------------------------------------------------


async def test_deliveries_are_one_interval_apart(shard: Shard):
    await shard.publish("group", b"1", b"2", b"3")

    [first] = (await shard.turn(rates=GROUP_LIMIT)).leases
    result = await shard.turn(Settlement.ack(first), rates=GROUP_LIMIT)

    # A fencing token is the server time of the claim in µs.
    assert get_rate_state(shard) == (first.token + HOUR_US,) * 2
    assert result.leases == []
    assert shard.place("group")[1] == pytest.approx((first.token + HOUR_US) / 1000, abs=0.0005)
    assert shard.place("group")[1] - shard.now_ms() <= result.wait_ms <= HOUR_MS
    advance_time(shard, HOUR_MS // 2)
    assert (await shard.turn(rates=GROUP_LIMIT)).leases == []
    assert not shard.redis.exists(shard.keys.lock("group"))
    advance_time(shard, HOUR_MS // 2)
    [second] = (await shard.turn(rates=GROUP_LIMIT)).leases
    assert second.payload == b"2"
    assert get_rate_state(shard) == (second.token + HOUR_US,) * 2
    check(shard)


async def test_burst_is_followed_by_steady_rate(shard: Shard):
    rates = Rates(group=BURST_OF_THREE)
    await shard.publish("group", *[b"%d" % number for number in range(12)])

    handled = await handle(shard, rates)

    assert bodies(handled) == [b"0", b"1", b"2"]
    assert get_rate_state(shard) == (handled[0].token + 3 * HOUR_US, handled[0].token + HOUR_US)
    advance_time(shard, HOUR_MS)
    assert bodies(await handle(shard, rates)) == [b"3"]
    advance_time(shard, 2 * HOUR_MS)
    assert bodies(await handle(shard, rates)) == [b"4", b"5"]
    # An idle group accumulates capacity for at most one burst.
    advance_time(shard, 100 * HOUR_MS)
    shard.make_due("group", 0)
    assert len(await handle(shard, rates)) == 3


async def test_rate_limited_groups_do_not_block_others(shard: Shard):
    groups = [f"group-{number}" for number in range(200)]
    await shard.publish_many([(group, b"%d" % n, 4) for n in range(2) for group in groups])
    leases = (await shard.turn(want=200, rates=GROUP_LIMIT)).leases
    # Each group is limited separately.
    assert [lease.group for lease in leases] == groups
    assert set(bodies(leases)) == {b"0"}
    await shard.turn(*map(Settlement.ack, leases), want=0)
    await shard.publish("live", priority=4)

    fetches = 0
    while not (result := await shard.turn(want=1, rates=GROUP_LIMIT)).leases:
        # Any other wait would put the worker to sleep.
        assert result.wait_ms == 0
        fetches += 1

    assert result.leases[0].group == "live"
    assert fetches <= 10
    assert all(shard.place(group)[1] > shard.now_ms() for group in groups)
    check(shard)


async def test_redelivery_counts_towards_limit(shard: Shard):
    for make_settlement in (Settlement.retry, Settlement.release):
        with shard.row(make_settlement.__name__):
            await shard.publish("group", b"1")
            [lease] = (await shard.turn(rates=GROUP_LIMIT)).leases

            assert (await shard.turn(make_settlement(lease, 0), rates=GROUP_LIMIT)).leases == []

            advance_time(shard, HOUR_MS)
            [redelivered] = (await shard.turn(rates=GROUP_LIMIT)).leases
            assert redelivered.id == lease.id


async def test_expired_message_does_not_count_towards_limit(shard: Shard):
    await send_expired(shard, *[expiring("group", b"%d" % number) for number in range(3)])
    await shard.publish("group", b"live", b"next")

    [lease] = (await shard.turn(rates=GROUP_LIMIT)).leases

    assert lease.payload == b"live"
    assert get_rate_state(shard)[0] == lease.token + HOUR_US


async def test_limit_persists_after_group_drains(shard: Shard):
    await shard.publish("group", b"1")
    await handle(shard, GROUP_LIMIT)
    assert shard.places("group") == []

    await shard.publish("group", b"2")

    assert await handle(shard, GROUP_LIMIT) == []
    assert shard.place("group")[1] * 1000 == pytest.approx(get_rate_state(shard)[1], abs=0.5)
    advance_time(shard, HOUR_MS)
    assert bodies(await handle(shard, GROUP_LIMIT)) == [b"2"]


async def test_rate_limit_key_expires_when_the_full_burst_is_available_again(shard: Shard):
    await shard.publish("group", b"1")

    await handle(shard, Rates(queue=ONE_PER_HOUR, group=BURST_OF_THREE))

    for group in ("group", ""):
        arrival, _ = get_rate_state(shard, group)
        expires = shard.expiry(shard.named(f"tat:{group}"))
        # fakeredis reads the clock for each command of a script.
        assert expires == pytest.approx(arrival / 1000, abs=shard.clock_tolerance_ms)


# Queue rate limits ------------------------------------------------------------------------


async def test_queue_limit_is_shared_by_groups(shard: Shard):
    groups = [f"group-{number}" for number in range(5)]
    await shard.publish_many([(group, b"%d" % n, 0) for n in range(2) for group in groups])
    rates = Rates(queue=BURST_OF_THREE)

    result = await shard.turn(rates=rates)

    assert [lease.group for lease in result.leases] == groups[:3]
    # The other groups keep their positions.
    assert all(shard.place(group)[1] <= shard.now_ms() for group in groups[3:])
    _, next_allowed = get_rate_state(shard, "")
    assert next_allowed == result.leases[0].token + HOUR_US
    assert next_allowed / 1000 - shard.now_ms() <= result.wait_ms <= HOUR_MS
    assert (await shard.turn(*map(Settlement.ack, result.leases), rates=rates)).leases == []
    # A fetch that only settles also reports the wait.
    wait_ms = (await shard.turn(want=0, rates=rates)).wait_ms
    assert next_allowed / 1000 - shard.now_ms() <= wait_ms <= HOUR_MS
    advance_time(shard, HOUR_MS, "")
    [lease] = (await shard.turn(rates=rates)).leases
    assert lease.group == groups[3]
    check(shard)


async def test_queue_and_group_limits_both_apply(shard: Shard):
    await shard.publish_many([(group, b"%d" % n, 0) for n in range(3) for group in ("a", "b", "c")])
    rates = Rates(queue=Rate(HOUR_US, 2), group=ONE_PER_HOUR)

    assert [lease.group for lease in await handle(shard, rates)] == ["a", "b"]
    for group in ("", "a", "b"):
        advance_time(shard, HOUR_MS, group)
    assert [lease.group for lease in await handle(shard, rates)] == ["c"]


# Overrides --------------------------------------------------------------------------------


async def test_rate_override_takes_precedence_over_settings_until_cleared(shard: Shard):
    for group, rates in (("group", GROUP_LIMIT), ("", QUEUE_LIMIT)):
        with shard.row(group):
            await shard.publish("group", *[b"%d" % number for number in range(20)])

            assert len(await handle(shard, rates)) == 1
            assert await set_rate(shard, "1/h:5", group) == ""
            assert len(await handle(shard, rates)) == 5
            # The override also applies to workers without a limit. Setting it again is a no-op.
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


async def test_rate_override_does_not_change_the_group_state(shard: Shard):
    for state in STATES:
        with shard.row(state):
            await create_group_in_state(shard, state, messages=3)
            before = shard.dump(without="wake")

            await set_rate(shard, "1/h", "group")

            after = shard.dump(without="wake")
            changed = {name for name in before | after if before.get(name) != after.get(name)}
            assert changed == set(map(shard.named, ("meta", "paused", "rates")))
            if state.startswith("leased"):
                await shard.perform(calls.operations.release, "group")
            await shard.perform(calls.operations.resume, "group")
            shard.make_due("group", 0)
            assert len(await handle(shard)) == 1
            check(shard)


async def test_rate_change_makes_rate_limited_group_due(shard: Shard):
    for rate in ("none", "5/s", ""):
        with shard.row(rate):
            await set_rate(shard, "1/d", "group")
            await shard.publish("group", b"1", b"2", priority=3)
            assert len(await handle(shard)) == 1

            await set_rate(shard, rate, "group")

            assert (await explain(shard)).state == "due"
            assert len((await shard.turn()).leases) == 1
            check(shard)


async def test_rate_change_does_not_end_backoffs_holds_or_pauses(shard: Shard):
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
                await shard.perform(calls.operations.pause, "group", "why")

            await set_rate(shard, "none", "group")

            assert shard.place("group")[1] > shard.now_ms() + HOUR_MS
            assert (shard.place("group")[1] == float("inf")) == (reason == "paused")


async def test_cleared_override_leaves_no_keys(shard: Shard):
    for group in ("", "group", "unknown"):
        await set_rate(shard, "1/m", group)
    # Changing a rate wakes an idle worker.
    assert shard.names() == {"meta", "paused", "rates", "wake"}

    for group in ("", "group", "unknown"):
        await set_rate(shard, "", group)

    assert shard.names() == {"meta", "wake"}


# Batches ---------------------------------------------------------------------------------


async def test_batch_respects_group_limit(shard: Shard):
    rates = Rates(group=BURST_OF_THREE)
    await shard.publish("group", *[b"%d" % number for number in range(9)])

    [lease] = (await shard.turn(batch=10, rates=rates)).leases

    assert [lease.payload, *(message.payload for message in lease.rest)] == [b"0", b"1", b"2"]
    assert get_rate_state(shard)[0] == lease.token + 3 * HOUR_US
    assert (await shard.turn(Settlement.ack(lease, 3), batch=10, rates=rates)).leases == []


async def test_batches_respect_queue_limit(shard: Shard):
    await shard.publish_many([(group, b"%d" % n, 0) for group in "abc" for n in range(3)])

    first, second = (await shard.turn(batch=10, rates=Rates(queue=Rate(HOUR_US, 4)))).leases

    assert [1 + len(lease.rest) for lease in (first, second)] == [3, 1]
    assert get_rate_state(shard, "")[0] == first.token + 4 * HOUR_US


# Inspection -------------------------------------------------------------------------------


async def test_rate_limited_state_is_reported(shard: Shard):
    for rate, rates in (("1/h", NO_RATES), ("", GROUP_LIMIT)):
        with shard.row(rate):
            if rate:
                await set_rate(shard, rate, "group")
            await shard.publish("group", b"1", b"2")
            await handle(shard, rates)

            explanation = await explain(shard)
            [row] = (await snapshot(shard)).parked

            assert (explanation.state, row.state) == ("rate-limited", "rate-limited")
            assert "rate" in explanation.reason
            assert ("1/h" in explanation.reason) == bool(rate)
            assert (explanation.group.rate, row.rate) == (rate, rate)


async def test_parked_group_is_not_reported_as_rate_limited(shard: Shard):
    await shard.publish("group", b"1", b"2")
    [lease] = (await shard.turn(rates=GROUP_LIMIT)).leases

    await shard.transport.settle(Settlement.release(lease, 1000))

    assert (await explain(shard)).state == "parked"


async def test_explain_mentions_queue_limit(shard: Shard):
    await shard.publish("group", b"1", b"2")
    await handle(shard, QUEUE_LIMIT)

    explanation = await explain(shard)

    assert explanation.state == "due"
    assert re.search(r"queue.*rate", explanation.reason)


# Cost and pagination ----------------------------------------------------------------------


async def test_fetch_runs_no_extra_commands_after_rate_override_is_cleared(real_shard: Shard):
    shard = real_shard
    await shard.publish_many([(f"group-{number}", b"1", 0) for number in range(9)])
    await shard.turn(want=1)
    before = await shard.count(shard.turn(want=1))

    await set_rate(shard, "1/m:100")
    during = await shard.count(shard.turn(want=1))
    await set_rate(shard, "")

    assert await shard.count(shard.turn(want=1)) == before
    assert sum(during.values()) > sum(before.values())


async def test_removing_a_rate_limit_makes_all_rate_limited_subgroups_due(real_shard: Shard):
    shard = real_shard
    await defer_subgroups(shard, 700)
    flow = set_group_rate(shard.prefix, "group", "none")
    first = next(flow)
    assert (await shard.transport.perform(first)).cursor != "0", "expected several pages"

    # Retry the first call as if its reply had been lost.
    await shard.follow(flow, await shard.transport.perform(first))

    assert shard.redis.zcount(shard.keys.ready(0), "-inf", shard.now_ms()) == 700


async def defer_subgroups(shard: Shard, count: int) -> None:
    """Create `count` in-progress messages, and delay them with a rate limit of one per hour."""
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


# Corrupt state ----------------------------------------------------------------------------


async def test_invalid_override_falls_back_to_settings(shard: Shard):
    for rate in ("0 1", "1000 0", "99999999999999999999 1", "1 " + "9" * 20, "x"):
        for group in ("group", ""):
            with shard.row((rate, group)):
                await set_rate(shard, "1/m", "other")
                await shard.publish("group", b"1", b"2")
                shard.redis.hset(shard.named("rates"), group, rate)

                assert len(await handle(shard, GROUP_LIMIT)) == 1


async def test_implausible_timestamp_in_rate_limit_key_is_ignored(shard: Shard):
    await set_rate(shard, "1/m", "group")
    await shard.publish("group", b"1")
    for arrival in ("99999999999999999 99999999999999999", "9" * 400 + " 1"):
        shard.redis.set(shard.named("tat:group"), arrival, px=60_000)

        [lease] = (await shard.turn()).leases
        await shard.turn(Settlement.release(lease), want=0)
