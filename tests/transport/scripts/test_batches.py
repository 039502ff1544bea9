"""Does a lease of several messages keep their order and their counters, and hold up no other?"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import pytest

from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.messages import Lease
from groupqueue.core.rates import Rate, Rates
from groupqueue.exceptions import InvalidArgument, StaleLease
from tests.transport.envelopes import audit, expiring, held, send, send_expired, stat
from tests.transport.shards import Shard

MEGABYTE = 1024 * 1024
HOUR_MS = 3_600_000

# Ways in which a lease is handed back unhandled.
HANDED_BACK: dict[str, Callable[[Shard], Awaitable[object]]] = {
    "recover": lambda shard: shard.transport.recover("worker", 0),
    "release": lambda shard: shard.perform(calls.release, "group"),
}


async def take(shard: Shard, batch: int = 5) -> list[Lease]:
    return (await shard.turn(batch=batch)).leases


async def settle(shard: Shard, settlement: Settlement) -> tuple[str, int]:
    [settled] = (await shard.turn(settlement, want=0)).settled
    audit(shard)
    return tuple(settled)


def payloads(lease: Lease) -> list[bytes]:
    return [lease.payload, *(leased.payload for leased in lease.rest)]


def note(shard: Shard) -> bytes | None:
    return shard.redis.get(shard.named("batch:group"))


async def numbers(shard: Shard, count: int = 8) -> list[str]:
    """Publish messages 0, 1, … to `group`; return their ids."""
    return await shard.publish_many([("group", b"%d" % number, 0) for number in range(count)])


async def test_a_lease_takes_up_to_batch_messages_in_order(shard: Shard):
    ids = await numbers(shard)
    await shard.publish("other", b"x")

    first, other = await take(shard, batch=5)

    assert payloads(first) == [b"0", b"1", b"2", b"3", b"4"]
    assert [first.id, *(leased.id for leased in first.rest)] == ids[:5]
    assert not first.is_alone
    # A group with fewer messages gives what it has; of the first, no worker gets more.
    assert (payloads(other), other.rest) == ([b"x"], ())
    assert stat(shard, "delivered") == 6
    assert await take(shard) == []


# Ending a lease, with so many messages done before the one that the outcome is about ------------


async def test_what_is_done_of_a_batch_is_gone_and_the_rest_handed_back_uncounted(shard: Shard):
    for name, end, left, next_one, counted in (
        ("ack all", lambda lease: Settlement.ack(lease, 5), 3, (b"5", 1, 0), (5, 0)),
        ("ack some", lambda lease: Settlement.ack(lease, 2), 6, (b"2", 1, 0), (2, 3)),
        ("retry", lambda lease: Settlement.retry(lease, 0, done=2), 6, (b"2", 2, 1), (2, 2)),
        ("release", lambda lease: Settlement.release(lease, done=1), 7, (b"1", 1, 0), (1, 4)),
        ("release all", Settlement.release, 8, (b"0", 1, 0), (0, 5)),
        ("dead", lambda lease: Settlement.dead(lease, "why", done=2), 5, (b"3", 1, 0), (2, 2)),
        ("halt", lambda lease: Settlement.halt(lease, "why", done=2), 6, (b"2", 1, 0), (2, 2)),
    ):
        with shard.row(name):
            await numbers(shard)
            [lease] = await take(shard, batch=5)

            assert await settle(shard, end(lease)) == ("ok", left)

            assert note(shard) is None
            assert (stat(shard, "acked"), stat(shard, "released")) == counted
            assert stat(shard, "delivered") == 5
            if name == "halt":
                assert await take(shard) == []
                assert await shard.perform(calls.resume, "group")
            [following] = await take(shard, batch=2)
            assert (following.payload, following.deliveries, following.failures) == next_one
            assert following.crashes == 0
            # What failed goes alone: should it be at fault for others' failing, it is found.
            assert len(payloads(following)) == (1 if name == "retry" else 2)


async def test_a_dead_letter_behind_finished_messages_is_that_message(shard: Shard):
    ids = await numbers(shard)
    [lease] = await take(shard, batch=5)

    await settle(shard, Settlement.dead(lease, "why", "boom", done=2))

    [(_, letter)] = shard.redis.xrange(shard.named("dead"))
    assert letter[b"element"][:32].decode() == ids[2]
    assert (letter[b"deliveries"], letter[b"failures"]) == (b"1", b"1")


async def test_more_than_a_lease_holds_cannot_be_done(shard: Shard):
    await numbers(shard)
    [lease] = await take(shard, batch=3)
    before = shard.dump()

    for end in (
        Settlement.ack(lease, 0),
        Settlement.ack(lease, 4),
        Settlement.retry(lease, 0, done=3),
        Settlement.release(lease, done=-1),
    ):
        with pytest.raises(InvalidArgument):
            await shard.turn(end)
    assert shard.dump() == before


async def test_a_stale_token_takes_nothing_of_the_batch(shard: Shard):
    await numbers(shard)
    [stale] = await take(shard, batch=5)
    shard.expire_lease("group")
    await take(shard)
    before = shard.dump()

    assert await settle(shard, Settlement.ack(stale, 5)) == ("stale", 0)
    with pytest.raises(StaleLease):
        await shard.transport.ack(stale)
    assert shard.dump() == before


async def test_acking_and_nacking_by_themselves_know_leases_of_several(shard: Shard):
    await numbers(shard)
    [lease] = await take(shard, batch=3)
    assert await shard.transport.ack(lease) == 5
    [lease] = await take(shard, batch=3)

    assert await shard.transport.nack(lease) == 5

    assert note(shard) is None
    [again] = await take(shard, batch=3)
    assert (payloads(again), again.failures) == ([b"3"], 1)


async def test_a_batch_handed_back_as_a_whole_is_uncounted_and_goes_together_again(shard: Shard):
    for name, hand_back in HANDED_BACK.items():
        with shard.row(name):
            await numbers(shard)
            await take(shard, batch=4)

            assert await hand_back(shard) == 1

            assert stat(shard, "released") == stat(shard, "delivered") == 4
            [again] = await take(shard, batch=4)
            assert len(payloads(again)) == 4
            assert again.deliveries == 1


# After a crash ------------------------------------------------------------------------------


async def test_after_a_crash_each_of_those_in_flight_goes_alone_until_all_have_ended(shard: Shard):
    await numbers(shard)
    await take(shard, batch=3)
    shard.expire_lease("group")

    for number in range(3):
        # That is not over when a lease is handed back.
        for hand_back in (*HANDED_BACK.values(), None):
            [lease] = await take(shard, batch=3)
            assert payloads(lease) == [b"%d" % number]
            assert lease.is_alone
            # Only the head can be blamed at first; it is not for those that follow it.
            assert lease.crashes == (1 if number == 0 else 0)
            if hand_back:
                assert await hand_back(shard) == 1
        await settle(shard, Settlement.ack(lease))

    [lease] = await take(shard, batch=3)
    assert payloads(lease) == [b"3", b"4", b"5"]
    assert not lease.is_alone


async def test_the_guilty_one_of_a_batch_is_exhausted_and_the_others_are_not(shard: Shard):
    await numbers(shard, 4)
    crashes: dict[bytes, int] = {}
    done: list[bytes] = []

    for _ in range(40):
        if not (leases := await take(shard, batch=4)):
            break
        [lease] = leases
        if lease.crashes >= 3:
            crashes[lease.payload] = lease.crashes
            await settle(shard, Settlement.dead(lease, "poison"))
        elif b"2" in payloads(lease):
            shard.expire_lease("group")  # it takes its worker down
        else:
            done += payloads(lease)
            await settle(shard, Settlement.ack(lease, len(payloads(lease))))

    assert done == [b"0", b"1", b"3"]
    assert crashes == {b"2": 3}
    assert note(shard) is None


async def test_what_goes_alone_counts_as_one_delivery_and_once_for_a_rate(shard: Shard):
    await numbers(shard, 3)
    await take(shard, batch=3)
    shard.expire_lease("group")
    rates = Rates(group=Rate(3_600_000_000, 2))

    [first] = (await shard.turn(batch=3, rates=rates)).leases
    assert first.is_alone
    assert stat(shard, "delivered") == 4
    [second] = (await shard.turn(Settlement.ack(first), batch=3, rates=rates)).leases

    assert payloads(second) == [b"1"]
    assert (await shard.turn(Settlement.ack(second), batch=3, rates=rates)).leases == []


async def test_a_dead_letter_ends_going_alone(shard: Shard):
    await numbers(shard)
    await take(shard, batch=4)
    shard.expire_lease("group")
    [lease] = await take(shard, batch=4)

    await settle(shard, Settlement.dead(lease, "poison"))

    [following] = await take(shard, batch=4)
    assert len(payloads(following)) == 4


async def test_what_is_noted_of_a_batch_ends_by_itself_and_lasts_with_its_lease(shard: Shard):
    await numbers(shard)
    [lease] = (await shard.turn(batch=4, visibility=60)).leases
    assert 0 < shard.redis.pttl(shard.named("batch:group")) <= HOUR_MS
    shard.redis.pexpire(shard.named("batch:group"), HOUR_MS // 2)

    await shard.transport.renew([lease], 60)

    assert HOUR_MS // 2 < shard.redis.pttl(shard.named("batch:group")) <= HOUR_MS


# What ends a batch ----------------------------------------------------------------------------


async def test_an_expired_message_ends_a_batch_and_is_dropped_once_it_is_the_head(shard: Shard):
    await shard.publish("group", b"0", b"1")
    [expired] = await send_expired(shard, expiring("group"))
    await shard.publish("group", b"3")

    [lease] = await take(shard, batch=10)
    assert payloads(lease) == [b"0", b"1"]
    turned = await shard.turn(Settlement.ack(lease, 2), batch=10)

    assert [gone.id for gone in turned.expired] == [expired]
    assert [payloads(lease) for lease in turned.leases] == [[b"3"]]


async def test_a_held_message_ends_a_batch(shard: Shard):
    await shard.publish("group", b"0", b"1")
    await send(shard, held("group"))
    await shard.publish("group", b"3")

    [lease] = await take(shard, batch=10)

    assert payloads(lease) == [b"0", b"1"]


async def test_a_turn_leases_no_more_than_some_megabytes(shard: Shard):
    body = b"x" * MEGABYTE
    await shard.publish_many([(f"group-{number}", body, 0) for number in range(6)])
    turned = await shard.turn()
    assert len(turned.leases) == 4
    assert turned.wait_ms == 0  # another worker takes the others at once

    shard.redis.flushdb()
    await shard.publish_many([("group", body, 0)] * 20)
    await shard.publish("other", b"small")
    [lease] = await take(shard, batch=20)
    assert 4 <= len(payloads(lease)) <= 17


async def test_a_batch_of_a_thousand_is_taken_in_few_commands(real_shard: Shard):
    await numbers(real_shard, 1000)
    found: list[Lease] = []

    async def take_all() -> None:
        found.extend(await take(real_shard, batch=1000))

    assert (await real_shard.count(take_all()))["cmdstat_lrange"] <= 2
    assert [len(payloads(lease)) for lease in found] == [1000]


# Dead letters that come back meanwhile ----------------------------------------------------------


async def dead_letter(shard: Shard) -> None:
    """Set the first of a group's messages aside."""
    await shard.publish("group", b"dead")
    await settle(shard, Settlement.dead(await shard.claim(), "why"))


async def test_a_redriven_message_goes_behind_all_that_a_lease_holds(shard: Shard):
    await dead_letter(shard)
    await numbers(shard)
    [lease] = await take(shard, batch=3)

    assert await shard.redrive() == 1
    assert await settle(shard, Settlement.ack(lease, 3)) == ("ok", 6)

    [following] = await take(shard, batch=3)
    assert payloads(following) == [b"dead", b"3", b"4"]


async def test_a_redriven_message_goes_right_behind_one_that_goes_alone(shard: Shard):
    await dead_letter(shard)
    await numbers(shard)
    await take(shard, batch=3)
    shard.expire_lease("group")
    [lease] = await take(shard, batch=3)

    assert await shard.redrive() == 1
    await settle(shard, Settlement.ack(lease))

    [following] = await take(shard, batch=3)
    assert payloads(following) == [b"dead"]


async def test_a_worker_without_batches_is_not_taken_for_the_one_that_fell_silent(shard: Shard):
    await dead_letter(shard)
    await numbers(shard)
    await take(shard, batch=3)
    shard.expire_lease("group")
    [lease] = await take(shard, batch=1)
    before = stat(shard, "released")

    assert await shard.redrive() == 1
    assert await shard.perform(calls.release, "group")

    assert stat(shard, "released") == before + 1
    assert shard.redis.lindex(shard.keys.fifo("group"), 0).startswith(lease.id.encode())
    assert shard.redis.lindex(shard.keys.fifo("group"), 1).endswith(b"dead")
