"""Tests for the worker registry."""

from __future__ import annotations

from groupqueue.core import calls
from groupqueue.core.calls.worker import SCHEMA_VERSION
from tests.transport.shards import Shard


async def heartbeat(shard: Shard, worker_id: str, retention_ms: int = 60_000, **fields: str | int):
    call = calls.worker.heartbeat(
        shard.prefix, worker_id, fields or {"pid": 7}, retention_ms=retention_ms
    )
    return await shard.transport.perform(call)


async def test_heartbeat_registers_worker(shard: Shard):
    before = shard.now_ms()
    reply = await heartbeat(shard, "w1", retention_ms=30_000, host="ä-host", pid=17)
    assert reply == calls.worker.Heartbeat(1, 1, 0, 0, [])
    after = shard.now_ms()

    assert shard.redis.hgetall(shard.keys.worker("w1")) == {
        b"host": "ä-host".encode(),
        b"pid": b"17",
    }
    assert before - 1 <= shard.redis.zscore(shard.named("workers"), "w1") <= after
    expiry = shard.expiry(shard.keys.worker("w1"))
    assert before + 29_999 <= expiry <= after + 30_001


async def test_heartbeat_counts_live_workers(shard: Shard):
    await heartbeat(shard, "w1")

    assert (await heartbeat(shard, "w2")).workers == 2
    assert (await heartbeat(shard, "w1")).workers == 2


async def test_heartbeat_removes_expired_workers(shard: Shard):
    await heartbeat(shard, "silent")
    shard.redis.zadd(shard.named("workers"), {"silent": shard.now_ms() - 60_001})

    assert (await heartbeat(shard, "w1")).workers == 1


async def test_heartbeat_does_not_overwrite_stored_schema_version(shard: Shard):
    shard.redis.hset(shard.named("meta"), "schema", SCHEMA_VERSION + 1)

    assert (await heartbeat(shard, "w1")).schema == SCHEMA_VERSION + 1
    assert shard.redis.hget(shard.named("meta"), "schema") == str(SCHEMA_VERSION + 1).encode()


async def test_departing_worker_is_removed_from_the_registry(shard: Shard):
    await heartbeat(shard, "w1")
    await heartbeat(shard, "w2")

    await shard.transport.perform(calls.worker.unregister(shard.prefix, "w1"))
    await shard.transport.perform(calls.worker.unregister(shard.prefix, "w1"))

    assert shard.redis.zrange(shard.named("workers"), 0, -1) == [b"w2"]
    assert not shard.redis.exists(shard.keys.worker("w1"))


async def test_heartbeat_returns_an_invalid_schema_version_unchanged(shard: Shard):
    for stored in ("abc", "9" * 5000, ""):
        shard.redis.hset(shard.named("meta"), "schema", stored)

        assert (await heartbeat(shard, "w1")).schema == stored
