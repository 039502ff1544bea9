"""Tests that a lease that is given back unstarted costs no attempt, rate allowance or place."""

from __future__ import annotations

import math

import pytest

from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.calls.worker import Survivor
from groupqueue.core.operations.integrity import audit_queue
from groupqueue.core.rate_limits import Rate, Rates
from groupqueue.exceptions import InvalidArgument
from tests.transport.envelopes import audit, bodies, concurrent, held, send, stat
from tests.transport.shards import Shard

DAY_US = 86_400_000_000
RATES = Rates(queue=Rate(DAY_US, 20), group=Rate(DAY_US, 10))


def get_rate_usage(shard: Shard, group: str) -> tuple[int, int]:
    """Return how many messages are charged to the queue and to a group."""
    records = [shard.redis.get(shard.named(f"tat:{name}")) or b"0" for name in ("", group)]
    remaining_us = [int(record.split()[0]) - shard.now_ms() * 1000 for record in records]
    queue_usage, group_usage = (max(0, math.ceil(us / DAY_US)) for us in remaining_us)
    return queue_usage, group_usage


async def publish_groups(shard: Shard, names: str, depth: int = 1) -> None:
    for name in names:
        await shard.publish(name, *(b"%d" % number for number in range(depth)))


# Place in line


async def test_unclaimed_groups_get_their_exact_scores_back(shard: Shard):
    await publish_groups(shard, "abcd", depth=2)
    shard.redis.zadd(shard.keys.ready(0), {"a": -0.999, "b": 1_700_000_000_000})
    before = shard.redis.zrange(shard.keys.ready(0), 0, -1, withscores=True)

    fetched = await shard.turn(want=3, batch=2, with_places=True)
    settlements = list(map(Settlement.unclaim, fetched.leases, fetched.places))
    await shard.turn(*reversed(settlements), want=0)

    assert shard.redis.zrange(shard.keys.ready(0), 0, -1, withscores=True) == before
    leases = (await shard.turn(batch=2)).leases
    assert [(lease.deliveries, len(lease.rest)) for lease in leases] == [(1, 1)] * 4
    assert stat(shard, "released") == 6


async def test_group_released_to_the_front_stays_ahead_of_later_groups(shard: Shard):
    await publish_groups(shard, "ab")
    first, second = (await shard.turn(want=2)).leases
    await publish_groups(shard, "c")

    await shard.turn(Settlement.release(first), Settlement.release_to_front(second), want=0)

    leases = (await shard.turn(want=3)).leases
    assert [lease.deliveries for lease in leases] == [1, 1, 1]
    assert leases[0].group == second.group
    audit(shard)


async def test_places_are_only_returned_on_request(shard: Shard):
    await publish_groups(shard, "ab")

    assert not (await shard.turn(want=1)).places
    fetched = await shard.turn(with_places=True, decode_leases=False)
    assert len(fetched.places) == len(fetched.rows) == 1
    assert not (await shard.turn(with_places=True)).places


@pytest.mark.parametrize("place", [b"inf", b"9000000000000", b"1e999"])
async def test_place_is_never_later_than_now(shard: Shard, place: bytes):
    await shard.publish("group")

    fetched = await shard.turn(Settlement.unclaim(await shard.claim(), place))

    assert len(fetched.leases) == 1


@pytest.mark.parametrize("place", [b"", b"nan", b"1 2", "17"])
async def test_invalid_place_is_rejected(shard: Shard, place: bytes):
    await shard.publish("group")

    with pytest.raises(InvalidArgument, match="place"):
        Settlement.unclaim(await shard.claim(), place)


async def test_unclaimed_group_stays_paused(shard: Shard):
    await shard.publish("group")
    fetched = await shard.turn(with_places=True)
    await shard.perform(calls.operations.pause, "group", "why")

    await shard.turn(Settlement.unclaim(fetched.leases[0], fetched.places[0]))

    assert shard.place("group") == (0, math.inf)


async def test_unclaimed_group_waits_for_its_held_head(shard: Shard):
    await send(shard, held("other"))
    [message_id] = await shard.publish("group")
    fetched = await shard.turn(with_places=True)
    due_ms = int(shard.now_ms()) + 3_600_000
    shard.redis.zadd(shard.named("scheduled"), {message_id: due_ms})
    shard.redis.hset(shard.named("scheduled:held"), message_id, "group")

    await shard.turn(Settlement.unclaim(fetched.leases[0], fetched.places[0]))

    assert shard.place("group") == (0, due_ms)


async def test_unclaimed_messages_of_a_concurrent_group_start_again_in_order(shard: Shard):
    await send(shard, *(concurrent("group", b"%d" % number, width=5) for number in range(6)))
    fetched = await shard.turn(want=3, with_places=True)

    await shard.turn(*map(Settlement.unclaim, fetched.leases, fetched.places), want=0)

    audit(shard)
    assert bodies((await shard.turn(want=4)).leases) == [b"0", b"1", b"2", b"3"]


# Rate refunds


async def test_unused_messages_are_refunded_with_any_outcome(shard: Shard):
    for settle in (
        Settlement.ack,
        Settlement.release,
        Settlement.split,
        lambda lease: Settlement.retry(lease, 5),
        lambda lease: Settlement.crash(lease, 5, "boom"),
        lambda lease: Settlement.dead(lease, "why"),
        lambda lease: Settlement.dead_group(lease, "why"),
        lambda lease: Settlement.halt(lease, "why"),
    ):
        for batch, unused in ((1, 1), (4, 3)):
            with shard.row((settle, batch)):
                await publish_groups(shard, "ab", depth=4)
                lease, _ = (await shard.turn(batch=batch, rates=RATES)).leases
                settlement = settle(lease)._replace(unused=unused)

                fetched = await shard.turn(settlement, settlement, want=0, rates=RATES)

                assert [settled.word for settled in fetched.settled] == ["ok", "stale"]
                assert get_rate_usage(shard, "a") == (2 * batch - unused, batch - unused)


async def test_refund_does_not_make_an_expired_lease_look_deleted(shard: Shard):
    rates = Rates(group=Rate(DAY_US))
    await send(shard, concurrent("group"), concurrent("group"))
    expired, unused = (await shard.turn()).leases
    next_allowed_us = int(shard.now_ms()) * 1000 + DAY_US // 2 + 500
    shard.redis.set(shard.named("tat:group"), f"{next_allowed_us} {next_allowed_us}", ex=86_400)
    subgroup = b"group\xff" + expired.id.encode()
    shard.redis.delete(shard.named("lock:").encode() + subgroup)
    shard.redis.zadd(shard.keys.ready(0), {subgroup: 0})
    assert not (await shard.turn(rates=rates)).leases

    await shard.turn(Settlement.release(unused)._replace(unused=1), want=0, rates=rates)

    assert get_rate_usage(shard, "group") == (0, 0)
    assert not (await shard.follow(audit_queue(shard.prefix, limit=9))).faults


async def test_refund_can_be_used_by_the_same_fetch(shard: Shard):
    rates = Rates(queue=Rate(DAY_US), group=Rate(DAY_US))
    await shard.publish("group")
    [lease] = (await shard.turn(rates=rates)).leases

    fetched = await shard.turn(Settlement.release(lease)._replace(unused=1), rates=rates)

    assert len(fetched.leases) == 1


async def test_subgroup_is_refunded_to_the_rate_override_of_its_parent(shard: Shard):
    await shard.perform(calls.operations.rate, "group", f"{DAY_US} 5")
    await send(shard, concurrent("group"), concurrent("group"))
    first, _ = (await shard.turn()).leases

    await shard.transport.settle(Settlement.release(first)._replace(unused=1))
    assert get_rate_usage(shard, "group") == (0, 1)
    await shard.transport.recover("worker", 0)
    assert get_rate_usage(shard, "group") == (0, 0)


async def test_places_and_refunds_need_no_writes_without_rates(sync_shard: Shard):
    shard, counts = sync_shard, []
    for is_enabled in (False, False, True):
        shard.redis.flushdb()
        await publish_groups(shard, "ab")
        settlement = Settlement.release(await shard.claim())._replace(unused=int(is_enabled))
        counts.append(await shard.count(shard.turn(settlement, with_places=is_enabled)))

    counts[2]["cmdstat_mget"] -= 1  # A worker's fetch also looks for interrupted messages.
    assert counts[2] == counts[1]  # The first run may have had to load the script.


async def test_negative_refund_is_rejected(shard: Shard):
    await shard.publish("group")

    with pytest.raises(InvalidArgument, match="unused"):
        await shard.turn(Settlement.ack(await shard.claim())._replace(unused=-1))


# Coalescing


@pytest.mark.parametrize("has_run", [False, True])
@pytest.mark.parametrize("keeps_rest", [False, True])
async def test_release_without_an_id_works_whether_or_not_supersede_ran(
    shard: Shard, *, has_run: bool, keeps_rest: bool
):
    await publish_groups(shard, "a", depth=3)
    [lease] = (await shard.turn(batch=3, rates=RATES)).leases
    if has_run:
        await shard.perform(
            calls.worker.supersede, [Survivor(lease.of(lease.rest[0]), 1, 0)], rates=RATES
        )
    unknown = lease._replace(id="", rest=lease.rest if keeps_rest else ())

    fetched = await shard.turn(Settlement.release(unknown)._replace(unused=3), want=0, rates=RATES)

    assert fetched.settled == [("ok", 3 - has_run)]
    assert get_rate_usage(shard, "a") == (0, 0)
    assert stat(shard, "delivered") == stat(shard, "released") + stat(shard, "acked")
    [lease] = (await shard.turn(batch=3)).leases
    assert (lease.deliveries, len(lease.rest)) == (1, 2 - has_run)


async def test_empty_id_never_removes_a_message_or_replaces_the_token(shard: Shard):
    await publish_groups(shard, "a", depth=3)
    [lease] = (await shard.turn(batch=3)).leases
    unknown = lease._replace(id="")

    fetched = await shard.turn(
        Settlement.ack(unknown),
        Settlement.dead(unknown, "why"),
        Settlement.release(unknown, done=1),
        Settlement.release(unknown._replace(token=1)),
    )

    assert [settled.word for settled in fetched.settled] == ["moved", "moved", "moved", "stale"]


async def test_survivor_inherits_crashes_but_no_failures(shard: Shard):
    _, newest = await shard.publish("group", b"1", b"2")
    await shard.transport.nack(await shard.claim())
    survivor = (await shard.claim())._replace(id=newest, deliveries=3)

    await shard.perform(calls.worker.supersede, [Survivor(survivor, 1, 0)])

    [lease] = (await shard.turn(Settlement.release(survivor))).leases
    assert (lease.id, lease.crashes, lease.failures) == (newest, 2, 0)


# Recovery


@pytest.mark.parametrize(
    ("is_dead", "started", "crashed"),
    [(False, None, ""), (False, "b", ""), (True, "", ""), (True, "b", "b"), (True, None, "abc")],
)
async def test_recovery_only_charges_the_started_leases_of_a_dead_worker(
    shard: Shard, *, is_dead: bool, started: str | None, crashed: str
):
    await publish_groups(shard, "abc", depth=2)
    leases = (await shard.turn(batch=2, rates=RATES)).leases
    tokens = None if started is None else {row.token for row in leases if row.group in started}

    count = await shard.transport.recover("worker", 0, is_dead=is_dead, started=tokens, rates=RATES)

    assert count == 3
    assert get_rate_usage(shard, "b") == (2 * len(crashed), 2 * ("b" in crashed))
    audit(shard)
    for lease in (await shard.turn(batch=2)).leases:
        has_crashed = lease.group in crashed
        assert (lease.crashes, lease.is_alone) == (has_crashed, has_crashed)


async def test_recovered_groups_go_to_the_front_in_token_order(shard: Shard):
    await publish_groups(shard, "dcbae")
    await shard.turn(want=4)
    await shard.perform(calls.operations.pause, "b", "why")

    await shard.transport.recover("worker", 0)

    assert [lease.group for lease in await shard.claim_all()] == ["d", "c", "a", "e"]


async def test_recovered_group_is_due_since_its_claim(shard: Shard):
    await shard.publish("group")
    lease = await shard.claim()

    await shard.transport.recover("worker", 0)

    assert shard.place("group") == (0, (lease.token - 1) / 1000)


@pytest.mark.parametrize("started", [7, "7", [None]])
async def test_invalid_started_tokens_are_rejected(shard: Shard, started: object):
    with pytest.raises(InvalidArgument, match="started"):
        await shard.transport.recover("worker", 0, is_dead=True, started=started)
