"""Tests for task results that are stored by the fetch that settles their lease."""

from __future__ import annotations

from contextlib import suppress

import pytest

from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.messages import Lease
from groupqueue.core.settlements import TaskSuccess
from groupqueue.exceptions import InvalidArgument, StaleLease
from tests.transport.envelopes import concurrent, send
from tests.transport.shards import Shard

RETENTION_MS = 3_600_000


def with_result(settlement: Settlement, task: Lease | None = None) -> Settlement:
    return settlement._replace(
        result=TaskSuccess(task or settlement.lease, b"a value", RETENTION_MS)
    )


def read_record(shard: Shard, task: Lease) -> list[bytes]:
    """Return a task's record, without the times of its entries."""
    record = shard.redis.lrange(shard.named(f"result:{task.id}"), 0, -1)
    entries = (entry.split(b" ", 3) for entry in record[2:])
    return [*record[:2], *(b" ".join((token, state, rest)) for token, state, _, rest in entries)]


def get_expected_record(task: Lease) -> list[bytes]:
    entries = [b"%d RUNNING worker" % task.token, b"%d SUCCESSFUL a value" % task.token]
    return [task.group.encode(), task.payload, *entries]


async def test_result_is_stored_as_the_record_script_would(shard: Shard):
    for name, earlier_entries in {
        "no record": None,
        "published": [],
        "started": [(0, b"RUNNING")],
        "retried": [(-1, b"RUNNING"), (-1, b"READY")],
        "repeated": [(0, b"RUNNING"), (0, b"SUCCESSFUL")],
        "taken over": [(1, b"RUNNING")],
        "full": [(number - 100, b"READY") for number in range(100)],
    }.items():
        with shard.row(name):
            await shard.publish("group", b"edited body")
            lease = await shard.claim()
            key, records = shard.named(f"result:{lease.id}"), []
            for call in (
                calls.tasks.record_task(
                    shard.prefix,
                    lease,
                    "SUCCESSFUL",
                    b"a value",
                    retention_ms=RETENTION_MS,
                    unrecorded="start",
                ),
                calls.worker.settle(shard.prefix, with_result(Settlement.ack(lease))),
            ):
                shard.redis.delete(key)
                if earlier_entries is not None:
                    entries = [b"%d %b 1 x" % (lease.token + n, s) for n, s in earlier_entries]
                    shard.redis.rpush(key, "group", "body", *entries)
                with suppress(StaleLease):
                    await shard.transport.perform(call)
                records.append((read_record(shard, lease), shard.redis.pttl(key) > 0))

            assert records[0] == records[1]
            assert shard.depth("group") == 0


async def test_result_of_any_leased_message_is_stored_with_any_outcome(shard: Shard):
    for index, settle in (
        (0, Settlement.release),
        (0, lambda lease: Settlement.dead(lease, "why")),
        (1, lambda lease: Settlement.retry(lease, 5, "boom", done=2)._replace(unused=1)),
        (2, lambda lease: Settlement.ack(lease, 3)),
    ):
        with shard.row(settle):
            await shard.publish("group", b"0", b"1", b"2")
            [lease] = (await shard.turn(batch=3)).leases
            task = [lease, *map(lease.of, lease.rest)][index]

            await shard.transport.settle(with_result(settle(lease), task))

            assert read_record(shard, task) == get_expected_record(task)
            assert 0 < shard.redis.pttl(shard.named(f"result:{task.id}")) <= RETENTION_MS


async def test_settlement_stores_the_results_of_several_tasks(shard: Shard):
    await shard.publish("group", b"0", b"1", b"2")
    [lease] = (await shard.turn(batch=3)).leases
    tasks = [lease, *map(lease.of, lease.rest)]
    *others, last = (TaskSuccess(task, b"a value", RETENTION_MS) for task in tasks)
    result = last._replace(others=tuple(others))

    await shard.turn(Settlement.ack(lease, 3)._replace(result=result))

    assert [read_record(shard, task) for task in tasks] == list(map(get_expected_record, tasks))


async def test_progress_is_recorded_once_and_only_during_the_lease(shard: Shard):
    await shard.publish("group", b"0", b"1", b"2")
    [lease] = (await shard.turn(batch=3)).leases
    second, third = map(lease.of, lease.rest)

    async def record(*results: tuple[Lease, bytes]) -> bool:
        tasks = [TaskSuccess(task, detail, RETENTION_MS) for task, detail in results]
        return await shard.perform(calls.tasks.progress, lease, tasks)

    assert await record((lease, b"a value"), (second, b""))
    assert (await shard.perform(calls.tasks.result, second.id)).state == "RUNNING"
    assert await record((second, b"a value"))
    assert await record((lease, b"a value"), (second, b""))  # A late retry of the first call.
    await shard.turn(Settlement.ack(lease, 2), want=0)
    assert not await record((third, b""))

    for task in (lease, second):
        assert read_record(shard, task) == get_expected_record(task)
    assert read_record(shard, third) == []


async def test_result_in_a_concurrent_group_names_the_group(shard: Shard):
    await send(shard, concurrent("group"))
    lease = await shard.claim()

    await shard.turn(with_result(Settlement.ack(lease)))

    assert read_record(shard, lease) == get_expected_record(lease)
    assert (await shard.perform(calls.tasks.result, lease.id)).state == "SUCCESSFUL"


async def test_result_is_stored_after_the_lease_has_expired(shard: Shard):
    await shard.publish("group")
    lease = await shard.claim()
    shard.expire_lease("group")

    fetched = await shard.turn(with_result(Settlement.ack(lease)), worker="other")

    assert fetched.settled == [("stale", 0)]
    assert read_record(shard, lease) == get_expected_record(lease)


async def test_result_is_stored_after_a_redrive_has_moved_its_message(shard: Shard):
    await shard.publish("group", b"dead", b"head", b"task")
    [lease] = (await shard.turn(Settlement.dead(await shard.claim(), "why"), batch=2)).leases
    task = lease.of(lease.rest[0])
    shard.expire_lease("group")
    await shard.claim()
    await shard.redrive()

    await shard.turn(with_result(Settlement.ack(lease, 2), task))

    assert read_record(shard, task) == get_expected_record(task)


async def test_task_at_its_leased_index_is_found_without_searching_the_group(sync_shard: Shard):
    shard = sync_shard
    await shard.publish("group", b"head", b"task")
    [lease] = (await shard.turn(batch=2)).leases
    settlement = with_result(Settlement.ack(lease, 2), lease.of(lease.rest[0]))

    commands = await shard.count(shard.turn(settlement, want=0))

    assert commands["cmdstat_lrange"] == 1  # Reads the task's record.


async def test_result_is_dropped_once_the_head_has_changed(shard: Shard):
    await shard.publish("group", b"1", b"2")
    lease = await shard.claim()
    await shard.transport.ack(lease)

    await shard.turn(with_result(Settlement.ack(lease)))

    assert read_record(shard, lease) == []


async def test_damaged_records_do_not_break_the_fetch(shard: Shard):
    await shard.publish_many([(group, b"1", 0) for group in "abcd"])
    leases = wrong_type, malformed, healthy = (await shard.turn(want=3)).leases
    shard.redis.set(shard.named(f"result:{wrong_type.id}"), "foreign")
    shard.redis.rpush(shard.named(f"result:{malformed.id}"), "b", "1", "not an entry at all")

    fetched = await shard.turn(*(with_result(Settlement.ack(lease)) for lease in leases))

    assert (fetched.settled, len(fetched.leases)) == ([("ok", 0)] * 3, 1)
    assert shard.redis.get(shard.named(f"result:{wrong_type.id}")) == b"foreign"
    assert read_record(shard, healthy) == get_expected_record(healthy)


async def test_each_result_costs_three_commands_and_the_body_is_not_sent(sync_shard: Shard):
    shard, totals = sync_shard, []
    for has_results in (False, True):
        await shard.publish_many([(f"group-{number}", b"the body", 0) for number in range(400)])
        acks = list(map(Settlement.ack, (await shard.turn(want=400)).leases))
        settlements = list(map(with_result, acks)) if has_results else acks
        call = calls.worker.fetch(shard.prefix, "worker", settlements, 0, visibility_ms=1)
        assert b"the body" not in call.arguments
        totals.append(sum((await shard.count(shard.transport.perform(call))).values()))

    assert totals[1] - totals[0] == 3 * 400 + 2


async def test_invalid_result_is_rejected(shard: Shard):
    await shard.publish("group")
    lease = await shard.claim()

    for result, pattern in (
        (TaskSuccess(lease._replace(id="0" * 32), b"", RETENTION_MS), "settled lease"),
        (TaskSuccess(lease, b"", -1), "retention_ms"),
    ):
        with pytest.raises(InvalidArgument, match=pattern):
            await shard.turn(Settlement.ack(lease)._replace(result=result))
