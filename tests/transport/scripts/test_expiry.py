"""Is a message that is too old dropped before any worker gets it, counted, and told of?"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from groupqueue.core import calls
from groupqueue.core.calls import RemovedMessage, Settlement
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
# A call drops this many, and one more per group that it looks at.
DROPPED_PER_CALL = 1000


def briefly(sent: Envelope) -> Envelope:
    """Return the same message, to expire in a moment."""
    return sent._replace(options=sent.options._replace(expires_ms=1))


async def test_a_message_is_delivered_until_it_expires_and_says_when(shard: Shard):
    before = int(shard.now_ms())
    await send(shard, expiring("group", expires_ms=HOUR_MS))

    turned = await shard.turn()

    [lease] = turned.leases
    assert before + HOUR_MS <= lease.expires_ms <= shard.now_ms() + HOUR_MS
    assert turned.expired == []
    # Set aside and put back, it still expires at that moment.
    await shard.transport.settle(Settlement.dead(lease, "why"))
    await shard.redrive()
    assert (await shard.claim()).expires_ms == lease.expires_ms


async def test_an_expired_head_is_dropped_and_the_next_message_is_claimed(shard: Shard):
    for way in ("claim", "turn"):
        with shard.row(way):
            [old] = await send_expired(shard, expiring("group", b"old"))
            await shard.publish("group", b"fresh")
            if way == "claim":
                lease = await shard.claim()
            else:
                turned = await shard.turn(want=1)
                [lease] = turned.leases
                assert turned.expired == [RemovedMessage("group", old)]

            assert (lease.payload, lease.deliveries) == (b"fresh", 1)
            assert stat(shard, "expired") == 1
            assert shard.redis.hget(shard.named("backlog"), "0") == b"1"
            audit(shard)


async def test_expired_messages_between_live_ones_are_dropped_when_they_come_first(shard: Shard):
    live = [envelope("group", b"%d" % number) for number in range(3)]
    old = [expiring("group", b"old") for _ in range(3)]
    await send_expired(shard, live[0], old[0], live[1], old[1], old[2], live[2])

    assert bodies(await handle_all(shard)) == [b"0", b"1", b"2"]

    assert stat(shard, "expired") == 3
    assert leftover_keys(shard) == set()


async def test_dropping_takes_nothing_from_what_a_turn_may_claim(shard: Shard):
    await send_expired(shard, *(expiring(f"old-{n % 5}", tier=n % 5) for n in range(20)))
    await shard.publish_many([(f"live-{n}", b"1", 0) for n in range(3)])

    turned = await shard.turn(want=3)

    assert {lease.group for lease in turned.leases} == {"live-0", "live-1", "live-2"}
    assert len(turned.expired) == 20
    # Groups whose messages have all expired leave nothing behind.
    await shard.turn(*map(Settlement.ack, turned.leases))
    assert leftover_keys(shard) == set()
    assert {int(left) for left in shard.redis.hvals(shard.named("backlog"))} == {0}


async def test_any_number_of_expired_heads_goes_in_bounded_steps(shard: Shard):
    # All of one group, or some of each of many.
    for count, groups in ((2010, 1), (8, 150)):
        with shard.row((count, groups)):
            names = [f"g{number}" for number in range(groups)]
            old = (expiring(group, b"old") for _ in range(count) for group in names)
            await send_expired(shard, *old)
            await shard.publish_many([(group, b"fresh", 0) for group in names])
            dropped, claimed = [], []

            while len(claimed) < groups:
                shard.redis.delete(shard.named("wake"))
                turned = await shard.turn(want=groups)
                claimed += turned.leases
                dropped.append(len(turned.expired))
                if len(claimed) < groups:
                    # The worker is told to come again at once, and wakes another.
                    assert (turned.wait_ms, shard.redis.llen(shard.named("wake"))) == (0, 1)
                audit(shard)

            assert set(bodies(claimed)) == {b"fresh"}
            assert sum(dropped) == count * groups == stat(shard, "expired")
            assert DROPPED_PER_CALL <= max(dropped) < DROPPED_PER_CALL + groups


# Leases ----------------------------------------------------------------------------------------


async def test_what_expires_under_or_behind_a_lease_is_left_alone(shard: Shard):
    await send_expired(shard, envelope("group"), expiring("group"), expiring("group"))
    lease = await shard.claim()
    expire_head(shard)

    assert await shard.transport.renew([lease], 60) == []
    assert (await shard.turn()).expired == []

    assert shard.depth("group") == 3
    assert shard.redis.get(shard.keys.lock("group")) == str(lease.token).encode()
    turned = await shard.turn(Settlement.ack(lease))
    assert (turned.settled, len(turned.expired)) == ([("ok", 2)], 2)


async def _fall_silent(shard: Shard, _: Lease) -> None:
    shard.expire_lease("group")


GIVEN_BACK: dict[str, Callable[[Shard, Lease], Awaitable[object]]] = {
    "retried": lambda shard, lease: shard.transport.nack(lease, error="boom"),
    "released": lambda shard, lease: shard.transport.settle(Settlement.release(lease)),
    "recovered": lambda shard, _: shard.transport.recover("worker", 0),
    "its worker died": _fall_silent,
}


async def test_a_message_that_comes_back_too_late_is_dropped_with_all_that_is_known_of_it(
    shard: Shard,
):
    for name, give_back in GIVEN_BACK.items():
        with shard.row(name):
            [old] = await send(shard, expiring("group", expires_ms=HOUR_MS))
            await give_back(shard, await shard.claim())
            expire_head(shard)

            turned = await shard.turn()

            assert (turned.leases, turned.expired) == ([], [RemovedMessage("group", old)])
            assert leftover_keys(shard) == set()
    with shard.row("retried in the same turn"):
        await send(shard, expiring("group", expires_ms=HOUR_MS), envelope("group", b"next"))
        lease = await shard.claim()
        expire_head(shard)

        turned = await shard.turn(Settlement.retry(lease, 0, "boom"))

        assert turned.expired == [RemovedMessage("group", lease.id)]
        [following] = turned.leases
        assert (following.payload, following.deliveries, following.failures) == (b"next", 1, 0)
        await shard.transport.ack(following)
        assert leftover_keys(shard) == set()


# Other states ----------------------------------------------------------------------------------


async def test_a_paused_group_and_a_turn_that_claims_nothing_keep_what_has_expired(shard: Shard):
    await send_expired(shard, expiring("group"))
    turned = await promote(shard)
    assert (turned.expired, turned.wait_ms) == ([], 0)
    await shard.perform(calls.pause, "group", "why")
    assert (await shard.turn()).expired == []
    assert shard.depth("group") == 1

    await shard.perform(calls.resume, "group")

    assert len((await shard.turn()).expired) == 1


async def test_a_scheduled_message_that_has_expired_is_dropped_once_it_is_due(shard: Shard):
    [identifier] = await send_expired(shard, briefly(scheduled("group")))
    set_due(shard, identifier)

    turned = await shard.turn()

    assert (turned.leases, turned.expired) == ([], [RemovedMessage("group", identifier)])
    assert leftover_keys(shard) == set()


async def test_a_held_message_that_has_expired_holds_until_it_is_due_and_is_dropped(shard: Shard):
    first, identifier = await send_expired(shard, expiring("group"), briefly(held("group")))
    await shard.publish("group", b"behind")

    turned = await shard.turn()

    assert (turned.leases, turned.expired) == ([], [RemovedMessage("group", first)])
    assert (await shard.turn()).expired == []
    audit(shard)
    set_due(shard, identifier)
    assert bodies(await handle_all(shard)) == [b"behind"]
    assert leftover_keys(shard) == set()


async def test_bytes_that_are_no_message_never_expire(shard: Shard):
    start = b"a" * 45
    for head in (b"f" * 58, start + b"0000000000e00", start + b"0x00000000001", b"short"):
        with shard.row(head):
            await shard.publish("group")
            shard.redis.lset(shard.keys.fifo("group"), 0, head)

            assert (await shard.claim()).payload == head
