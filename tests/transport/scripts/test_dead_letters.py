"""Tests for listing, redriving and deleting dead letters."""

from __future__ import annotations

import datetime
import re
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import pytest

from groupqueue.core import calls
from groupqueue.core.calls import Flow, Settlement
from groupqueue.core.inspection.dead_letter_reader import (
    DeadLetterReader,
)
from groupqueue.core.inspection.dead_letters import (
    ALL_DEAD_LETTERS,
    DeadLetterFilter,
    DeadLetterPage,
)
from groupqueue.core.inspection.explanations import decode_explanation
from groupqueue.core.inspection.halted_group_finder import HaltFilter
from groupqueue.core.messages import Envelope, EnvelopeOptions, Lease, from_epoch_ms
from groupqueue.core.operations.bulk_jobs import BulkJob, JobKind
from groupqueue.core.operations.foreground_bulk_runner import ForegroundRunner
from groupqueue.exceptions import InvalidArgument, ServerRefused, StaleLease
from tests.transport.group_states import check, create_group_in_state
from tests.transport.scripts.script_helpers import (
    CODEC,
    LONG_AGO_MS,
    add_dead_letter,
    body,
    publish_dead_letters,
)
from tests.transport.shards import Shard
from tests.transport.table_cases import collect_failures

INFINITY = float("inf")


async def run(shard: Shard, flow: Flow[Any], *, between: Any = None) -> Any:
    """Run a flow, calling `between` after each script call."""
    try:
        call = next(flow)
        while True:
            reply = await shard.transport.perform(call)
            if between is not None:
                await between()
            call = flow.send(reply)
    except StopIteration as stop:
        return stop.value


async def list_dead_letters(
    shard: Shard, selection: DeadLetterFilter = ALL_DEAD_LETTERS, limit: int = 100
) -> DeadLetterPage:
    reader = DeadLetterReader(shard.prefix, CODEC, selection, newest_first=True, limit=limit)
    letters = []
    while reader.has_more and len(letters) < limit:
        letters += await run(shard, reader.next_page())
    return DeadLetterPage(reader.total, tuple(letters[:limit]))


def bulk_flow(
    shard: Shard, kind: JobKind, selection: DeadLetterFilter, *, to_tail: bool = False
) -> calls.Flow[int]:
    job = BulkJob(kind=kind, filter=selection, to_tail=to_tail)
    return ForegroundRunner(job, CODEC).run(shard.prefix, selection)


async def redrive(
    shard: Shard,
    selection: DeadLetterFilter = ALL_DEAD_LETTERS,
    *,
    to_tail: bool = False,
    between: Any = None,
) -> int:
    flow = bulk_flow(shard, "redrive", selection, to_tail=to_tail)
    return await run(shard, flow, between=between)


async def drop(shard: Shard, selection: DeadLetterFilter = ALL_DEAD_LETTERS) -> int:
    return await run(shard, bulk_flow(shard, "drop", selection))


def add_dead_letters(shard: Shard, groups: Sequence[str], count: int) -> None:
    """Add `count` dead letters per group, interleaving the groups."""
    for number in range(count):
        for group in groups:
            add_dead_letter(shard, None, group, payload=number)


def payloads(shard: Shard, group: str = "group") -> list[Any]:
    """Return the payloads of a group's messages in order."""
    return [
        CODEC.decode(element[58:]).payload
        for element in shard.redis.lrange(shard.keys.fifo(group), 0, -1)
    ]


async def drain(shard: Shard) -> list[Any]:
    """Acknowledge all due messages and return their payloads in claim order."""
    return [payload for _, payload in await drain_by_group(shard)]


async def drain_by_group(shard: Shard) -> list[tuple[str, Any]]:
    """Acknowledge all due messages in batches and return (group, payload) pairs."""
    handled: list[tuple[str, Any]] = []
    settlements: list[Settlement] = []
    while True:
        result = await shard.transport.fetch("worker", settlements, 50, visibility=60, batch=50)
        if not result.leases:
            return handled
        for lease in result.leases:
            bodies = [lease.payload, *(message.payload for message in lease.rest)]
            handled += [(lease.group, CODEC.decode(encoded).payload) for encoded in bodies]
        settlements = [Settlement.ack(lease, 1 + len(lease.rest)) for lease in result.leases]


# Reading ---------------------------------------------------------------------------------


async def test_dead_letter_has_expected_fields(shard: Shard):
    before = shard.now_ms()
    await shard.publish("gruppe ü", body({"n": 1}, "orders.paid"), priority=3)
    await shard.transport.nack(await shard.transport.claim("worker", 60), error="first")
    lease = await shard.transport.claim("worker", 60)
    await shard.transport.settle(Settlement.dead(lease, "max_attempts", "second"))
    after = shard.now_ms()

    [dead_letter] = (await list_dead_letters(shard)).letters

    assert (dead_letter.group, dead_letter.tier, dead_letter.reason) == (
        "gruppe ü",
        3,
        "max_attempts",
    )
    assert (dead_letter.error, dead_letter.deliveries, dead_letter.failures) == ("second", 2, 2)
    assert int(before) <= dead_letter.died_at.timestamp() * 1000 <= after
    message = dead_letter.message
    assert (message.id, message.topic, message.payload) == (lease.id, "orders.paid", {"n": 1})
    assert "payload" not in repr(dead_letter)


async def test_listing_is_newest_first_and_limited(shard: Shard):
    entries = [add_dead_letter(shard, LONG_AGO_MS + n, "group") for n in range(250)]

    page = await list_dead_letters(shard, limit=120)

    assert page.total == 250
    assert [dead_letter.entry for dead_letter in page.letters] == entries[::-1][:120]
    assert [
        dead_letter.entry for dead_letter in (await list_dead_letters(shard, limit=1)).letters
    ] == entries[-1:]


async def test_dead_letters_can_be_filtered_by_field(shard: Shard):
    add_dead_letter(shard, LONG_AGO_MS + 1, "a", reason="rejected")
    add_dead_letter(shard, LONG_AGO_MS + 2, "b", reason="poison", error="TypeError: listed twice")
    add_dead_letter(shard, LONG_AGO_MS + 3, "b", reason="rejected")

    async def find(**criteria: Any) -> list[str]:
        return [
            dead_letter.entry
            for dead_letter in (
                await list_dead_letters(shard, DeadLetterFilter(**criteria))
            ).letters
        ]

    first, second, third = (f"{LONG_AGO_MS + n}-0" for n in (1, 2, 3))
    assert await find() == [third, second, first]
    assert await find(group="b") == [third, second]
    assert await find(reason="rejected") == [third, first]
    assert await find(group="b", reason="rejected") == [third]
    assert await find(topic="topic", group="a") == [first]
    assert await find(topic="other") == []
    assert await find(error="iste") == [second]
    assert await find(error="other") == []
    assert await find(entries=[first, third, first, "1-0"]) == [third, first]
    assert await find(entries=[first, third], group="b") == [third]


async def test_filter_by_time_has_millisecond_precision(shard: Shard):
    entries = [add_dead_letter(shard, LONG_AGO_MS + n, "group") for n in range(5)]

    async def find(**criteria: datetime.datetime) -> list[str]:
        return [
            dead_letter.entry
            for dead_letter in (
                await list_dead_letters(shard, DeadLetterFilter(**criteria))
            ).letters
        ][::-1]

    times = [from_epoch_ms(LONG_AGO_MS + n) for n in range(6)]
    assert await find(since=times[2]) == entries[2:]
    assert await find(until=times[2]) == entries[:2]
    assert await find(since=times[1], until=times[4]) == entries[1:4]
    assert await find(since=times[4], until=times[1]) == []
    just_after = times[2] + datetime.timedelta(microseconds=1)
    assert await find(since=just_after) == entries[3:]
    assert await find(until=just_after) == entries[:3]
    assert await find(since=datetime.datetime(1, 1, 1, tzinfo=datetime.UTC)) == entries


def test_invalid_filter_is_rejected():
    naive = datetime.datetime(2026, 1, 1)  # noqa: DTZ001 - deliberately naive
    with collect_failures() as row:
        for name, value, pattern in (
            ("since", naive, "since.*aware"),
            ("until", "2h", "until.*'2h'"),
            ("topic", 5, "topic.*5"),
            ("error", "", "error.*empty"),
        ):
            for kind in (DeadLetterFilter, HaltFilter):
                raises = pytest.raises(InvalidArgument, match=pattern)
                with row(f"{kind.__name__} {name}"), raises:
                    kind(**{name: value})


async def test_invalid_entry_id_is_rejected(sync_shard: Shard):
    with collect_failures() as row:
        for entry in ("", "x", "1", "1-", "-1", "1-0-0", "\u0661-\u0660", "+", "(1-0"):
            with row(entry), pytest.raises(InvalidArgument, match="entry id"):
                await list_dead_letters(sync_shard, DeadLetterFilter(entries=[entry]))


async def test_redrive_skips_malformed_entry(shard: Shard):
    await publish_dead_letters(shard, "group", 1)
    shard.redis.xadd(shard.named("dead"), {"note": "to myself"})
    await publish_dead_letters(shard, "group", 2)

    page = await list_dead_letters(shard)

    assert [dead_letter.group for dead_letter in page.letters] == ["group", "", "group"]
    assert await redrive(shard) == 2
    assert payloads(shard) == [1, 2]
    check(shard)
    assert await drop(shard) == 1


# Redriving --------------------------------------------------------------------------------


async def test_redrive_prepends_in_original_order(shard: Shard):
    await publish_dead_letters(shard, "group", 1, 2, 3)
    await shard.publish("group", body(4), body(5))

    assert await redrive(shard) == 3

    assert payloads(shard) == [1, 2, 3, 4, 5]
    assert (await list_dead_letters(shard)).total == 0
    check(shard)
    assert await drain(shard) == [1, 2, 3, 4, 5]


async def test_redriven_messages_are_queued_behind_the_leased_message(shard: Shard):
    await publish_dead_letters(shard, "group", 1, 2)
    await shard.publish("group", body(3), body(4))
    running = await shard.transport.claim("worker", 60)
    position = shard.place("group")

    assert await redrive(shard) == 2

    assert payloads(shard) == [3, 1, 2, 4]
    assert shard.place("group") == position
    assert shard.redis.hget(shard.named("attempts"), "group") == b"1"
    check(shard)
    assert await shard.transport.renew([running], 60) == []
    assert await shard.transport.ack(running) == 3
    assert await drain(shard) == [1, 2, 4]


async def test_redrive_keeps_failure_count_of_leased_first_message(shard: Shard):
    await publish_dead_letters(shard, "group", 1)
    await shard.publish("group", body(2))
    await shard.transport.nack(await shard.transport.claim("worker", 60), error="boom")
    running = await shard.transport.claim("worker", 60)

    await redrive(shard)
    await shard.transport.nack(running, error="bang")

    redelivered = await shard.transport.claim("worker", 60)
    assert (redelivered.id, redelivered.deliveries, redelivered.failures) == (running.id, 3, 2)


async def test_redrive_to_tail_appends_messages(shard: Shard):
    await publish_dead_letters(shard, "group", 1, 2)
    await shard.publish("group", body(3))
    position = shard.place("group")

    assert await redrive(shard, to_tail=True) == 2

    assert payloads(shard) == [3, 1, 2]
    assert shard.place("group") == position
    check(shard)


async def test_redrive_can_append_to_leased_group(shard: Shard):
    await publish_dead_letters(shard, "group", 1)
    await shard.publish("group", body(2))
    running = await shard.transport.claim("worker", 60)

    await redrive(shard, to_tail=True)

    assert payloads(shard) == [2, 1]
    check(shard)
    assert await shard.transport.ack(running) == 1


async def test_multiple_groups_can_be_redriven_together(shard: Shard):
    groups = [f"group-{number}" for number in range(7)]
    add_dead_letters(shard, groups, 5)
    await shard.publish_many([(group, body(5), 0) for group in groups])

    assert await redrive(shard) == 35

    assert [payloads(shard, group) for group in groups] == [[0, 1, 2, 3, 4, 5]] * 7
    check(shard)


@pytest.mark.long
async def test_large_redrive_preserves_order_with_active_worker(sync_shard: Shard):
    shard = sync_shard

    async def redrive_with_worker(per_group: int, running: list[Lease]) -> dict[str, list[Any]]:
        """Redrive while a worker is fetching, and return the payloads that it handled."""
        handled: dict[str, list[Any]] = {"a": [], "b": [], "c": []}

        async def work() -> None:
            if running and payloads(shard, "b")[1:]:
                await shard.transport.ack(running.pop())
            for group, payload in await drain_by_group(shard):
                handled[group].append(payload)

        assert await redrive(shard, between=work) == 3 * per_group
        await work()
        return handled

    with collect_failures() as row:
        for per_group in (60, 210):
            for is_leased in (False, True):
                with row(f"{per_group} letters, leased: {is_leased}"):
                    shard.redis.flushdb()
                    add_dead_letters(shard, ["a", "b", "c"], per_group)
                    running = []
                    if is_leased:
                        await shard.publish("b", body("running"))
                        running = [await shard.transport.claim("worker", 60)]

                    handled = await redrive_with_worker(per_group, running)

                    assert handled == {group: list(range(per_group)) for group in "abc"}
                    assert not shard.redis.exists(shard.named("paused"))


async def test_interrupted_redrive_leaves_group_paused_and_is_resumable(sync_shard: Shard):
    shard = sync_shard
    for redriven_count in (50, 150):
        shard.redis.flushdb()
        add_dead_letters(shard, ["group"], 250)

        async def interrupt(redriven_count: int = redriven_count) -> None:
            if shard.depth("group") == redriven_count:
                raise ConnectionError

        with pytest.raises(ConnectionError):
            await redrive(shard, between=interrupt)
        assert await shard.transport.claim("worker", 60) is None
        pause_record = shard.redis.hget(shard.named("paused"), "group").decode()
        assert re.match(r"paused \d+ .*dead letters", pause_record)

        assert await redrive(shard) == 250 - redriven_count

        assert await drain(shard) == list(range(250))


async def test_redrive_does_not_leave_group_paused_after_a_lost_reply(sync_shard: Shard):
    shard = sync_shard
    add_dead_letters(shard, ["group"], 101)
    flow = bulk_flow(shard, "redrive", ALL_DEAD_LETTERS, to_tail=False)
    call = next(flow)
    while call.script != "pause":
        call = flow.send(await shard.transport.perform(call))
    await shard.transport.perform(call)

    # The retry detects that the first attempt paused the group.
    reply = await shard.transport.perform(call)
    assert reply is True
    with suppress(StopIteration):
        while True:
            reply = await shard.transport.perform(flow.send(reply))

    assert not shard.redis.exists(shard.named("paused"))
    assert await drain(shard) == list(range(101))


async def test_group_paused_by_operator_stays_paused_after_redrive(shard: Shard):
    for count, to_tail in ((3, False), (150, False), (150, True)):
        add_dead_letters(shard, ["group"], count)
        await shard.transport.perform(calls.operations.pause(shard.prefix, "group", "data fix"))

        assert await redrive(shard, to_tail=to_tail) == count

        assert shard.place("group") == (0, INFINITY)
        assert shard.redis.hget(shard.named("paused"), "group").endswith(b" data fix")
        check(shard)
        await shard.transport.perform(calls.operations.resume(shard.prefix, "group"))
        assert await drain(shard) == list(range(count))


async def test_halted_group_stays_halted_after_redrive(shard: Shard):
    await publish_dead_letters(shard, "group", 1)
    await create_group_in_state(shard, "halted")

    assert await redrive(shard) == 1

    assert shard.place("group") == (0, INFINITY)
    assert shard.redis.hget(shard.named("paused"), "group").startswith(b"halted")
    check(shard)
    await shard.transport.perform(calls.operations.resume(shard.prefix, "group"))
    lease = await shard.transport.claim("worker", 60)
    assert (CODEC.decode(lease.payload).payload, lease.deliveries) == (1, 1)


async def test_redrive_to_front_makes_a_parked_group_due(shard: Shard):
    await publish_dead_letters(shard, "group", 1)
    await shard.publish("group", body(2))
    await shard.transport.nack(await shard.transport.claim("worker", 60), 3600, error="boom")

    await redrive(shard)

    assert shard.place("group")[1] <= shard.now_ms()
    lease = await shard.transport.claim("worker", 60)
    assert (CODEC.decode(lease.payload).payload, lease.deliveries, lease.failures) == (1, 1, 0)
    check(shard)


async def test_redrive_to_tail_keeps_group_parked(shard: Shard):
    await publish_dead_letters(shard, "group", 1)
    await shard.publish("group", body(2))
    await shard.transport.nack(await shard.transport.claim("worker", 60), 3600, error="boom")
    position = shard.place("group")

    await redrive(shard, to_tail=True)

    assert shard.place("group") == position
    assert shard.redis.hget(shard.named("failures"), "group").startswith(b"1 ")


async def test_redriven_message_precedes_held_message(shard: Shard):
    await publish_dead_letters(shard, "group", 1)
    held = EnvelopeOptions(due="+3600000", hold=True)
    await shard.transport.publish_envelopes([Envelope("f" * 32, "group", 0, body(2), held)])
    assert await shard.transport.claim("worker", 60) is None

    await redrive(shard)

    assert await drain(shard) == [1]
    assert shard.place("group")[1] > shard.now_ms() + 3_000_000
    check(shard)


async def test_redrive_keeps_position_of_group_in_ready_set(shard: Shard):
    await publish_dead_letters(shard, "group", 1)
    await shard.publish("group", body(2))
    await shard.publish("other", body(3))
    position = shard.place("group")

    await redrive(shard)

    assert shard.place("group") == position
    assert await drain(shard) == [1, 2, 3]


async def test_redrive_restores_the_tier_of_an_empty_group(shard: Shard):
    await publish_dead_letters(shard, "group", 1, 2, tier=3)
    assert shard.places("group") == []
    shard.redis.delete(shard.named("wake"))

    assert await redrive(shard) == 2

    tier, due = shard.place("group")
    assert (tier, due <= shard.now_ms()) == (3, True)
    check(shard)
    assert await shard.transport.wait_for_wakeup(0.01) is True
    assert await drain(shard) == [1, 2]


async def test_redrive_keeps_tier_of_non_empty_group(shard: Shard):
    await publish_dead_letters(shard, "group", 1, tier=3)
    await shard.publish("group", body(2), priority=1)

    await redrive(shard)

    assert shard.place("group")[0] == 1
    check(shard)


async def test_redrive_resets_attempts(shard: Shard):
    await shard.publish("group", body(1))
    first = await shard.transport.claim("worker", 60)
    await shard.transport.nack(first, error="boom")
    await shard.transport.settle(
        Settlement.dead(await shard.transport.claim("worker", 60), "why", "boom")
    )

    await redrive(shard)

    redelivered = await shard.transport.claim("worker", 60)
    assert (redelivered.id, redelivered.payload, redelivered.published_ms) == (
        first.id,
        first.payload,
        first.published_ms,
    )
    assert (redelivered.deliveries, redelivered.failures) == (1, 0)
    assert not shard.redis.exists(shard.named("errors"))


async def test_stale_lease_cannot_settle_redriven_message(shard: Shard):
    await shard.publish("group", body(1), body(2))
    stale = await shard.transport.claim("dead", 60)
    shard.expire_lease("group")
    current = await shard.transport.claim("worker", 60)
    await shard.transport.settle(Settlement.dead(current, "why"))
    await redrive(shard)

    for lease in (stale, current):
        with pytest.raises(StaleLease):
            await shard.transport.ack(lease)

    assert await drain(shard) == [1, 2]


async def test_dead_letters_can_be_redriven_by_entry_id(shard: Shard):
    await publish_dead_letters(shard, "group", 1, 2, 3, 4)
    entries = [dead_letter.entry for dead_letter in (await list_dead_letters(shard)).letters]

    assert await redrive(shard, DeadLetterFilter(entries=[entries[0], entries[2], "1-0"])) == 2

    assert payloads(shard) == [2, 4]
    assert (await list_dead_letters(shard)).total == 2
    check(shard)


async def test_dead_letters_can_be_redriven_by_filter(shard: Shard):
    add_dead_letters(shard, ["a", "b"], 3)

    assert await redrive(shard, DeadLetterFilter(group="a")) == 3

    assert (payloads(shard, "a"), payloads(shard, "b")) == ([0, 1, 2], [])
    assert {dead_letter.group for dead_letter in (await list_dead_letters(shard)).letters} == {"b"}


async def test_duplicate_entry_ids_are_redriven_once(shard: Shard):
    for to_tail in (False, True):
        await publish_dead_letters(shard, "group", 1, 2)
        first, second = [
            dead_letter.entry for dead_letter in (await list_dead_letters(shard)).letters
        ][::-1]
        call = calls.dead_letters.redrive(
            shard.prefix, [first, first, second, first], to_tail=to_tail
        )

        assert await shard.transport.perform(call) == 2
        assert await shard.transport.perform(call) == 0

        check(shard)
        assert await drain(shard) == [1, 2]


async def test_redrive_without_matches_is_noop(shard: Shard):
    await publish_dead_letters(shard, "group", 1)
    before = shard.dump()

    assert await redrive(shard, DeadLetterFilter(group="unknown")) == 0
    assert await redrive(shard, DeadLetterFilter(entries=["1-0"])) == 0
    assert shard.dump() == before


async def test_dead_letter_records_redrive_count_and_first_dead_letter_time(shard: Shard):
    await publish_dead_letters(shard, "group", 1)
    [first] = (await list_dead_letters(shard)).letters
    for _ in range(3):
        assert await redrive(shard) == 1
        lease = await shard.transport.claim("worker", 60)
        await shard.transport.settle(Settlement.dead(lease, "again"))
        check(shard)

    [last] = (await list_dead_letters(shard)).letters
    assert (last.redriven, last.first_died_at) == (3, first.died_at)
    assert (first.redriven, first.first_died_at) == (0, None)
    statistics = shard.redis.hgetall(shard.named("stats"))
    assert (statistics[b"redriven"], statistics[b"dead"]) == (b"3", b"4")


# Deleting ---------------------------------------------------------------------------------


async def test_drop_deletes_and_counts_dead_letters(shard: Shard):
    await publish_dead_letters(shard, "group", 1, 2, 3)
    entries = [dead_letter.entry for dead_letter in (await list_dead_letters(shard)).letters]

    assert await drop(shard, DeadLetterFilter(entries=[entries[1], "1-0"])) == 1

    assert [dead_letter.entry for dead_letter in (await list_dead_letters(shard)).letters] == [
        entries[0],
        entries[2],
    ]
    assert shard.redis.hget(shard.named("stats"), "dropped") == b"1"
    assert await drop(shard) == 2
    assert await drop(shard) == 0
    assert (await list_dead_letters(shard)).total == 0


async def test_drop_by_filter_spans_pages(shard: Shard):
    for number in range(320):
        add_dead_letter(shard, LONG_AGO_MS + number, f"group-{number % 2}")

    assert await drop(shard, DeadLetterFilter(group="group-1")) == 160

    page = await list_dead_letters(shard, limit=500)
    assert {dead_letter.group for dead_letter in page.letters} == {"group-0"}
    assert page.total == len(page.letters) == 160


async def test_dropping_dead_letters_does_not_affect_groups(shard: Shard):
    await publish_dead_letters(shard, "group", 1)
    await shard.publish("group", body(2))
    before = shard.dump()

    await drop(shard)

    after = shard.dump()
    changed = {key for key in before if before[key] != after.get(key)}
    assert {key.removeprefix(shard.prefix + ":").split(":")[0] for key in changed} == {
        "dead",
        "stats",
    }


# Exhausted stream ids ---------------------------------------------------------------------

LAST_ENTRY = f"{2**64 - 1}-{2**64 - 1}"


async def test_skip_fails_when_the_dead_letter_stream_runs_out_of_ids(real_shard: Shard):
    shard = real_shard
    [identifier] = await shard.publish("group")
    shard.redis.xadd(shard.named("dead"), {"a": "b"}, LAST_ENTRY)
    before = shard.dump()

    with pytest.raises(ServerRefused):
        await shard.transport.perform(calls.dead_letters.skip(shard.prefix, "group", identifier))

    assert shard.dump() == before


async def test_group_halts_when_the_dead_letter_stream_runs_out_of_ids(real_shard: Shard):
    shard = real_shard
    for make_settlement in (Settlement.dead, Settlement.dead_group):
        shard.redis.flushdb()
        await shard.publish("group", b"1", b"2")
        await shard.publish("other")
        shard.redis.xadd(shard.named("dead"), {"a": "b"}, LAST_ENTRY)
        first, other = (await shard.transport.fetch("worker", [], 2, visibility=60)).leases

        result = await shard.transport.fetch(
            "worker",
            [make_settlement(first, "why", "boom"), Settlement.ack(other)],
            5,
            visibility=60,
        )

        assert [(settled.word, settled.left) for settled in result.settled] == [
            ("ok", 2),
            ("ok", 0),
        ]
        assert result.leases == []
        call = calls.inspection.explain(shard.prefix, "group", decode_explanation)
        explanation = await shard.transport.perform(call)
        assert (explanation.state, explanation.group.depth, explanation.group.failures) == (
            "halted",
            2,
            1,
        )
        assert "last possible ID" in explanation.group.last_error
        check(shard)
        await shard.transport.perform(calls.operations.resume(shard.prefix, "group"))
        assert (await shard.transport.claim("worker", 60)).id == first.id


async def test_dead_lettering_is_postponed_when_the_dead_letter_stream_runs_out_of_ids(
    real_shard: Shard,
):
    shard = real_shard
    await shard.publish("group", b"1", b"2")
    lease = await shard.transport.claim("worker", 60)
    await shard.transport.settle(Settlement.dead_group(lease, "why"))
    shard.redis.xadd(shard.named("dead"), {"a": "b"}, LAST_ENTRY)

    result = await shard.transport.fetch("worker", [], 5, visibility=60)

    assert (result.leases, result.dead_lettered) == ([], [])
    assert result.wait_ms > 0
    assert shard.depth("group") == 1
    check(shard)


async def test_drop_and_redrive_ignore_dead_letters_added_while_they_run(shard: Shard):
    async def add_late_entry() -> None:
        add_dead_letter(shard, None, "late")

    for to_tail in (None, False, True):
        with shard.row(to_tail):
            for number in range(250):
                add_dead_letter(shard, LONG_AGO_MS + number, "early")
            flow = (
                bulk_flow(shard, "drop", ALL_DEAD_LETTERS)
                if to_tail is None
                else bulk_flow(shard, "redrive", ALL_DEAD_LETTERS, to_tail=to_tail)
            )

            assert await run(shard, flow, between=add_late_entry) == 250

            assert {
                dead_letter.group for dead_letter in (await list_dead_letters(shard)).letters
            } == {"late"}
