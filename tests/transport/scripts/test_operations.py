"""Tests for the set_tier, release, purge, explain and peek scripts."""

from __future__ import annotations

import pytest

from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.codec import JSONCodec
from groupqueue.core.inspection.stored_messages import MessagePage, peek_decoder
from groupqueue.core.messages import Lease
from groupqueue.exceptions import StaleLease
from tests.transport.group_states import STATES, check, create_group_in_state
from tests.transport.scripts.script_helpers import explain, pause
from tests.transport.shards import Shard, until
from tests.transport.table_cases import collect_failures

INFINITY = float("inf")
CODEC = JSONCodec()


async def set_tier(shard: Shard, tier: int, group: str = "group") -> bool:
    return (
        await shard.transport.perform(calls.operations.set_tier(shard.prefix, group, tier))
    ).is_known


async def release(shard: Shard, group: str = "group") -> bool:
    return await shard.transport.perform(calls.operations.release(shard.prefix, group))


async def purge(shard: Shard, *groups: str) -> calls.operations.PurgeResult:
    return await shard.transport.perform(calls.operations.purge(shard.prefix, groups or ["group"]))


async def peek(shard: Shard, start: int = 0, limit: int = 20, group: str = "group") -> MessagePage:
    call = calls.inspection.peek(shard.prefix, group, start, limit, peek_decoder(CODEC))
    return await shard.transport.perform(call)


async def is_fenced_out(shard: Shard, lease: Lease) -> bool:
    """Return whether all attempts to settle or renew the lease are rejected."""
    before = shard.dump(without="wake")
    for settlement in (
        Settlement.ack(lease),
        Settlement.retry(lease, 0, "boom"),
        Settlement.release(lease),
        Settlement.dead(lease, "why"),
        Settlement.dead_group(lease, "why"),
        Settlement.halt(lease, "why"),
    ):
        with pytest.raises(StaleLease):
            await shard.transport.settle(settlement)
    for script in (shard.transport.ack, shard.transport.nack):
        with pytest.raises(StaleLease):
            await script(lease)
    lost = await shard.transport.renew([lease], 300)
    return lost == [lease] and shard.dump(without="wake") == before


# Setting a tier --------------------------------------------------------------------------


async def test_set_tier_keeps_group_state(shard: Shard):
    with collect_failures() as row:
        for state in STATES:
            with row(state):
                shard.redis.flushdb()
                await shard.publish("other", priority=1)
                await create_group_in_state(shard, state, messages=3, tier=1)
                _, score = shard.place("group")
                lock = shard.redis.get(shard.keys.lock("group"))
                pause_record = shard.redis.hget(shard.named("paused"), "group")

                assert await set_tier(shard, 4) is True

                assert shard.place("group") == (4, score)
                assert shard.redis.get(shard.keys.lock("group")) == lock
                assert shard.redis.hget(shard.named("paused"), "group") == pause_record
                assert shard.depth("group") == 3
                check(shard)


async def test_set_tier_on_empty_group_is_noop(shard: Shard):
    await pause(shard)
    before = shard.dump()

    assert await set_tier(shard, 4) is False
    assert await set_tier(shard, 4, group="unknown") is False
    assert shard.dump() == before


async def test_setting_same_tier_is_noop(shard: Shard):
    await shard.publish("group", priority=2)
    before = shard.dump()

    assert await set_tier(shard, 2) is True
    assert shard.dump() == before


async def test_new_tier_applies_immediately(shard: Shard):
    await shard.publish("group")
    assert await shard.transport.claim("worker", 30, 3) is None

    await set_tier(shard, 3)

    assert (await shard.transport.claim("worker", 30, 3)).priority == 3


async def test_lease_survives_tier_change(shard: Shard):
    await shard.publish("group", b"1", b"2", b"3")
    lease = await shard.transport.claim("worker", 30)

    await set_tier(shard, 2)

    assert await shard.transport.renew([lease], 300) == []
    tier, deadline = shard.place("group")
    assert (tier, deadline) == (
        2,
        pytest.approx(shard.expiry(shard.keys.lock("group")), abs=shard.clock_tolerance_ms),
    )
    assert await shard.transport.ack(lease) == 2
    check(shard)
    second = await shard.transport.claim("worker", 30)
    assert (second.payload, second.priority) == (b"2", 2)
    await set_tier(shard, 0)
    await shard.transport.nack(second, 60)
    assert shard.place("group")[0] == 0
    check(shard)


async def test_message_is_redelivered_in_the_new_tier_after_its_lease_expires(shard: Shard):
    await shard.publish("group", b"1", b"2")
    first = await shard.transport.claim("dead", 30)
    await set_tier(shard, 3)
    shard.expire_lease("group")

    redelivered = await shard.transport.claim("worker", 30)

    assert (redelivered.id, redelivered.crashes, redelivered.priority) == (first.id, 1, 3)
    check(shard)


async def test_tier_persists_until_group_drains(shard: Shard):
    await shard.publish("group", priority=1)
    await set_tier(shard, 4)

    await shard.publish("group", priority=0)
    assert [tier for tier, _ in shard.places("group")] == [4]
    for _ in range(2):
        await shard.transport.ack(await shard.transport.claim("worker", 30))
    await shard.publish("group", priority=1)

    assert [tier for tier, _ in shard.places("group")] == [1]
    check(shard)


async def test_tier_change_during_a_lease_applies_to_dead_letters_and_backlog_counts(shard: Shard):
    await shard.publish("group", b"1", b"2")
    lease = await shard.transport.claim("worker", 30)
    await set_tier(shard, 4)

    await shard.transport.settle(Settlement.dead(lease, "why"))

    [(_, dead_letter)] = shard.redis.xrange(shard.named("dead"))
    assert dead_letter[b"tier"] == b"4"
    assert shard.redis.hget(shard.named("backlog"), "4") == b"1"
    check(shard)


# Releasing a lease ------------------------------------------------------------------------


async def test_release_requeues_without_counting_delivery(shard: Shard):
    await shard.publish("group", b"1", b"2", priority=3)
    first = await shard.transport.claim("worker", 30)

    assert await release(shard) is True

    assert shard.place("group")[1] <= shard.now_ms()
    check(shard)
    redelivered = await shard.transport.claim("other", 30)
    assert (redelivered.id, redelivered.deliveries, redelivered.crashes) == (first.id, 1, 0)
    assert redelivered.token > first.token


async def test_release_has_no_effect_if_the_token_does_not_match(shard: Shard):
    await shard.publish("group")
    first = await shard.transport.claim("worker", 30)
    await release(shard)
    second = await shard.transport.claim("other", 30)

    async def release_token(token: int) -> bool:
        return await shard.transport.perform(calls.operations.release(shard.prefix, "group", token))

    assert await release_token(first.token) is False
    assert (await explain(shard)).group.token == second.token
    assert await release_token(second.token) is True
    assert (await explain(shard)).state == "due"


async def test_release_keeps_failure_count_and_last_error(shard: Shard):
    await shard.publish("group")
    await shard.transport.nack(await shard.transport.claim("worker", 30), error="boom")
    await shard.transport.claim("worker", 30)

    await release(shard)

    redelivered = await shard.transport.claim("worker", 30)
    assert (redelivered.deliveries, redelivered.failures) == (2, 1)
    assert shard.redis.hget(shard.named("errors"), "group") == b"boom"


async def test_release_invalidates_lease(shard: Shard):
    await shard.publish("group", b"1", b"2")
    lease = await shard.transport.claim("worker", 30)

    await release(shard)

    assert await is_fenced_out(shard, lease)
    await shard.transport.claim("other", 30)
    assert await is_fenced_out(shard, lease)
    check(shard)


async def test_unleased_group_cannot_be_released(shard: Shard):
    with collect_failures() as row:
        for state in ("due", "parked", "paused", "halted"):
            with row(state):
                shard.redis.flushdb()
                await create_group_in_state(shard, state)
                before = shard.dump()

                assert await release(shard) is False
                assert await release(shard, group="unknown") is False
                assert shard.dump() == before


async def test_expired_lease_cannot_be_released(shard: Shard):
    await shard.publish("group")
    await shard.transport.claim("dead", 30)
    shard.expire_lease("group")

    assert await release(shard) is False
    assert (await shard.transport.claim("worker", 30)).crashes == 1


async def test_paused_group_stays_paused_after_release(shard: Shard):
    await create_group_in_state(shard, "leased, then paused")

    assert await release(shard) is True

    assert shard.place("group") == (0, INFINITY)
    assert await shard.transport.claim("worker", 30) is None
    check(shard)


async def test_release_wakes_worker(shard: Shard):
    await shard.publish("group")
    await shard.transport.claim("worker", 30)
    shard.redis.delete(shard.named("wake"))

    await release(shard)

    assert await shard.transport.wait_for_wakeup(0.01) is True


# Purging ---------------------------------------------------------------------------------


async def test_purge_deletes_group_state_but_keeps_a_paused_group_paused(shard: Shard):
    with collect_failures() as row:
        for state in STATES:
            with row(state):
                shard.redis.flushdb()
                await create_group_in_state(shard, state, messages=3, tier=2)

                assert await purge(shard) == (1, 3)

                kept = {"paused"} if "paused" in state else set()
                remaining = {
                    name for name in shard.names() if not name.startswith(("publisher:", "stats"))
                }
                assert remaining - {"backlog", "fence", "wake"} == kept
                assert shard.redis.hget(shard.named("stats"), "purged") == b"3"
                check(shard)


async def test_purging_empty_group_is_noop(shard: Shard):
    await pause(shard)
    before = shard.dump(without="publisher")

    assert await purge(shard, "group", "unknown") == (0, 0)
    assert shard.dump(without="publisher") == before


async def test_purge_invalidates_lease(shard: Shard):
    await shard.publish("group", b"1", b"2")
    lease = await shard.transport.claim("worker", 30)

    await purge(shard)

    assert await is_fenced_out(shard, lease)
    await shard.publish("group", b"3", b"4")
    assert await is_fenced_out(shard, lease)
    new = await shard.transport.claim("other", 30)
    assert await is_fenced_out(shard, lease)
    assert (new.payload, new.deliveries) == (b"3", 1)
    assert await shard.transport.ack(new) == 1
    check(shard)


async def test_purge_resets_tier_and_counters(shard: Shard):
    await shard.publish("group", priority=4)
    await shard.transport.nack(await shard.transport.claim("worker", 30), error="boom")
    await purge(shard)

    await shard.publish("group", priority=1)

    lease = await shard.transport.claim("worker", 30)
    assert (lease.priority, lease.deliveries, lease.failures) == (1, 1, 0)


async def test_multiple_groups_can_be_purged_together(shard: Shard):
    await shard.publish_many([(f"group-{n}", b"1", n % 5) for n in range(10) for _ in range(3)])

    assert await purge(shard, *(f"group-{n}" for n in range(8)), "unknown") == (8, 24)

    assert [shard.depth(f"group-{n}") for n in range(10)] == [0] * 8 + [3] * 2
    check(shard)


async def test_purge_counts_a_group_once_if_it_is_listed_twice(shard: Shard):
    await shard.publish("group", b"1", b"2")

    assert await purge(shard, "group", "group") == (1, 2)
    check(shard)


@pytest.mark.failure_mode(row=30)
async def test_purge_frees_memory_in_background(real_shard: Shard):
    shard = real_shard
    await shard.publish_many([("group", b"x" * 1000, 0)] * 10_000)
    await shard.transport.claim("worker", 60)
    shard.redis.config_resetstat()

    assert await purge(shard) == (1, 10_000)

    assert shard.redis.info("commandstats")["cmdstat_unlink"]["calls"] == 1
    check(shard)

    async def is_freed() -> bool:
        return shard.redis.info("memory")["lazyfreed_objects"] >= 1

    await until(is_freed)


# Explaining ------------------------------------------------------------------------------


async def test_explain_and_peek_work_in_every_group_state(shard: Shard):
    with collect_failures() as row:
        for state in STATES:
            with row(state):
                shard.redis.flushdb()
                ids = await create_group_in_state(shard, state, messages=2, tier=3)

                explanation, peeked = await explain(shard), await peek(shard)

                expected = "leased" if "leased" in state else state
                assert (explanation.state, explanation.group.state) == (expected, expected)
                assert (
                    explanation.group.group,
                    explanation.group.tier,
                    explanation.group.depth,
                ) == ("group", 3, 2)
                assert explanation.reason
                assert ("paused" in explanation.reason) == ("paused" in state)
                assert (peeked.depth, [message.id for message in peeked.messages]) == (2, ids)


async def test_explain_reports_state_of_empty_group(shard: Shard):
    assert (await explain(shard)).state == "empty"

    await pause(shard)

    explanation = await explain(shard)
    assert (explanation.state, explanation.group.depth) == ("paused", 0)
    assert "will wait" in explanation.reason


async def test_explain_shows_lease_holder(shard: Shard):
    heartbeat = calls.worker.heartbeat(
        shard.prefix, "worker", {"host": "a", "pid": 7}, retention_ms=60_000
    )
    await shard.transport.perform(heartbeat)
    await shard.publish("group")
    before = shard.now_ms()
    lease = await shard.transport.claim("worker", 60)
    after = shard.now_ms()

    explanation = await explain(shard)

    assert (explanation.group.holder, explanation.group.token) == ("worker", lease.token)
    assert explanation.holder == {"host": "a", "pid": "7"}
    assert explanation.leased_since is not None
    assert int(before) <= explanation.leased_since.timestamp() * 1000 <= after
    assert 0 < explanation.group.lease_left_seconds <= 60
    await shard.transport.ack(lease)
    assert (await explain(shard)).holder == {}


async def test_queue_position_counts_only_due_groups(shard: Shard):
    for name in ("leased", "parked", "first", "second", "group", "behind"):
        await shard.publish(name)
    await shard.transport.claim("worker", 60)
    await shard.transport.nack(await shard.transport.claim("worker", 60), 3600)
    await shard.publish("above", priority=4)
    await shard.publish("held", priority=4)
    await pause(shard, "held")

    explanation = await explain(shard)

    assert (explanation.groups_ahead, explanation.groups_above) == (2, 1)
    assert (explanation.state, explanation.group.wait_seconds >= 0) == ("due", True)
    parked = await explain(shard, "parked")
    assert (parked.groups_ahead, parked.groups_above) == (0, 0)


async def test_explain_reports_position_in_large_queue(sync_shard: Shard):
    shard = sync_shard
    await shard.publish_many([(f"group-{n}", b"1", n % 5) for n in range(5000)])
    await shard.publish_many([("group", b"1", 0)] * 5000)

    explanation = await explain(shard)

    assert (explanation.groups_ahead, explanation.groups_above, explanation.group.depth) == (
        5000,
        4000,
        5000,
    )


# Peeking ---------------------------------------------------------------------------------


async def test_peek_is_paginated(shard: Shard):
    bodies = [CODEC.encode("topic", number, {"h": 1}) for number in range(10)]
    await shard.publish("group", *bodies)

    pages = [await peek(shard, start, 4) for start in (0, 4, 8, 12)]

    assert [[message.payload for message in page.messages] for page in pages] == [
        [0, 1, 2, 3],
        [4, 5, 6, 7],
        [8, 9],
        [],
    ]
    first = pages[0].messages[0]
    assert (first.topic, first.headers, first.size_bytes) == ("topic", {"h": 1}, len(bodies[0]))
    assert {page.depth for page in pages} == {10}


async def test_peek_returns_nothing_for_unknown_group(shard: Shard):
    assert await peek(shard) == (0, ())


async def test_resume_clears_malformed_pause(shard: Shard):
    await shard.publish("group")
    for stored in ("", "5", "\n"):
        await pause(shard)
        shard.redis.hset(shard.named("paused"), "group", stored)

        assert await shard.transport.perform(calls.operations.resume(shard.prefix, "group"))

        assert await shard.transport.ack(await shard.transport.claim("worker", 30)) == 0
        assert not await shard.transport.perform(calls.operations.resume(shard.prefix, "group"))
        await shard.publish("group")


async def test_lease_can_be_acked_after_redrive_despite_a_corrupt_batch_size(shard: Shard):
    ids = await shard.publish("group", b"1", b"2")
    await shard.transport.perform(calls.dead_letters.skip(shard.prefix, "group", ids[0]))
    lease = await shard.transport.claim("worker", 60)
    shard.redis.set(shard.named("batch:group"), f"0 {lease.token}", px=60_000)
    [(entry, _)] = shard.redis.xrange(shard.named("dead"))

    await shard.transport.perform(calls.dead_letters.redrive(shard.prefix, [entry.decode()]))

    await shard.transport.ack(lease)
