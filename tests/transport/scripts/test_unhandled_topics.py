"""Do groups wait for a worker that has a handler, seen by operators, and then go on?"""

from __future__ import annotations

from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.inspection.details import decode_explanation
from groupqueue.core.inspection.snapshot import Snapshot, snapshot_decoder
from tests.transport.shards import ONE_HOUR, Shard


async def park(shard: Shard, **topics: str) -> None:
    """Have a worker meet the heads of groups, with topics that it has no handler for."""
    for lease in (await shard.turn()).leases:
        if lease.group in topics:
            await shard.transport.settle(Settlement.unhandled(lease, ONE_HOUR, topics[lease.group]))


async def snapshot(shard: Shard) -> Snapshot:
    return await shard.perform(calls.inspect, 20, snapshot_decoder(20))


async def test_a_group_without_a_handler_says_so_and_its_wait_counts(sync_shard: Shard):
    shard = sync_shard
    for group in ("a", "b", "c"):
        await shard.publish(group, b"1", priority=3)
    await park(shard, a="gone", b="gone")
    since_ms = int(shard.now_ms()) - 60_000
    shard.redis.hset(shard.named("unhandled"), "a", f"{since_ms} gone")

    found = await shard.perform(calls.explain, "a", decode_explanation)
    seen = await snapshot(shard)

    assert found.state == "unhandled"
    assert "no worker that met it has a handler for topic 'gone'" in found.reason
    assert found.group.deliveries == 0
    [topic] = seen.unhandled
    assert (topic.topic, topic.groups, topic.since) == ("gone", 2, found.group.unhandled_since)
    waits = {tier.tier: tier.longest_wait_seconds for tier in seen.tiers}
    assert waits.pop(3) >= 60
    assert set(waits.values()) == {0}


async def test_the_first_worker_with_a_handler_lets_them_go_on_in_their_old_place(
    sync_shard: Shard,
):
    shard = sync_shard
    for group in ("a", "other", "paused", "b"):
        await shard.publish(group)
    await park(shard, a="gone", other="unknown", paused="gone", b="gone")
    await shard.perform(calls.pause, "paused", "")
    await shard.publish("later")

    adopted = await shard.perform(calls.adopt, ["gone", "orders.paid"])

    assert adopted == ("0", 2)
    assert [lease.group for lease in (await shard.turn()).leases] == ["a", "b", "later"]
    assert {topic.topic for topic in (await snapshot(shard)).unhandled} == {"unknown"}


async def test_nothing_is_left_of_it_once_a_worker_has_handled_the_head(sync_shard: Shard):
    shard = sync_shard
    await shard.publish("a", b"1", b"2")
    await park(shard, a="gone")
    await shard.perform(calls.adopt, ["gone"])
    [lease] = (await shard.turn()).leases
    await shard.transport.settle(Settlement.retry(lease, 0, "boom", is_outage=True))
    [lease] = (await shard.turn()).leases
    assert (lease.failures, lease.outages) == (1, 1)
    assert lease.outage_since_ms == lease.failing_since_ms > 0

    await shard.transport.ack(lease)

    assert not shard.redis.exists(shard.named("unhandled"), shard.named("outages"))
    assert (await shard.turn()).leases[0].outages == 0


async def test_what_an_earlier_release_left_of_another_head_does_not_count(sync_shard: Shard):
    shard = sync_shard
    await shard.publish("a")
    shard.redis.hset(shard.named("outages"), "a", "17 1")
    [lease] = (await shard.turn()).leases

    await shard.transport.settle(Settlement.retry(lease, 0, "boom"))

    [lease] = (await shard.turn()).leases
    assert (lease.failures, lease.outages, lease.outage_since_ms) == (1, 0, 0)
