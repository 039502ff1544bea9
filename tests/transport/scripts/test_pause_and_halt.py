"""Tests for pausing, halting, resuming and skipping."""

from __future__ import annotations

from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.messages import Lease
from tests.transport.group_states import STATES, create_group_in_state
from tests.transport.shards import ONE_HOUR, Shard

INFINITY = float("inf")


async def pause(shard: Shard, reason: str = "why") -> bool:
    return await shard.perform(calls.operations.pause, "group", reason)


async def resume(shard: Shard) -> bool:
    return await shard.perform(calls.operations.resume, "group")


async def skip(shard: Shard, message_id: str, group: str = "group") -> str:
    return await shard.perform(calls.dead_letters.skip, group, message_id)


async def halt(shard: Shard, lease: Lease) -> None:
    await shard.transport.settle(Settlement.halt(lease, "max_attempts", "boom"))


async def test_paused_group_is_not_claimed_until_resumed(shard: Shard):
    for arrival in ("empty", "front", "fair"):
        with shard.row(arrival):
            shard.unwrapped._arrival = "front" if arrival == "front" else "fair"
            if arrival == "fair":
                await shard.publish("group", b"1", priority=2)
            assert await pause(shard) is True
            if arrival != "fair":
                assert shard.places("group") == []
                await shard.publish("group", b"1", priority=2)
            assert shard.place("group") == (2, INFINITY)
            assert await shard.claim() is None

            assert await resume(shard) is True

            assert (await shard.claim()).payload == b"1"
            assert not shard.redis.exists(shard.named("paused"))


async def test_pause_and_resume_are_idempotent(shard: Shard):
    await shard.publish("group")
    before = shard.dump()
    assert await resume(shard) is False
    assert shard.dump() == before

    earliest = shard.now_ms()
    await pause(shard, "data fix: 12 rows, ü")
    kind, since, reason = shard.redis.hget(shard.named("paused"), "group").decode().split(" ", 2)
    assert (kind, reason) == ("paused", "data fix: 12 rows, ü")
    assert int(earliest) <= int(since) <= shard.now_ms()

    before = shard.dump()
    assert await pause(shard, "second") is False
    assert shard.dump() == before


async def test_group_stays_paused_after_lease_ends(shard: Shard):
    for name, make_settlement in {
        "ack": Settlement.ack,
        "retry": lambda lease: Settlement.retry(lease, 0),
        "release": Settlement.release,
        "dead": lambda lease: Settlement.dead(lease, "why"),
        "halt": lambda lease: Settlement.halt(lease, "why"),
        "recover": None,
    }.items():
        with shard.row(name):
            await shard.publish("group", b"1", b"2")
            lease = await shard.claim()
            await pause(shard)
            assert shard.place("group") == (0, INFINITY)
            assert shard.redis.exists(shard.keys.lock("group"))

            if make_settlement:
                await shard.transport.settle(make_settlement(lease))
            else:
                assert await shard.transport.recover("worker", 0) == 1

            assert not shard.redis.exists(shard.keys.lock("group"))
            assert shard.place("group") == (0, INFINITY)
            assert await shard.claim() is None


async def test_group_stays_paused_after_worker_crash(shard: Shard):
    await shard.publish("group")
    first = await shard.claim()
    await pause(shard)
    shard.redis.delete(shard.keys.lock("group"))

    assert await shard.claim() is None
    await resume(shard)

    second = await shard.claim()
    assert (second.id, second.crashes) == (first.id, 1)


async def test_drained_group_stays_paused(shard: Shard):
    await shard.publish("group")
    lease = await shard.claim()
    await pause(shard)
    await shard.transport.ack(lease)
    assert shard.places("group") == []

    await shard.publish("group")

    assert shard.place("group") == (0, INFINITY)


async def test_lease_survives_pause_and_resume(shard: Shard):
    await shard.publish("group", b"1", b"2")
    lease = await shard.transport.claim("worker", ONE_HOUR)
    await pause(shard)

    assert await shard.transport.renew([lease], 2 * ONE_HOUR) == []
    assert shard.place("group") == (0, INFINITY)
    deadline = shard.expiry(shard.keys.lock("group"))
    assert deadline > shard.now_ms() + 1500 * ONE_HOUR

    await resume(shard)

    # Resuming restores the score to the lease deadline.
    assert abs(shard.place("group")[1] - deadline) <= shard.clock_tolerance_ms
    assert await shard.claim() is None
    assert await shard.transport.ack(lease) == 1


async def test_resume_resets_attempts_only_after_halt(shard: Shard):
    await shard.publish("group", b"1", b"2")
    await shard.transport.nack(await shard.claim(), error="boom")
    await pause(shard)
    await resume(shard)
    lease = await shard.claim()
    assert (lease.deliveries, lease.failures) == (2, 1)
    assert shard.redis.hget(shard.named("errors"), "group") == b"boom"

    await halt(shard, lease)
    assert await resume(shard) is True

    lease = await shard.claim()
    assert (lease.payload, lease.deliveries, lease.failures, lease.crashes) == (b"1", 1, 0, 0)
    assert not shard.redis.exists(shard.named("errors"), shard.named("failures"))


# Skipping --------------------------------------------------------------------------------


async def test_skip_moves_first_message_to_dead_letters(shard: Shard):
    first, second = await shard.publish("group", b"1", b"2", priority=1)
    await shard.transport.nack(await shard.claim(), 600, error="boom")

    assert await skip(shard, first) == "ok"

    [(_, dead_letter)] = shard.redis.xrange(shard.named("dead"))
    assert dead_letter[b"element"][:32].decode() == first
    assert (dead_letter[b"group"], dead_letter[b"tier"], dead_letter[b"reason"]) == (
        b"group",
        b"1",
        b"skipped",
    )
    assert (dead_letter[b"error"], dead_letter[b"deliveries"], dead_letter[b"failures"]) == (
        b"boom",
        b"1",
        b"1",
    )
    assert shard.redis.hgetall(shard.named("backlog")) == {b"1": b"1"}
    lease = await shard.claim()
    assert (lease.payload, lease.deliveries, lease.failures) == (b"2", 1, 0)

    # Skipping the last message also removes the records of its expired lease.
    shard.expire_lease("group")
    assert await skip(shard, second) == "ok"
    assert shard.places("group") == []
    records = map(shard.named, ("prio", "holders", "attempts", "q:group"))
    assert not shard.redis.exists(*records)


async def test_skip_clears_halt_but_not_pause_or_lease(shard: Shard):
    for state in STATES:
        with shard.row(state):
            first, _ = await create_group_in_state(shard, state, messages=2)
            before = shard.dump()

            status = await skip(shard, first)

            if "leased" in state:
                assert (status, shard.dump()) == ("leased", before)
                continue
            assert (status, shard.depth("group")) == ("ok", 1)
            assert (shard.place("group")[1] == INFINITY) == (state == "paused")
            assert shard.redis.exists(shard.named("paused")) == (state == "paused")
            assert bool(await shard.claim()) == (state != "paused")


async def test_skip_with_wrong_id_is_noop(shard: Shard):
    first, second = await shard.publish("group", b"1", b"2")
    assert await skip(shard, first) == "ok"
    before = shard.dump()

    assert await skip(shard, first) == "moved"
    assert await skip(shard, "0" * 32) == "moved"
    assert await skip(shard, second, group="unknown") == "moved"
    assert shard.dump() == before


async def test_group_paused_before_it_halted_stays_paused_after_skip_or_purge(shard: Shard):
    for is_paused in (False, True):
        for operation in ("skip", "purge"):
            with shard.row((is_paused, operation)):
                await shard.publish("group", b"1", b"2")
                lease = await shard.claim()
                if is_paused:
                    await pause(shard, "by\nalice")
                await shard.transport.settle(Settlement.halt(lease, "no such\norder\r\n17", "boom"))

                if operation == "skip":
                    assert await skip(shard, lease.id) == "ok"
                    assert (shard.place("group")[1] == INFINITY) == is_paused
                else:
                    await shard.perform(calls.operations.purge, ["group"])

                stored = shard.redis.hget(shard.named("paused"), "group")
                assert (stored and stored.split(b" ", 2)[2]) == (b"by alice" if is_paused else None)
                assert await resume(shard) is is_paused
                assert bool(await shard.claim()) == (operation == "skip")
