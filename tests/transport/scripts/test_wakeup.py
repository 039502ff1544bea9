"""Are idle workers woken in time, and do hints stay few and carry no work?"""

from __future__ import annotations

import asyncio

from groupqueue.core.calls import Preference, Settlement
from groupqueue.transport.driver import clients
from tests.transport.shards import Shard, until

HINTS_KEPT = 16
HIGH = Preference(min_tier=1)


def hints(shard: Shard) -> int:
    """Return how many hints lie there."""
    return shard.redis.llen(shard.named("wake"))


def take_hints(shard: Shard) -> None:
    shard.redis.delete(shard.named("wake"))


# Waiting -------------------------------------------------------------------------------------


async def test_each_of_several_waiting_workers_is_woken(shard: Shard):
    # A wait lasts two seconds at most; on a slow machine another one follows it.
    waiting = [until(lambda: shard.transport.wait_for_hint(2)) for _ in range(3)]

    async def publish() -> None:
        for number in range(3):
            await shard.publish(f"group-{number}")

    *woken, _ = await asyncio.gather(*waiting, publish())

    assert woken == [True] * 3
    assert hints(shard) == 0


async def test_a_wait_takes_a_hint_that_was_left_before_or_ends_with_its_timeout(shard: Shard):
    await shard.publish("group")

    assert await shard.transport.wait_for_hint(2) is True
    # A timeout of nothing does not wait for ever.
    for timeout_seconds in (0.01, 0, -1):
        assert await shard.transport.wait_for_hint(timeout_seconds) is False


async def test_failure_17_a_wait_is_cut_well_before_the_sockets_timeout(shard: Shard):
    command, key, seconds = shard.unwrapped._wait_command(10**6)

    assert (command, key) == ("BLPOP", shard.named("wake"))
    assert float(seconds) == clients.MAX_WAIT_SECONDS < clients.SOCKET_TIMEOUT_SECONDS


async def test_after_the_work_is_done_a_hint_leads_to_an_empty_turn(shard: Shard):
    await shard.publish("group")
    [lease] = (await shard.turn()).leases
    await shard.turn(Settlement.ack(lease))

    assert await shard.transport.wait_for_hint(2) is True
    turned = await shard.turn()

    assert (turned.settled, turned.leases, turned.wait_ms) == ([], [], -1)
    assert hints(shard) == 0


# Who leaves hints ----------------------------------------------------------------------------


async def test_failure_39_the_list_of_hints_is_capped(shard: Shard):
    # A group that waits already wakes no worker more.
    await shard.publish("group", b"1", b"2", b"3")
    assert hints(shard) == 1

    for number in range(HINTS_KEPT * 3):
        await shard.publish(f"group-{number}")

    assert hints(shard) == HINTS_KEPT


async def test_a_turn_that_leaves_due_groups_passes_the_hint_on(shard: Shard):
    await shard.publish_many([("high-1", b"1", 3), ("high-2", b"1", 3), ("low", b"1", 0)])
    told = []
    for _ in range(3):
        take_hints(shard)
        await shard.turn(want=1)
        told.append(hints(shard))
    assert told == [1, 1, 0]

    # It also tells of the low tiers that it leaves alone.
    await shard.publish_many([("low-2", b"1", 0), ("high-3", b"1", 3)])
    take_hints(shard)
    turned = await shard.turn(preference=HIGH)
    assert [lease.group for lease in turned.leases] == ["high-3"]
    assert hints(shard) == 1


async def test_an_ack_or_nack_that_leaves_messages_leaves_a_hint(shard: Shard):
    for end in ("ack", "nack"):
        with shard.row(end):
            await shard.publish("group", b"1", b"2")
            lease = await shard.claim()
            take_hints(shard)

            await getattr(shard.transport, end)(lease)

            assert hints(shard) == 1
    # The last message gone, there is nothing to tell.
    shard.redis.flushdb()
    await shard.publish("group")
    lease = await shard.claim()
    take_hints(shard)
    await shard.transport.ack(lease)
    assert hints(shard) == 0


# Sharing -------------------------------------------------------------------------------------


async def test_beyond_its_free_threads_a_turn_leaves_half_for_a_worker_that_may_be_waiting(
    shard: Shard,
):
    for want, free_threads, claimed in (
        *((10, 0, 3), (10, 2, 3), (10, 5, 5), (10, 6, 6), (10, None, 6)),
        *((6, 1, 3), (5, 0, 5), (0, 0, 0)),
    ):
        with shard.row((want, free_threads)):
            await shard.publish_many([(f"{number}", b"1", number % 3) for number in range(6)])
            shard.redis.delete(shard.named("wake"))

            turned = await shard.turn(want=want, free_threads=free_threads)

            # It takes those that have waited longest.
            assert [lease.group for lease in turned.leases] == list("012345"[:claimed])
            told = (turned.wait_ms == 0, hints(shard))
            assert told == ((True, 1) if claimed < 6 else (False, 0))


async def test_a_worker_alone_has_what_it_left_with_its_next_turn(shard: Shard):
    await shard.publish_many([(f"group-{number}", b"1", 0) for number in range(6)])
    shard.redis.delete(shard.named("wake"))

    # While a hint lies there no worker waits, and nothing is left.
    assert [len((await shard.turn(free_threads=0)).leases) for _ in range(2)] == [3, 3]


async def test_where_hints_cannot_be_left_nothing_is_left_either(shard: Shard):
    await shard.publish_many([(f"group-{number}", b"1", 0) for number in range(6)])
    shard.redis.set(shard.named("wake"), "foreign")

    assert len((await shard.turn(free_threads=0)).leases) == 6
