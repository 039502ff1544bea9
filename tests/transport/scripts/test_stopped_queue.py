"""Tests for stopping and starting a queue."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.inspection.snapshot import (
    HeldGroups,
    Snapshot,
    decode_held_groups,
    snapshot_decoder,
)
from tests.transport.envelopes import promote, scheduled, send, set_due
from tests.transport.group_states import STATES, check, create_group_in_state
from tests.transport.scripts.script_helpers import explain, fail_group, pause
from tests.transport.shards import Shard
from tests.transport.table_cases import collect_failures


async def stop(shard: Shard, reason: str = "maintenance window") -> bool:
    return await shard.transport.perform(calls.operations.stop(shard.prefix, reason))


async def start(shard: Shard) -> bool:
    return await shard.transport.perform(calls.operations.start(shard.prefix))


async def get_held_groups(shard: Shard) -> HeldGroups:
    return await shard.transport.perform(
        calls.inspection.held(shard.prefix, "0", 20, decode_held_groups)
    )


async def get_snapshot(shard: Shard) -> Snapshot:
    return await shard.transport.perform(
        calls.inspection.inspect(shard.prefix, 20, snapshot_decoder(20))
    )


async def test_stopped_queue_blocks_claims(shard: Shard):
    await shard.publish("group", b"1")
    before = shard.place("group")

    assert await stop(shard) is True

    assert await shard.transport.claim("worker", 30) is None
    result = await shard.transport.fetch("worker", [], 5, visibility=30)
    assert (result.leases, result.wait_ms) == ([], -1)
    assert shard.place("group") == before
    assert await start(shard) is True
    assert (await shard.transport.claim("worker", 30)).payload == b"1"


async def test_redundant_stop_and_start_return_false(shard: Shard):
    assert await start(shard) is False
    assert await stop(shard, "first") is True
    assert await stop(shard, "second") is False
    assert (await get_snapshot(shard)).stopped_reason == "first"
    assert await start(shard) is True
    assert await start(shard) is False


async def test_retried_stop_and_start_calls_are_idempotent(shard: Shard):
    async def assert_idempotent(
        call: calls.ScriptCall[bool], undo: Callable[[Shard], Awaitable[bool]]
    ) -> None:
        assert await shard.transport.perform(call) is True
        await undo(shard)
        before = shard.dump(without="wake")

        # Retry as if the first reply had been lost.
        assert await shard.transport.perform(call) is True

        assert shard.dump(without="wake") == before

    await assert_idempotent(calls.operations.stop(shard.prefix, "why", operation="a stop"), start)
    await stop(shard)
    await assert_idempotent(calls.operations.start(shard.prefix, operation="a start"), stop)


async def test_active_leases_can_be_renewed_and_settled(shard: Shard):
    await shard.publish_many([(f"group-{n}", b"%d" % m, 0) for n in range(5) for m in range(2)])
    leases = await shard.claim_all()
    await stop(shard)

    assert await shard.transport.renew(leases, 300) == []
    settlements = [
        Settlement.ack(leases[0]),
        Settlement.retry(leases[1], 0, "boom"),
        Settlement.release(leases[2]),
        Settlement.dead(leases[3], "why"),
        Settlement.halt(leases[4], "why"),
    ]
    result = await shard.transport.fetch("worker", settlements, 5, visibility=30)

    assert [settled.word for settled in result.settled] == ["ok"] * 5
    assert result.leases == []
    check(shard)
    await start(shard)
    assert len(await shard.claim_all()) == 4


async def test_publishing_and_scheduling_continue_while_queue_is_stopped(shard: Shard):
    await stop(shard)
    await shard.publish("group", b"1")
    [due] = await send(shard, scheduled("group", b"2"))
    await send(shard, scheduled("later", b"3"))
    set_due(shard, due)

    result = await promote(shard)

    assert shard.depth("group") == 2
    # The wait lasts until the next scheduled message is due.
    assert 0 < result.wait_ms <= 60_000
    await start(shard)
    assert [lease.payload for lease in await shard.claim_all()] == [b"1"]


async def test_stopping_and_starting_queue_does_not_change_group_states(shard: Shard):
    with collect_failures() as row:
        for state in STATES:
            with row(state):
                shard.redis.flushdb()
                await create_group_in_state(shard, state, messages=2)
                before = shard.place("group"), shard.redis.hget(shard.named("paused"), "group")

                await stop(shard)
                assert (await explain(shard)).state == state.partition(",")[0]
                await start(shard)

                pause_record = shard.redis.hget(shard.named("paused"), "group")
                assert (shard.place("group"), pause_record) == before
                check(shard)


async def test_groups_can_be_paused_and_resumed_while_the_queue_is_stopped(shard: Shard):
    await shard.publish_many([("paused", b"1", 0), ("live", b"1", 0)])
    await pause(shard, "paused")
    await stop(shard)
    await pause(shard, "live")
    await shard.transport.perform(calls.operations.resume(shard.prefix, "paused"))
    assert await shard.claim_all() == []

    await start(shard)

    assert [lease.group for lease in await shard.claim_all()] == ["paused"]


async def test_group_is_not_dead_lettered_while_the_queue_is_stopped(shard: Shard):
    await fail_group(shard, 3)
    await stop(shard)
    assert (await shard.transport.fetch("worker", [], 5, visibility=30)).dead_lettered == []

    await start(shard)

    assert len((await shard.transport.fetch("worker", [], 5, visibility=30)).dead_lettered) == 2


async def test_expired_lease_is_reclaimed_after_start(shard: Shard):
    await shard.publish("group")
    await shard.transport.claim("dead", 30)
    await stop(shard)
    shard.expire_lease("group")
    assert await shard.transport.claim("worker", 30) is None

    await start(shard)

    assert (await shard.transport.claim("worker", 30)).crashes == 1


async def test_starting_wakes_an_idle_worker(shard: Shard):
    await stop(shard)
    shard.redis.delete(shard.named("wake"))

    await start(shard)

    assert await shard.transport.wait_for_wakeup(1)


async def test_stop_time_and_reason_are_reported(shard: Shard):
    await shard.publish("group")
    before = shard.now_ms()
    await stop(shard, "maintenance\nwindow")

    snapshot = await get_snapshot(shard)
    explanation = await explain(shard)

    assert snapshot.stopped_reason == explanation.stopped_reason == "maintenance window"
    assert snapshot.stopped_since == explanation.stopped_since
    assert snapshot.stopped_since is not None
    assert int(before) <= round(snapshot.stopped_since.timestamp() * 1000) <= shard.now_ms()
    assert "maintenance window" in explanation.reason
    await start(shard)
    assert (await get_snapshot(shard)).stopped_since is None
    assert "stopped" not in (await explain(shard)).reason


async def test_stop_and_rate_flags_are_not_listed_as_paused_groups(shard: Shard):
    await shard.publish_many([("paused", b"1", 0), ("live", b"1", 0)])
    await pause(shard, "paused")
    await stop(shard)
    await shard.transport.perform(calls.operations.rate(shard.prefix, "live", "6000000 1"))

    page = await get_held_groups(shard)
    snapshot = await get_snapshot(shard)

    assert (page.total, [view.group for view in page.groups]) == (1, ["paused"])
    assert [view.group for view in snapshot.held] == ["paused"]
    assert (snapshot.halted, sum(tier.held for tier in snapshot.tiers)) == (0, 1)


async def test_stopping_and_starting_a_queue_leaves_no_keys(shard: Shard):
    await stop(shard)
    await start(shard)

    assert {name.partition(":")[0] for name in shard.names()} == {"publisher", "wake"}
