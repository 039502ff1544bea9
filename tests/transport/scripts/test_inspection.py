"""Tests for shard snapshots."""

from __future__ import annotations

import pytest

from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.inspection.explanations import decode_explanation
from groupqueue.core.inspection.snapshot import GroupView, Snapshot, snapshot_decoder
from tests.transport.shards import Shard, envelope


async def get_snapshot(shard: Shard, limit: int = 20) -> Snapshot:
    call = calls.inspection.inspect(shard.prefix, limit, snapshot_decoder(limit))
    return await shard.transport.perform(call)


def tier_counts(snapshot: Snapshot) -> dict[int, tuple[int, int, int, int, int, int]]:
    return {
        view.tier: (
            view.groups,
            view.due,
            view.leased,
            view.parked,
            view.held,
            view.messages,
        )
        for view in snapshot.tiers
        if view.groups
    }


async def test_empty_shard_lists_all_tiers(shard: Shard):
    snapshot = await get_snapshot(shard)

    assert [view.tier for view in snapshot.tiers] == [4, 3, 2, 1, 0]
    assert tier_counts(snapshot) == {}
    assert (
        snapshot.waiting,
        snapshot.leased,
        snapshot.parked,
        snapshot.held,
        snapshot.workers,
    ) == ((),) * 5
    assert snapshot.leases_counted_fully


async def test_wait_time_is_measured_from_publish_time_even_if_new_groups_are_served_first(
    sync_shard: Shard,
):
    shard = sync_shard
    for number in range(3):
        call = calls.publish.publish(
            shard.prefix,
            [envelope(f"front-{number}", tier=1), envelope(f"front-{number}", tier=1)],
            publisher="p",
            sequence=number + 1,
            arrival="front",
        )
        await shard.transport.perform(call)
    # Ensure that the longest-waiting group is not also the first in alphabetical order.
    head = shard.redis.lindex(shard.keys.fifo("front-2"), 0)
    hour_ago = b"%d" % (shard.now_ms() - 3_600_000)
    shard.redis.lset(shard.keys.fifo("front-2"), 0, head[:32] + hour_ago + head[45:])

    snapshot = await get_snapshot(shard, limit=1)

    assert snapshot.tiers[3].longest_wait_seconds == pytest.approx(3600, abs=60)
    assert snapshot.waiting[0].wait_seconds < 60
    explanation = await shard.transport.perform(
        calls.inspection.explain(shard.prefix, "front-2", decode_explanation)
    )
    assert explanation.group.wait_seconds == pytest.approx(3600, abs=60)


async def test_longest_wait_is_correct_when_new_groups_are_queued_at_the_front(sync_shard: Shard):
    shard = sync_shard
    await shard.publish("waiting")
    shard.redis.zadd(shard.keys.ready(0), {"waiting": shard.now_ms() - 7_200_000})
    call = calls.publish.publish(
        shard.prefix, [envelope("front")], publisher="p", sequence=1, arrival="front"
    )
    await shard.transport.perform(call)

    snapshot = await get_snapshot(shard)

    assert snapshot.tiers[4].longest_wait_seconds == pytest.approx(7200, abs=60)
    assert [view.group for view in snapshot.waiting] == ["waiting", "front"]


async def test_each_group_is_counted_in_one_state(shard: Shard):
    states = ["leased", "parked", "halted", "crashed", "waiting", "paused"]
    await shard.publish_many([(state, b"%d" % n, 2) for state in states for n in range(2)])
    for state in states[:4]:
        lease = await shard.transport.claim(f"{state}-worker", 60)
        assert lease.group == state
        if state == "parked":
            await shard.transport.nack(lease, 60, error="boom")
        if state == "halted":
            await shard.transport.settle(Settlement.halt(lease, "max_attempts", "bang"))
    shard.expire_lease("crashed")
    await shard.transport.perform(calls.operations.pause(shard.prefix, "paused", "data fix"))

    snapshot = await get_snapshot(shard)

    assert tier_counts(snapshot) == {2: (6, 2, 1, 1, 2, 12)}
    # The crashed group has waited longest, because its score was backdated by a second.
    assert [view.group for view in snapshot.waiting] == ["crashed", "waiting"]
    assert {view.state for view in snapshot.waiting} == {"due"}
    assert snapshot.waiting[0].wait_seconds > 0.9
    assert snapshot.tiers[2].longest_wait_seconds > 0.9
    [leased] = snapshot.leased
    assert (leased.group, leased.state, leased.holder) == ("leased", "leased", "leased-worker")
    assert 0 < leased.lease_left_seconds <= 60
    [parked] = snapshot.parked
    assert (parked.group, parked.state, parked.last_error) == ("parked", "parked", "boom")
    assert (parked.deliveries, parked.failures, parked.token, parked.depth) == (1, 1, None, 2)
    held = {view.group: view for view in snapshot.held}
    assert (held["halted"].state, held["halted"].held_reason) == ("halted", "max_attempts")
    assert held["halted"].last_error == "bang"
    assert (held["paused"].state, held["paused"].held_reason) == ("paused", "data fix")
    assert held["paused"].due_at is None


async def test_snapshot_shows_the_first_message_and_lease_of_a_group(shard: Shard):
    head, _ = await shard.publish("ünïcode", b"1", b"2", priority=4)
    lease = await shard.transport.claim("worker", 60)

    [view] = (await get_snapshot(shard)).leased

    assert isinstance(view, GroupView)
    assert (view.group, view.tier, view.head_id, view.depth) == ("ünïcode", 4, head, 2)
    assert (view.token, view.deliveries) == (lease.token, 1)
    assert view.head_published_at.timestamp() * 1000 == lease.published_ms


async def test_paused_group_counts_as_leased_until_settled(shard: Shard):
    await shard.publish("group", b"1", b"2")
    lease = await shard.transport.claim("worker", 60)
    await shard.transport.perform(calls.operations.pause(shard.prefix, "group", "why"))

    assert tier_counts(await get_snapshot(shard)) == {0: (1, 0, 1, 0, 0, 2)}
    await shard.transport.ack(lease)
    assert tier_counts(await get_snapshot(shard)) == {0: (1, 0, 0, 0, 1, 1)}


async def test_lists_are_ordered_and_limited(shard: Shard):
    await shard.publish_many([(f"group-{number}", b"1", number % 5) for number in range(40)])
    for _ in range(10):
        await shard.transport.claim("worker", 60)

    snapshot = await get_snapshot(shard, limit=3)

    assert [view.group for view in snapshot.leased] == ["group-0", "group-1", "group-2"]
    assert [view.group for view in snapshot.waiting] == ["group-10", "group-11", "group-12"]
    assert sum(view.due for view in snapshot.tiers) == 30
    assert sum(view.leased for view in snapshot.tiers) == 10


async def test_snapshot_lists_a_parked_group_even_if_many_groups_are_leased(shard: Shard):
    await shard.publish_many([(f"group-{number}", b"1", 0) for number in range(30)])
    result = await shard.transport.fetch("worker", [], 30, visibility=60)
    await shard.transport.nack(result.leases[0], 3600)

    snapshot = await get_snapshot(shard, limit=5)

    assert [view.group for view in snapshot.parked] == ["group-0"]


async def test_snapshot_reports_when_there_are_too_many_leases_to_count(shard: Shard):
    await shard.publish_many([(f"group-{number}", b"1", number % 5) for number in range(3000)])
    for _ in range(8):
        await shard.transport.fetch("worker", [], 375, visibility=600)

    snapshot = await get_snapshot(shard)

    assert not snapshot.leases_counted_fully
    assert sum(view.groups for view in snapshot.tiers) == 3000
    assert len(snapshot.leased) == 20


async def test_snapshot_includes_worker_fields(shard: Shard):
    call = calls.worker.heartbeat(shard.prefix, "w1", {"host": "a", "pid": 3}, retention_ms=60_000)
    await shard.transport.perform(call)

    [worker] = (await get_snapshot(shard)).workers

    assert (worker.id, worker.fields) == ("w1", {"host": "a", "pid": "3"})
    assert 0 <= worker.silent_seconds < 60


async def test_counters_are_cumulative(shard: Shard):
    await shard.publish("group", b"1", b"2")
    await shard.transport.ack(await shard.transport.claim("worker", 60))

    assert (await get_snapshot(shard)).counters == {"published": 2, "delivered": 1, "acked": 1}


async def test_only_existing_results_have_a_size(sync_shard: Shard):
    shard = sync_shard
    shard.redis.rpush(shard.named("result:a"), "x" * 1000)

    async def measure(name: str) -> int:
        call = calls.eviction.measure_results(shard.prefix, [name])
        _, size = await shard.transport.perform(call)
        return size

    assert await measure("result:a") > 1000
    assert await measure("task:a") == 0
