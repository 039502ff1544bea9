"""Tests for leases that contain a batch of messages."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import pytest

from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.messages import Lease
from groupqueue.core.rate_limits import Rate, Rates
from groupqueue.exceptions import InvalidArgument, StaleLease
from tests.transport.envelopes import audit, expiring, held, send, send_expired, stat
from tests.transport.shards import Shard

MEGABYTE = 1024 * 1024
HOUR_MS = 3_600_000

# Ways to release a lease without handling it.
RELEASE_METHODS: dict[str, Callable[[Shard], Awaitable[object]]] = {
    "recover": lambda shard: shard.transport.recover("worker", 0),
    "release": lambda shard: shard.perform(calls.operations.release, "group"),
}


async def fetch(shard: Shard, batch: int = 5) -> list[Lease]:
    return (await shard.turn(batch=batch)).leases


async def settle(shard: Shard, settlement: Settlement) -> tuple[str, int]:
    [settled] = (await shard.turn(settlement, want=0)).settled
    audit(shard)
    return tuple(settled)


def payloads(lease: Lease) -> list[bytes]:
    return [lease.payload, *(leased.payload for leased in lease.rest)]


def get_batch_record(shard: Shard) -> bytes | None:
    return shard.redis.get(shard.named("batch:group"))


async def publish_numbers(shard: Shard, count: int = 8) -> list[str]:
    """Publish messages 0, 1, … to `group`; return their ids."""
    return await shard.publish_many([("group", b"%d" % number, 0) for number in range(count)])


async def test_batch_lease_contains_messages_in_publish_order(shard: Shard):
    ids = await publish_numbers(shard)
    await shard.publish("other", b"x")

    first, other = await fetch(shard, batch=5)

    assert payloads(first) == [b"0", b"1", b"2", b"3", b"4"]
    assert [first.id, *(leased.id for leased in first.rest)] == ids[:5]
    assert not first.is_alone
    # A smaller group yields a smaller batch, and a leased group cannot be claimed again.
    assert (payloads(other), other.rest) == ([b"x"], ())
    assert stat(shard, "delivered") == 6
    assert await fetch(shard) == []


# Settling part of a batch -----------------------------------------------------------------


async def test_settling_part_of_a_batch_releases_the_remaining_messages(shard: Shard):
    for name, make_settlement, remaining, expected_next, expected_stats in (
        ("ack all", lambda lease: Settlement.ack(lease, 5), 3, (b"5", 1, 0), (5, 0)),
        ("ack some", lambda lease: Settlement.ack(lease, 2), 6, (b"2", 1, 0), (2, 3)),
        ("retry", lambda lease: Settlement.retry(lease, 0, done=2), 6, (b"2", 2, 1), (2, 2)),
        ("release", lambda lease: Settlement.release(lease, done=1), 7, (b"1", 1, 0), (1, 4)),
        ("release all", Settlement.release, 8, (b"0", 1, 0), (0, 5)),
        ("dead", lambda lease: Settlement.dead(lease, "why", done=2), 5, (b"3", 1, 0), (2, 2)),
        ("halt", lambda lease: Settlement.halt(lease, "why", done=2), 6, (b"2", 1, 0), (2, 2)),
    ):
        with shard.row(name):
            await publish_numbers(shard)
            [lease] = await fetch(shard, batch=5)

            assert await settle(shard, make_settlement(lease)) == ("ok", remaining)

            assert get_batch_record(shard) is None
            assert (stat(shard, "acked"), stat(shard, "released")) == expected_stats
            assert stat(shard, "delivered") == 5
            if name == "halt":
                assert await fetch(shard) == []
                assert await shard.perform(calls.operations.resume, "group")
            [next_lease] = await fetch(shard, batch=2)
            assert (next_lease.payload, next_lease.deliveries, next_lease.failures) == expected_next
            assert next_lease.crashes == 0
            # A failed message is retried on its own, in case it caused the batch to fail.
            assert len(payloads(next_lease)) == (1 if name == "retry" else 2)


async def test_only_failed_message_of_batch_is_dead_lettered(shard: Shard):
    ids = await publish_numbers(shard)
    [lease] = await fetch(shard, batch=5)

    await settle(shard, Settlement.dead(lease, "why", "boom", done=2))

    [(_, dead_letter)] = shard.redis.xrange(shard.named("dead"))
    assert dead_letter[b"element"][:32].decode() == ids[2]
    assert (dead_letter[b"deliveries"], dead_letter[b"failures"]) == (b"1", b"1")


async def test_batch_settlement_with_invalid_done_count_is_rejected(shard: Shard):
    await publish_numbers(shard)
    [lease] = await fetch(shard, batch=3)
    before = shard.dump()

    for settlement in (
        Settlement.ack(lease, 0),
        Settlement.ack(lease, 4),
        Settlement.retry(lease, 0, done=3),
        Settlement.release(lease, done=-1),
    ):
        with pytest.raises(InvalidArgument):
            await shard.turn(settlement)
    assert shard.dump() == before


async def test_batch_settlement_with_a_stale_token_is_rejected(shard: Shard):
    await publish_numbers(shard)
    [stale] = await fetch(shard, batch=5)
    shard.expire_lease("group")
    await fetch(shard)
    before = shard.dump()

    assert await settle(shard, Settlement.ack(stale, 5)) == ("stale", 0)
    with pytest.raises(StaleLease):
        await shard.transport.ack(stale)
    assert shard.dump() == before


async def test_ack_and_nack_support_batches(shard: Shard):
    await publish_numbers(shard)
    [lease] = await fetch(shard, batch=3)
    assert await shard.transport.ack(lease) == 5
    [lease] = await fetch(shard, batch=3)

    assert await shard.transport.nack(lease) == 5

    assert get_batch_record(shard) is None
    [redelivered] = await fetch(shard, batch=3)
    assert (payloads(redelivered), redelivered.failures) == ([b"3"], 1)


async def test_released_batch_is_redelivered_as_batch(shard: Shard):
    for name, release in RELEASE_METHODS.items():
        with shard.row(name):
            await publish_numbers(shard)
            await fetch(shard, batch=4)

            assert await release(shard) == 1

            assert stat(shard, "released") == stat(shard, "delivered") == 4
            [redelivered] = await fetch(shard, batch=4)
            assert len(payloads(redelivered)) == 4
            assert redelivered.deliveries == 1


# After a crash ------------------------------------------------------------------------------


async def test_messages_of_a_batch_are_redelivered_one_at_a_time_after_a_crash(shard: Shard):
    await publish_numbers(shard)
    await fetch(shard, batch=3)
    shard.expire_lease("group")

    for number in range(3):
        # Releasing the lease does not end the isolation.
        for release in (*RELEASE_METHODS.values(), None):
            [lease] = await fetch(shard, batch=3)
            assert payloads(lease) == [b"%d" % number]
            assert lease.is_alone
            # The crash only counts against the head.
            assert lease.crashes == (1 if number == 0 else 0)
            if release:
                assert await release(shard) == 1
        await settle(shard, Settlement.ack(lease))

    [lease] = await fetch(shard, batch=3)
    assert payloads(lease) == [b"3", b"4", b"5"]
    assert not lease.is_alone


async def test_only_poison_message_of_batch_exhausts_its_attempts(shard: Shard):
    await publish_numbers(shard, 4)
    crashes: dict[bytes, int] = {}
    done: list[bytes] = []

    for _ in range(40):
        if not (leases := await fetch(shard, batch=4)):
            break
        [lease] = leases
        if lease.crashes >= 3:
            crashes[lease.payload] = lease.crashes
            await settle(shard, Settlement.dead(lease, "poison"))
        elif b"2" in payloads(lease):
            shard.expire_lease("group")  # Simulate a worker crash.
        else:
            done += payloads(lease)
            await settle(shard, Settlement.ack(lease, len(payloads(lease))))

    assert done == [b"0", b"1", b"3"]
    assert crashes == {b"2": 3}
    assert get_batch_record(shard) is None


async def test_redelivering_one_message_of_a_crashed_batch_counts_as_one_delivery(
    shard: Shard,
):
    await publish_numbers(shard, 3)
    await fetch(shard, batch=3)
    shard.expire_lease("group")
    rates = Rates(group=Rate(3_600_000_000, 2))

    [first] = (await shard.turn(batch=3, rates=rates)).leases
    assert first.is_alone
    assert stat(shard, "delivered") == 4
    [second] = (await shard.turn(Settlement.ack(first), batch=3, rates=rates)).leases

    assert payloads(second) == [b"1"]
    assert (await shard.turn(Settlement.ack(second), batch=3, rates=rates)).leases == []


async def test_batching_resumes_after_isolated_message_is_dead_lettered(shard: Shard):
    await publish_numbers(shard)
    await fetch(shard, batch=4)
    shard.expire_lease("group")
    [lease] = await fetch(shard, batch=4)

    await settle(shard, Settlement.dead(lease, "poison"))

    [next_lease] = await fetch(shard, batch=4)
    assert len(payloads(next_lease)) == 4


async def test_renewal_extends_batch_record_ttl(shard: Shard):
    await publish_numbers(shard)
    [lease] = (await shard.turn(batch=4, visibility=60)).leases
    assert 0 < shard.redis.pttl(shard.named("batch:group")) <= HOUR_MS
    shard.redis.pexpire(shard.named("batch:group"), HOUR_MS // 2)

    await shard.transport.renew([lease], 60)

    assert HOUR_MS // 2 < shard.redis.pttl(shard.named("batch:group")) <= HOUR_MS


# Batch limits -----------------------------------------------------------------------------


async def test_batch_contains_only_the_messages_ahead_of_an_expired_message(shard: Shard):
    await shard.publish("group", b"0", b"1")
    [expired] = await send_expired(shard, expiring("group"))
    await shard.publish("group", b"3")

    [lease] = await fetch(shard, batch=10)
    assert payloads(lease) == [b"0", b"1"]
    result = await shard.turn(Settlement.ack(lease, 2), batch=10)

    assert [removed.id for removed in result.expired] == [expired]
    assert [payloads(lease) for lease in result.leases] == [[b"3"]]


async def test_batch_contains_only_the_messages_ahead_of_a_held_message(shard: Shard):
    await shard.publish("group", b"0", b"1")
    await send(shard, held("group"))
    await shard.publish("group", b"3")

    [lease] = await fetch(shard, batch=10)

    assert payloads(lease) == [b"0", b"1"]


async def test_fetch_is_limited_by_payload_size(shard: Shard):
    body = b"x" * MEGABYTE
    await shard.publish_many([(f"group-{number}", body, 0) for number in range(6)])
    result = await shard.turn()
    assert len(result.leases) == 4
    assert result.wait_ms == 0  # The remaining groups are still due.

    shard.redis.flushdb()
    await shard.publish_many([("group", body, 0)] * 20)
    await shard.publish("other", b"small")
    [lease] = await fetch(shard, batch=20)
    assert 4 <= len(payloads(lease)) <= 17


async def test_large_batch_is_read_with_at_most_two_lrange_commands(real_shard: Shard):
    await publish_numbers(real_shard, 1000)
    leases: list[Lease] = []

    async def fetch_all() -> None:
        leases.extend(await fetch(real_shard, batch=1000))

    assert (await real_shard.count(fetch_all()))["cmdstat_lrange"] <= 2
    assert [len(payloads(lease)) for lease in leases] == [1000]


# Redriving during a lease -----------------------------------------------------------------


async def create_dead_letter(shard: Shard) -> None:
    """Publish a message and dead-letter it."""
    await shard.publish("group", b"dead")
    await settle(shard, Settlement.dead(await shard.claim(), "why"))


async def test_redriven_message_is_queued_behind_a_leased_batch(shard: Shard):
    await create_dead_letter(shard)
    await publish_numbers(shard)
    [lease] = await fetch(shard, batch=3)

    assert await shard.redrive() == 1
    assert await settle(shard, Settlement.ack(lease, 3)) == ("ok", 6)

    [next_lease] = await fetch(shard, batch=3)
    assert payloads(next_lease) == [b"dead", b"3", b"4"]


async def test_redriven_message_does_not_overtake_a_message_being_redelivered_after_a_crash(
    shard: Shard,
):
    await create_dead_letter(shard)
    await publish_numbers(shard)
    await fetch(shard, batch=3)
    shard.expire_lease("group")
    [lease] = await fetch(shard, batch=3)

    assert await shard.redrive() == 1
    await settle(shard, Settlement.ack(lease))

    [next_lease] = await fetch(shard, batch=3)
    assert payloads(next_lease) == [b"dead"]


async def test_batch_size_of_an_expired_lease_does_not_affect_the_next_lease(shard: Shard):
    await create_dead_letter(shard)
    await publish_numbers(shard)
    await fetch(shard, batch=3)
    shard.expire_lease("group")
    [lease] = await fetch(shard, batch=1)
    before = stat(shard, "released")

    assert await shard.redrive() == 1
    assert await shard.perform(calls.operations.release, "group")

    assert stat(shard, "released") == before + 1
    assert shard.redis.lindex(shard.keys.fifo("group"), 0).startswith(lease.id.encode())
    assert shard.redis.lindex(shard.keys.fifo("group"), 1).endswith(b"dead")
