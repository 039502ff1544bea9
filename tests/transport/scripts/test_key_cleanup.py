"""Tests that a drained queue leaves only its permanent keys."""

from __future__ import annotations

import pytest

from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from tests.transport import lua_files
from tests.transport.envelopes import PERMANENT_KEYS, leftover_keys, set_due
from tests.transport.operations import OPERATIONS
from tests.transport.shards import Shard


async def drain(shard: Shard) -> int:
    """Acknowledge all due messages and return how many there were."""
    acked, settlements = 0, list[Settlement]()
    while leases := (await shard.turn(*settlements, want=400)).leases:
        acked += len(leases)
        settlements = [Settlement.ack(lease) for lease in leases]
    return acked


@pytest.mark.failure_mode(row=38)
async def test_drained_groups_leave_no_keys(shard: Shard):
    await shard.publish_many([(f"group-{n % 1000}", b"1", n % 5) for n in range(2000)])

    assert await drain(shard) == 2000

    assert leftover_keys(shard) == set()
    assert PERMANENT_KEYS - {"wake"} <= shard.names()
    assert len(shard.names()) <= 8
    assert {int(remaining) for remaining in shard.redis.hvals(shard.named("backlog"))} == {0}


@pytest.mark.failure_mode(row=38)
async def test_operations_leak_no_keys(shard: Shard):
    for prepare in OPERATIONS.values():
        operation = await prepare(shard)
        await operation(shard)
    assert len(shard.names()) > 50

    await reset_operator_state(shard)
    rounds = 0
    while get_groups(shard) or get_scheduled_ids(shard):
        make_all_due(shard)
        await drain(shard)
        rounds += 1
        assert rounds < 20, f"not drained: {get_groups(shard)}, {get_scheduled_ids(shard)}"
    for entry, _ in shard.redis.xrange(shard.named("dead")):
        await shard.perform(calls.dead_letters.drop, [entry.decode()])

    shard.redis.delete(shard.named("relayed:db"))  # Normally cleaned up by the outbox relay.
    persistent = {name for name in shard.names() if shard.redis.pttl(shard.named(name)) == -1}
    assert persistent <= PERMANENT_KEYS | {"meta", "dead", "log", "jobs", "layout"}
    assert shard.redis.xlen(shard.named("dead")) == 0
    assert {int(remaining) for remaining in shard.redis.hvals(shard.named("backlog"))} == {0}


async def reset_operator_state(shard: Shard) -> None:
    """Start the queue, resume its groups, clear rate overrides and deregister the worker."""
    await shard.perform(calls.operations.start)
    for group in shard.redis.hkeys(shard.named("paused")):
        await shard.perform(calls.operations.resume, group.decode() or "group")
    for group in shard.redis.hkeys(shard.named("rates")):
        await shard.perform(calls.operations.rate, group.decode(), "")
    await shard.perform(calls.worker.unregister, "worker")


def get_groups(shard: Shard) -> list[bytes]:
    """Return the groups in all ready sets."""
    return [
        group for tier in range(5) for group in shard.redis.zrange(shard.keys.ready(tier), 0, -1)
    ]


def get_scheduled_ids(shard: Shard) -> list[str]:
    return [member.decode() for member in shard.redis.zrange(shard.named("scheduled"), 0, -1)]


def make_all_due(shard: Shard) -> None:
    """Expire all leases and delays, and make scheduled messages due."""
    set_due(shard, *get_scheduled_ids(shard))
    for kind in ("lock", "tat"):
        if keys := shard.redis.keys(shard.named(f"{kind}:*")):
            shard.redis.delete(*keys)
    for tier in range(5):
        if groups := shard.redis.zrange(shard.keys.ready(tier), 0, -1):
            shard.redis.zadd(shard.keys.ready(tier), dict.fromkeys(groups, 1))


async def test_dead_lettering_leaves_no_keys_except_the_dead_letter_stream(shard: Shard):
    ids = await shard.publish("group", *[b"%d" % number for number in range(6)])
    for number in range(3):
        await shard.transport.nack(await shard.claim(), error="boom")
        await shard.transport.settle(Settlement.dead(await shard.claim(), f"reason {number}"))
    await shard.claim()
    shard.expire_lease("group")
    for identifier in ids[3:]:
        await shard.perform(calls.dead_letters.skip, "group", identifier)

    assert leftover_keys(shard) == {"dead"}
    assert shard.redis.xlen(shard.named("dead")) == 6


async def test_resuming_a_group_and_deregistering_a_worker_leave_no_keys(shard: Shard):
    await shard.perform(calls.operations.pause, "group", "why")
    assert leftover_keys(shard) == {"paused"}
    await shard.perform(calls.operations.resume, "group")
    assert leftover_keys(shard) == set()

    await shard.perform(calls.worker.heartbeat, "worker", {"pid": 7}, retention_ms=60_000)
    await shard.perform(calls.worker.unregister, "worker")
    assert leftover_keys(shard) == {"meta"}


@pytest.mark.failure_mode(row=39)
async def test_stats_use_only_known_counters_and_per_minute_keys_have_a_ttl(shard: Shard):
    for prepare in OPERATIONS.values():
        operation = await prepare(shard)
        await operation(shard)

    minutes = [name for name in shard.names() if name.startswith("stats:")]
    assert minutes
    for name in ("stats", *minutes):
        fields = {field.decode() for field in shard.redis.hkeys(shard.named(name))}
        assert fields <= lua_files.counters()
    for name in minutes:
        assert 47 * 3600 < shard.redis.ttl(shard.named(name)) <= 48 * 3600
