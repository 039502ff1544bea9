"""Tests for script behaviour when Redis has reached maxmemory."""

from __future__ import annotations

import pytest
import redis

from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.inspection.snapshot import snapshot_decoder
from groupqueue.exceptions import ServerOutOfMemory, ServerUnavailable
from support.proxy import Proxy
from support.servers import Server
from tests.transport.conftest import MODES
from tests.transport.envelopes import (
    bodies,
    cancel,
    handle_all,
    reschedule,
    scheduled,
    send,
    set_due,
)
from tests.transport.shards import Shard, envelope, open_transport


def exhaust_memory(shard: Shard) -> None:
    """Make the server exceed its memory limit, and flush its script cache."""
    shard.redis.script_flush()
    shard.redis.config_set("maxmemory", 1)


@pytest.mark.failure_mode(row=25)
async def test_publish_and_redrive_are_rejected_when_server_is_out_of_memory(spare_shard: Shard):
    shard = spare_shard
    await shard.publish("group", b"1", b"2")
    await shard.transport.settle(Settlement.dead(await shard.claim(), "why"))
    before = shard.dump()
    exhaust_memory(shard)

    # Publish twice to cover both an uncached and a cached script.
    for attempt in (
        *(shard.publish("group") for _ in range(2)),
        shard.transport.publish_envelopes([envelope("a"), envelope("b")]),
        send(shard, scheduled("group")),
        shard.redrive(),
    ):
        with pytest.raises(ServerOutOfMemory, match="maxmemory"):
            await attempt
        assert shard.dump() == before

    shard.redis.config_set("maxmemory", 0)
    await shard.publish("group", b"3")
    assert await shard.redrive() == 1
    assert bodies(await handle_all(shard)) == [b"1", b"2", b"3"]


@pytest.mark.parametrize("mode", MODES)
async def test_out_of_memory_error_after_a_lost_reply_says_the_message_may_have_been_stored(
    mode: str, spare_server: Server, raw_client: redis.Redis, queue_prefix: str
):
    with Proxy(spare_server.port) as proxy:
        async with open_transport(mode, proxy.url, queue_prefix) as transport:
            shard = Shard(transport, raw_client, queue_prefix)
            await shard.publish("group")
            proxy.before_loss = lambda: raw_client.config_set("maxmemory", 1)
            proxy.lose_reply()

            with pytest.raises(ServerUnavailable, match=r"maxmemory.*not known whether"):
                await shard.publish("group")

            assert shard.depth("group") == 2


@pytest.mark.failure_mode(row=25)
async def test_worker_and_operator_calls_succeed_when_server_is_out_of_memory(spare_shard: Shard):
    shard = spare_shard
    await shard.publish_many([(group, b"%d" % n, 0) for n in range(2) for group in "abcdefg"])
    ids = await shard.publish("skipped", b"1", b"2")
    exhaust_memory(shard)

    assert await shard.transport.ack(await shard.claim()) == 1
    assert await shard.transport.nack(await shard.claim(), 3600, error="boom") == 2
    c, d, e, f = (await shard.turn(want=4)).leases
    assert await shard.transport.renew([c, d], 3600) == []
    result = await shard.turn(
        Settlement.ack(c),
        Settlement.retry(d, 3600, "boom"),
        Settlement.dead(e, "rejected"),
        Settlement.halt(f, "max_attempts"),
        want=1,
    )
    assert {settled.word for settled in result.settled} == {"ok"}
    assert await shard.transport.recover("worker", f.token) == 1
    assert await shard.perform(calls.dead_letters.skip, "skipped", ids[0]) == "ok"
    assert await shard.perform(calls.operations.pause, "skipped", "why") is True
    assert await shard.perform(calls.operations.resume, "skipped") is True
    assert (await shard.perform(calls.operations.set_tier, "a", 4)).is_known
    assert await shard.perform(calls.dead_letters.drop, ["1-0"]) == 0
    await shard.turn(want=1, preference=calls.worker.Preference(min_tier=4))
    assert await shard.perform(calls.operations.release, "a") is True
    assert (await shard.perform(calls.operations.purge, ["a", "b"])).messages == 3
    heartbeat = await shard.perform(
        calls.worker.heartbeat, "worker", {"pid": 1}, retention_ms=3_600_000
    )
    assert heartbeat.workers == 1
    snapshot = await shard.perform(calls.inspection.inspect, 20, snapshot_decoder(20))
    assert [worker.id for worker in snapshot.workers] == ["worker"]
    await shard.perform(calls.worker.unregister, "worker")
    assert await shard.transport.wait_for_wakeup(2) is True


async def test_scheduled_messages_still_work_when_redis_is_out_of_memory(
    spare_shard: Shard,
):
    shard = spare_shard
    due, cancelled, moved = await send(
        shard, scheduled("group", b"due"), scheduled("group"), scheduled("group", b"moved")
    )
    set_due(shard, due)
    exhaust_memory(shard)

    assert await cancel(shard, cancelled) == "ok"
    assert await reschedule(shard, moved, "+0") is True
    assert bodies(await handle_all(shard)) == [b"due", b"moved"]
