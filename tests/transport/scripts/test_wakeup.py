"""Tests for the wake-up signals sent to idle workers."""

from __future__ import annotations

import asyncio

import pytest

from groupqueue.core.calls import Settlement
from groupqueue.core.calls.worker import Preference
from groupqueue.transport.driver import client_cloning
from tests.transport.shards import Shard, until

MAX_WAKEUPS = 16
HIGH = Preference(min_tier=1)


def count_wakeups(shard: Shard) -> int:
    return shard.redis.llen(shard.named("wake"))


def clear_wakeups(shard: Shard) -> None:
    shard.redis.delete(shard.named("wake"))


# Waiting -------------------------------------------------------------------------------------


async def test_all_waiting_workers_are_woken(shard: Shard):
    # Each wait lasts at most two seconds, so repeat it on a slow machine.
    waiting = [until(lambda: shard.transport.wait_for_wakeup(2)) for _ in range(3)]

    async def publish() -> None:
        for number in range(3):
            await shard.publish(f"group-{number}")

    *woken, _ = await asyncio.gather(*waiting, publish())

    assert woken == [True] * 3
    assert count_wakeups(shard) == 0


async def test_wait_consumes_pending_signal_or_times_out(shard: Shard):
    await shard.publish("group")

    assert await shard.transport.wait_for_wakeup(2) is True
    # A zero timeout must not block forever.
    for timeout_seconds in (0.01, 0, -1):
        assert await shard.transport.wait_for_wakeup(timeout_seconds) is False


@pytest.mark.failure_mode(row=17)
async def test_wakeup_wait_is_capped_below_socket_timeout(shard: Shard):
    command, key, seconds = shard.unwrapped._wait_command(10**6)

    assert (command, key) == ("BLPOP", shard.named("wake"))
    assert float(seconds) == client_cloning.MAX_WAIT_SECONDS < client_cloning.SOCKET_TIMEOUT_SECONDS


async def test_stale_wakeup_signal_causes_only_an_empty_fetch(shard: Shard):
    await shard.publish("group")
    [lease] = (await shard.turn()).leases
    await shard.turn(Settlement.ack(lease))

    assert await shard.transport.wait_for_wakeup(2) is True
    result = await shard.turn()

    assert (result.settled, result.leases, result.wait_ms) == ([], [], -1)
    assert count_wakeups(shard) == 0


# Sending signals --------------------------------------------------------------------------


@pytest.mark.failure_mode(row=39)
async def test_signal_list_is_capped(shard: Shard):
    # Publishing to a group that is already due sends no further signal.
    await shard.publish("group", b"1", b"2", b"3")
    assert count_wakeups(shard) == 1

    for number in range(MAX_WAKEUPS * 3):
        await shard.publish(f"group-{number}")

    assert count_wakeups(shard) == MAX_WAKEUPS


async def test_fetch_sends_wakeup_signal_if_due_groups_remain(shard: Shard):
    await shard.publish_many([("high-1", b"1", 3), ("high-2", b"1", 3), ("low", b"1", 0)])
    observed = []
    for _ in range(3):
        clear_wakeups(shard)
        await shard.turn(want=1)
        observed.append(count_wakeups(shard))
    assert observed == [1, 1, 0]

    # Due groups below the worker's minimum tier also trigger a signal.
    await shard.publish_many([("low-2", b"1", 0), ("high-3", b"1", 3)])
    clear_wakeups(shard)
    result = await shard.turn(preference=HIGH)
    assert [lease.group for lease in result.leases] == ["high-3"]
    assert count_wakeups(shard) == 1


async def test_ack_and_nack_send_wakeup_signal_if_messages_remain(shard: Shard):
    for method in ("ack", "nack"):
        with shard.row(method):
            await shard.publish("group", b"1", b"2")
            lease = await shard.claim()
            clear_wakeups(shard)

            await getattr(shard.transport, method)(lease)

            assert count_wakeups(shard) == 1
    # Acknowledging the last message sends no signal.
    shard.redis.flushdb()
    await shard.publish("group")
    lease = await shard.claim()
    clear_wakeups(shard)
    await shard.transport.ack(lease)
    assert count_wakeups(shard) == 0


# Sharing -------------------------------------------------------------------------------------


async def test_prefetch_leaves_half_of_the_due_groups_for_idle_workers(shard: Shard):
    for want, free_threads, claimed in (
        *((10, 0, 3), (10, 2, 3), (10, 5, 5), (10, 6, 6), (10, None, 6)),
        *((6, 1, 3), (5, 0, 5), (0, 0, 0)),
    ):
        with shard.row((want, free_threads)):
            await shard.publish_many([(f"{number}", b"1", number % 3) for number in range(6)])
            shard.redis.delete(shard.named("wake"))

            result = await shard.turn(want=want, free_threads=free_threads)

            # The longest-waiting groups are claimed first.
            assert [lease.group for lease in result.leases] == list("012345"[:claimed])
            observed = (result.wait_ms == 0, count_wakeups(shard))
            assert observed == ((True, 1) if claimed < 6 else (False, 0))


async def test_next_fetch_claims_the_remaining_groups_if_no_other_worker_is_idle(shard: Shard):
    await shard.publish_many([(f"group-{number}", b"1", 0) for number in range(6)])
    shard.redis.delete(shard.named("wake"))

    # A pending signal means that no worker is idle, so the second fetch takes everything.
    assert [len((await shard.turn(free_threads=0)).leases) for _ in range(2)] == [3, 3]


async def test_prefetch_claims_all_groups_if_wakeup_key_has_wrong_type(shard: Shard):
    await shard.publish_many([(f"group-{number}", b"1", 0) for number in range(6)])
    shard.redis.set(shard.named("wake"), "foreign")

    assert len((await shard.turn(free_threads=0)).leases) == 6
