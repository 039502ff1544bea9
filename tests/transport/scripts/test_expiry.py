"""Tests for dropping and reporting expired messages."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.calls.worker import RemovedMessage
from groupqueue.core.messages import Envelope, Lease
from tests.transport.envelopes import (
    audit,
    bodies,
    expire_head,
    expiring,
    handle_all,
    held,
    leftover_keys,
    promote,
    scheduled,
    send,
    send_expired,
    set_due,
    stat,
)
from tests.transport.shards import Shard, envelope

HOUR_MS = 3_600_000
# A call drops this many messages, plus one per group examined.
DROPPED_PER_CALL = 1000


def with_short_expiry(sent: Envelope) -> Envelope:
    """Return a copy of the message that expires after 1 ms."""
    return sent._replace(options=sent.options._replace(expires_ms=1))


async def test_unexpired_message_is_delivered_with_expiry_time(shard: Shard):
    before = int(shard.now_ms())
    await send(shard, expiring("group", expires_ms=HOUR_MS))

    result = await shard.turn()

    [lease] = result.leases
    assert before + HOUR_MS <= lease.expires_ms <= shard.now_ms() + HOUR_MS
    assert result.expired == []
    # Redriving preserves the expiry time.
    await shard.transport.settle(Settlement.dead(lease, "why"))
    await shard.redrive()
    assert (await shard.claim()).expires_ms == lease.expires_ms


async def test_expired_first_message_is_dropped_when_its_group_is_claimed(shard: Shard):
    for method in ("claim", "turn"):
        with shard.row(method):
            [old] = await send_expired(shard, expiring("group", b"old"))
            await shard.publish("group", b"fresh")
            if method == "claim":
                lease = await shard.claim()
            else:
                result = await shard.turn(want=1)
                [lease] = result.leases
                assert result.expired == [RemovedMessage("group", old)]

            assert (lease.payload, lease.deliveries) == (b"fresh", 1)
            assert stat(shard, "expired") == 1
            assert shard.redis.hget(shard.named("backlog"), "0") == b"1"
            audit(shard)


async def test_expired_messages_in_the_middle_of_a_group_are_dropped(shard: Shard):
    live = [envelope("group", b"%d" % number) for number in range(3)]
    old = [expiring("group", b"old") for _ in range(3)]
    await send_expired(shard, live[0], old[0], live[1], old[1], old[2], live[2])

    assert bodies(await handle_all(shard)) == [b"0", b"1", b"2"]

    assert stat(shard, "expired") == 3
    assert leftover_keys(shard) == set()


async def test_dropped_messages_do_not_count_towards_fetch_limit(shard: Shard):
    await send_expired(shard, *(expiring(f"old-{n % 5}", tier=n % 5) for n in range(20)))
    await shard.publish_many([(f"live-{n}", b"1", 0) for n in range(3)])

    result = await shard.turn(want=3)

    assert {lease.group for lease in result.leases} == {"live-0", "live-1", "live-2"}
    assert len(result.expired) == 20
    # No keys remain for groups whose messages have all expired.
    await shard.turn(*map(Settlement.ack, result.leases))
    assert leftover_keys(shard) == set()
    assert {int(remaining) for remaining in shard.redis.hvals(shard.named("backlog"))} == {0}


async def test_number_of_dropped_messages_is_limited_per_call(shard: Shard):
    # One large group, then many small ones.
    for count, groups in ((2010, 1), (8, 150)):
        with shard.row((count, groups)):
            names = [f"g{number}" for number in range(groups)]
            old = (expiring(group, b"old") for _ in range(count) for group in names)
            await send_expired(shard, *old)
            await shard.publish_many([(group, b"fresh", 0) for group in names])
            dropped, claimed = [], []

            while len(claimed) < groups:
                shard.redis.delete(shard.named("wake"))
                result = await shard.turn(want=groups)
                claimed += result.leases
                dropped.append(len(result.expired))
                if len(claimed) < groups:
                    # The worker should fetch again immediately, and a second worker is woken.
                    assert (result.wait_ms, shard.redis.llen(shard.named("wake"))) == (0, 1)
                audit(shard)

            assert set(bodies(claimed)) == {b"fresh"}
            assert sum(dropped) == count * groups == stat(shard, "expired")
            assert DROPPED_PER_CALL <= max(dropped) < DROPPED_PER_CALL + groups


# Leases ----------------------------------------------------------------------------------------


async def test_messages_of_leased_group_are_not_dropped(shard: Shard):
    await send_expired(shard, envelope("group"), expiring("group"), expiring("group"))
    lease = await shard.claim()
    expire_head(shard)

    assert await shard.transport.renew([lease], 60) == []
    assert (await shard.turn()).expired == []

    assert shard.depth("group") == 3
    assert shard.redis.get(shard.keys.lock("group")) == str(lease.token).encode()
    result = await shard.turn(Settlement.ack(lease))
    assert (result.settled, len(result.expired)) == ([("ok", 2)], 2)


async def _expire_lease(shard: Shard, _: Lease) -> None:
    shard.expire_lease("group")


REQUEUE_METHODS: dict[str, Callable[[Shard, Lease], Awaitable[object]]] = {
    "retried": lambda shard, lease: shard.transport.nack(lease, error="boom"),
    "released": lambda shard, lease: shard.transport.settle(Settlement.release(lease)),
    "recovered": lambda shard, _: shard.transport.recover("worker", 0),
    "lease expired": _expire_lease,
}


async def test_expired_message_is_not_redelivered(shard: Shard):
    for name, requeue in REQUEUE_METHODS.items():
        with shard.row(name):
            [old] = await send(shard, expiring("group", expires_ms=HOUR_MS))
            await requeue(shard, await shard.claim())
            expire_head(shard)

            result = await shard.turn()

            assert (result.leases, result.expired) == ([], [RemovedMessage("group", old)])
            assert leftover_keys(shard) == set()
    with shard.row("retried in the same fetch"):
        await send(shard, expiring("group", expires_ms=HOUR_MS), envelope("group", b"next"))
        lease = await shard.claim()
        expire_head(shard)

        result = await shard.turn(Settlement.retry(lease, 0, "boom"))

        assert result.expired == [RemovedMessage("group", lease.id)]
        [next_lease] = result.leases
        assert (next_lease.payload, next_lease.deliveries, next_lease.failures) == (b"next", 1, 0)
        await shard.transport.ack(next_lease)
        assert leftover_keys(shard) == set()


# Other states ----------------------------------------------------------------------------------


async def test_expired_message_is_kept_until_group_is_claimed(shard: Shard):
    await send_expired(shard, expiring("group"))
    result = await promote(shard)
    assert (result.expired, result.wait_ms) == ([], 0)
    await shard.perform(calls.operations.pause, "group", "why")
    assert (await shard.turn()).expired == []
    assert shard.depth("group") == 1

    await shard.perform(calls.operations.resume, "group")

    assert len((await shard.turn()).expired) == 1


async def test_expired_scheduled_message_is_dropped_when_due(shard: Shard):
    [identifier] = await send_expired(shard, with_short_expiry(scheduled("group")))
    set_due(shard, identifier)

    result = await shard.turn()

    assert (result.leases, result.expired) == ([], [RemovedMessage("group", identifier)])
    assert leftover_keys(shard) == set()


async def test_expired_held_message_blocks_group_until_due(shard: Shard):
    first, identifier = await send_expired(
        shard, expiring("group"), with_short_expiry(held("group"))
    )
    await shard.publish("group", b"behind")

    result = await shard.turn()

    assert (result.leases, result.expired) == ([], [RemovedMessage("group", first)])
    assert (await shard.turn()).expired == []
    audit(shard)
    set_due(shard, identifier)
    assert bodies(await handle_all(shard)) == [b"behind"]
    assert leftover_keys(shard) == set()


async def test_corrupt_message_never_expires(shard: Shard):
    start = b"a" * 45
    for head in (b"f" * 58, start + b"0000000000e00", start + b"0x00000000001", b"short"):
        with shard.row(head):
            await shard.publish("group")
            shard.redis.lset(shard.keys.fifo("group"), 0, head)

            assert (await shard.claim()).payload == head
