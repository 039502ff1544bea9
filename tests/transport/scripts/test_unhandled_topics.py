"""Tests for groups whose topic has no handler."""

from __future__ import annotations

from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.inspection.explanations import decode_explanation
from groupqueue.core.inspection.snapshot import Snapshot, snapshot_decoder
from tests.transport.shards import ONE_HOUR, Shard


async def park(shard: Shard, **topics: str) -> None:
    """Park the given groups as if the worker had no handler for their topics."""
    for lease in (await shard.turn()).leases:
        if lease.group in topics:
            await shard.transport.settle(Settlement.unhandled(lease, ONE_HOUR, topics[lease.group]))


async def get_snapshot(shard: Shard) -> Snapshot:
    return await shard.perform(calls.inspection.inspect, 20, snapshot_decoder(20))


async def test_group_without_a_handler_is_reported_with_its_waiting_time(sync_shard: Shard):
    shard = sync_shard
    for group in ("a", "b", "c"):
        await shard.publish(group, b"1", priority=3)
    await park(shard, a="gone", b="gone")
    since_ms = int(shard.now_ms()) - 60_000
    shard.redis.hset(shard.named("unhandled"), "a", f"{since_ms} gone")

    explanation = await shard.perform(calls.inspection.explain, "a", decode_explanation)
    snapshot = await get_snapshot(shard)

    assert explanation.state == "unhandled"
    assert "'gone'" in explanation.reason
    assert explanation.group.deliveries == 0
    [topic] = snapshot.unhandled
    assert (topic.topic, topic.groups, topic.since) == (
        "gone",
        2,
        explanation.group.unhandled_since,
    )
    waits = {tier.tier: tier.longest_wait_seconds for tier in snapshot.tiers}
    assert waits.pop(3) >= 60
    assert set(waits.values()) == {0}


async def test_groups_regain_original_order_once_their_topic_has_a_handler(sync_shard: Shard):
    shard = sync_shard
    for group in ("a", "other", "paused", "b"):
        await shard.publish(group)
    await park(shard, a="gone", other="unknown", paused="gone", b="gone")
    await shard.perform(calls.operations.pause, "paused", "")
    await shard.publish("later")

    adopted = await shard.perform(calls.worker.adopt, ["gone", "orders.paid"])

    assert adopted == ("0", 2)
    assert [lease.group for lease in (await shard.turn()).leases] == ["a", "b", "later"]
    assert {topic.topic for topic in (await get_snapshot(shard)).unhandled} == {"unknown"}


async def test_ack_clears_the_missing_handler_record_and_the_transient_error_count(
    sync_shard: Shard,
):
    shard = sync_shard
    await shard.publish("a", b"1", b"2")
    await park(shard, a="gone")
    await shard.perform(calls.worker.adopt, ["gone"])
    [lease] = (await shard.turn()).leases
    await shard.transport.settle(Settlement.retry(lease, 0, "boom", is_outage=True))
    [lease] = (await shard.turn()).leases
    assert (lease.failures, lease.outages) == (1, 1)
    assert lease.outage_since_ms == lease.failing_since_ms > 0

    await shard.transport.ack(lease)

    assert not shard.redis.exists(shard.named("unhandled"), shard.named("outages"))
    assert (await shard.turn()).leases[0].outages == 0


async def test_ordinary_failure_does_not_inherit_a_stale_transient_error_count(sync_shard: Shard):
    shard = sync_shard
    await shard.publish("a")
    shard.redis.hset(shard.named("outages"), "a", "17 1")
    [lease] = (await shard.turn()).leases

    await shard.transport.settle(Settlement.retry(lease, 0, "boom"))

    [lease] = (await shard.turn()).leases
    assert (lease.failures, lease.outages, lease.outage_since_ms) == (1, 0, 0)
