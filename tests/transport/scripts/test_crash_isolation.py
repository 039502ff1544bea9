"""Tests for reporting crashes, isolating messages and keeping evidence of a crash's cause."""

from __future__ import annotations

import math
from typing import Any

import pytest

from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.calls.worker import Blame
from groupqueue.core.inspection.explanations import decode_explanation
from groupqueue.core.messages import Lease
from groupqueue.core.operations.integrity import audit_queue, repair_queue
from groupqueue.exceptions import InvalidArgument
from groupqueue.worker.blame import QUARANTINED
from tests.transport.envelopes import audit, concurrent, send, stat
from tests.transport.shards import Shard

DAY_SECONDS = 86_400


async def lease_batch(shard: Shard, size: int = 4) -> Lease:
    await shard.publish("group", *(b"%d" % number for number in range(6)))
    return (await shard.turn(batch=size)).leases[0]


async def drain(shard: Shard) -> list[tuple[int, bool, int]]:
    """Acknowledge all messages. Return the size, isolation and crash count of each lease."""
    seen: list[tuple[int, bool, int]] = []
    while leases := (await shard.turn(batch=9)).leases:
        [lease] = leases
        seen.append((1 + len(lease.rest), lease.is_alone, lease.crashes))
        await shard.transport.ack(lease)
    return seen


async def blame(shard: Shard, lease: Lease, stage: str = "", **options: Any) -> Blame:
    return await shard.perform(
        calls.worker.blame, lease.key, lease.token, lease.id, stage, **options
    )


def has_evidence(shard: Shard) -> bool:
    return any(name.startswith("blame:") for name in shard.names())


# Crashes and splits


async def test_crash_parks_the_group_and_counts_no_failure(shard: Shard):
    lease = await lease_batch(shard, 1)
    settlement = Settlement.crash(lease, 600, "hung").with_details("topic", "stack")

    assert (await shard.turn(settlement)).leases == []

    delay_ms = shard.place("group")[1] - shard.now_ms()
    assert delay_ms == pytest.approx(600_000, abs=shard.clock_tolerance_ms)
    shard.make_due("group", 0)
    [lease] = (await shard.turn(batch=9)).leases
    assert (lease.crashes, lease.failures, lease.is_alone) == (1, 0, False)
    assert await blame(shard, lease) == Blame(True, "", "hung", "topic\nstack")
    assert stat(shard, "retried") == 1


@pytest.mark.parametrize(
    ("is_crash", "size", "done", "expected"),
    [
        (True, 4, 0, [(1, True, 1), *[(1, True, 0)] * 3, (2, False, 0)]),
        (True, 4, 2, [(1, True, 1), (1, True, 0), (2, False, 0)]),
        (True, 4, 3, [(1, False, 1), (2, False, 0)]),
        (False, 4, 0, [*[(1, True, 0)] * 4, (2, False, 0)]),
        (False, 4, 3, [(1, True, 0), (2, False, 0)]),
        (False, 1, 0, [(1, True, 0), (5, False, 0)]),
    ],
)
async def test_unfinished_messages_are_isolated(
    shard: Shard, *, is_crash: bool, size: int, done: int, expected: list[tuple[int, bool, int]]
):
    lease = await lease_batch(shard, size)

    await shard.transport.settle(
        Settlement.crash(lease, 0, "hung", done=done)
        if is_crash
        else Settlement.split(lease, done=done)
    )

    audit(shard)
    assert await drain(shard) == expected
    ended = sum(stat(shard, name) for name in ("acked", "retried", "released"))
    assert stat(shard, "delivered") == ended


async def test_isolation_outlasts_the_delay_and_the_next_lease(shard: Shard):
    lease = await lease_batch(shard)
    await shard.transport.renew([lease], DAY_SECONDS)

    await shard.transport.settle(Settlement.crash(lease, 30 * DAY_SECONDS, "hung"))

    assert shard.redis.ttl(shard.named("batch:group")) > 39 * DAY_SECONDS


async def test_crash_or_split_of_an_isolated_message_keeps_the_others_isolated(shard: Shard):
    settlement = Settlement.split(await lease_batch(shard, 3))
    for settle in (Settlement.split, lambda lease: Settlement.crash(lease, 0, "hung")):
        [lease] = (await shard.turn(settlement, batch=9)).leases
        settlement = settle(lease)
    await shard.transport.settle(settlement)

    assert await drain(shard) == [(1, True, 1), (1, True, 0), (1, True, 0), (3, False, 0)]


async def test_crash_in_a_paused_group_keeps_it_paused(shard: Shard):
    lease = await lease_batch(shard)
    await shard.perform(calls.operations.pause, "group", "why")

    await shard.transport.settle(Settlement.crash(lease, 0, "hung"))

    assert shard.place("group") == (0, math.inf)


async def test_crash_in_a_concurrent_group_frees_its_slot(shard: Shard):
    ids = await send(shard, *(concurrent("group", width=2) for _ in range(3)))
    first, _ = (await shard.turn()).leases

    [lease] = (await shard.turn(Settlement.crash(first, 600, "hung"))).leases

    assert lease.id == ids[2]
    audit(shard)


async def test_message_isolated_by_its_worker_keeps_the_crashed_batch_isolated(shard: Shard):
    await lease_batch(shard, 3)
    shard.expire_lease("group")
    lease = await shard.claim()

    await shard.transport.ack(lease._replace(is_alone=True))

    assert await drain(shard) == [(1, True, 0), (1, True, 0), (3, False, 0)]


async def test_message_isolated_by_its_worker_releases_the_rest_of_its_own_batch(shard: Shard):
    lease = await lease_batch(shard, 3)

    await shard.transport.ack(lease._replace(is_alone=True, rest=()))

    assert stat(shard, "released") == 2
    assert await drain(shard) == [(5, False, 0)]


# Evidence


async def test_blame_returns_the_state_before_the_call(shard: Shard):
    lease = await lease_batch(shard, 1)

    first = await blame(shard, lease, "alone")
    second = await blame(shard, lease, "timeout", error="é" * 2000, details="topic\n\udcffstack")
    third = await blame(shard, lease)

    assert (first, second) == (Blame(True, "", "", ""), Blame(True, "alone", "", ""))
    assert (
        third
        == await blame(shard, lease)
        == Blame(True, "timeout", "é" * 1000, "topic\n?stack", "proven")
    )
    assert 6 * DAY_SECONDS < shard.redis.ttl(shard.named("blame:group")) <= 7 * DAY_SECONDS


async def test_blame_needs_the_token_unless_it_reports_an_error(shard: Shard):
    lease = await lease_batch(shard, 1)
    shard.expire_lease("group")

    await blame(shard, lease, "alone")
    assert await blame(shard, lease, "timeout", error="hung") == Blame(False, "", "", "")

    assert await blame(shard, await shard.claim()) == Blame(True, "timeout", "hung", "", "proven")


async def test_blame_only_applies_to_the_head(shard: Shard):
    old = await lease_batch(shard, 1)
    await blame(shard, old, "alone")
    [lease] = (await shard.turn(Settlement.ack(old))).leases
    before = shard.dump()

    wrong_id = await blame(shard, lease._replace(id=old.id), "timeout", error="hung")

    assert not wrong_id.has_lease
    assert shard.dump() == before
    assert await blame(shard, lease) == Blame(True, "", "", "")


async def test_evidence_is_deleted_only_once_the_message_is_cleared(shard: Shard):
    async def settle_late(lease: Lease) -> None:
        shard.expire_lease("group")
        await shard.turn(Settlement.ack(lease), want=0)

    async def release_next_lease(_: Lease) -> None:
        shard.expire_lease("group")
        await shard.claim()
        await shard.transport.recover("worker", 0)

    async def purge_upto(_: Lease) -> None:
        cutoff = (await shard.perform(calls.inspection.explain, "group", decode_explanation)).cutoff
        await shard.perform(calls.operations.purge_to_cutoff, "group", cutoff)

    def alone(lease: Lease) -> Lease:
        return lease._replace(is_alone=True)

    transport = shard.transport
    deleting = {
        "isolated ack": lambda lease: transport.ack(alone(lease)),
        "isolated retry": lambda lease: transport.nack(alone(lease)),
        "release": lambda _: shard.perform(calls.operations.release, "group"),
        "live worker": lambda _: transport.recover("worker", 0),
        "unstarted": lambda _: transport.recover("worker", 0, is_dead=True, started=()),
        "purge": lambda _: shard.perform(calls.operations.purge, ["group"]),
        "purge_upto": purge_upto,
    }
    keeping = {
        "ack": transport.ack,
        "release settlement": lambda lease: transport.settle(Settlement.release(lease)),
        "crash": lambda lease: transport.settle(Settlement.crash(lease, 0, "hung")),
        "late ack": settle_late,
        "late isolated ack": lambda lease: settle_late(alone(lease)),
        "release of another lease": release_next_lease,
        "dead worker": lambda _: transport.recover("worker", 0, is_dead=True),
    }
    for name, operation in (deleting | keeping).items():
        with shard.row(name):
            lease = await lease_batch(shard, 1)
            await blame(shard, lease, "alone")

            await operation(lease)

            assert has_evidence(shard) == (name in keeping)


async def test_suspect_that_is_given_back_unstarted_stays_quarantined(shard: Shard):
    lease = await lease_batch(shard, 1)
    await blame(shard, lease, "load")

    await shard.transport.settle(Settlement.unclaim(lease._replace(is_alone=True), b"1"))

    [lease] = (await shard.turn()).leases
    assert (await blame(shard, lease)).stage == QUARANTINED


async def claim_as_worker(shard: Shard) -> Lease:
    options = {"visibility_ms": 60_000, "with_places": True}
    return (await shard.perform(calls.worker.fetch, "worker", [], 1, **options)).leases[0]


async def test_lease_that_ends_after_a_stop_request_is_an_interruption(shard: Shard):
    await lease_batch(shard, 1)
    shard.expire_lease("group")
    lease = await claim_as_worker(shard)

    for count in (1, 2, 3):
        await blame(shard, lease, ending="stopping")
        shard.expire_lease("group")
        lease = await claim_as_worker(shard)
        assert (lease.crashes, (await blame(shard, lease)).interruptions) == (1, count)

    shard.expire_lease("group")
    assert (await claim_as_worker(shard)).crashes == 2


async def test_stop_request_does_not_excuse_other_endings(shard: Shard):
    async def time_out(lease: Lease) -> None:
        await blame(shard, lease, "timeout", error="hung")
        await blame(shard, lease, ending="stopping")
        shard.expire_lease("group")

    async def crash_later(lease: Lease) -> None:
        await shard.transport.settle(Settlement.release(lease))
        await claim_as_worker(shard)
        shard.expire_lease("group")

    for end, expected in [
        (time_out, (1, 0)),
        (shard.transport.nack, (0, 1)),
        (crash_later, (1, 0)),
    ]:
        with shard.row(end.__name__):
            lease = await lease_batch(shard, 1)
            await blame(shard, lease, ending="stopping")

            await end(lease)

            shard.make_due("group", 0)
            lease = await claim_as_worker(shard)
            assert (lease.crashes, lease.failures) == expected
            assert (await blame(shard, lease)).interruptions == 0


async def test_stop_request_overrides_the_proof_against_a_suspect(shard: Shard):
    lease = await lease_batch(shard, 1)
    await blame(shard, lease, ending="stopping")
    await blame(shard, lease, "call", ending="proven")
    shard.expire_lease("group")

    lease = await claim_as_worker(shard)

    assert lease.crashes == 0
    assert await blame(shard, lease) == Blame(True, QUARANTINED, "", "", "unknown", 1)


async def test_records_of_earlier_releases_are_read(shard: Shard):
    lease = await lease_batch(shard, 1)
    records = {"call": ("call", 0), "interrupted-1": ("", 1), "interrupted-2": (QUARANTINED, 2)}
    for text, (stage, count) in records.items():
        shard.redis.set(shard.named("blame:group"), f"{lease.id} 1 {text}")

        assert await blame(shard, lease) == Blame(True, stage, "", "", "unknown", count)


async def test_evidence_follows_a_message_into_its_subgroup(shard: Shard):
    await blame(shard, await lease_batch(shard, 1), "alone")
    shard.expire_lease("group")
    await send(shard, concurrent("group"))

    first, second, _ = (await shard.turn()).leases

    assert first.lane
    assert await blame(shard, first) == Blame(True, "alone", "", "")
    assert await blame(shard, second, "alone") == Blame(True, "", "", "")
    await shard.perform(calls.operations.purge, ["group"])
    assert not has_evidence(shard)


async def test_evidence_of_the_wrong_type_is_replaced(shard: Shard):
    lease = await lease_batch(shard, 1)
    shard.redis.rpush(shard.named("blame:group"), "foreign")

    assert await blame(shard, lease, "alone") == Blame(True, "", "", "")
    assert (await blame(shard, lease)).stage == "alone"


async def test_integrity_check_knows_the_evidence(shard: Shard):
    async def get_faults() -> list[str]:
        result = await shard.follow(audit_queue(shard.prefix, limit=9))
        return [fault.code for fault in result.faults]

    await blame(shard, await lease_batch(shard, 1), "x" * 32)
    assert await get_faults() == []

    shard.redis.set(shard.named("blame:group"), "malformed")
    assert sorted(await get_faults()) == ["bad-value", "no-expiry"]

    await shard.follow(repair_queue(shard.prefix, limit=9))
    assert not has_evidence(shard)


@pytest.mark.parametrize("stage", ["two words", "x" * 33, "é"])
def test_invalid_stage_is_rejected(stage: str):
    with pytest.raises(InvalidArgument, match="stage"):
        calls.worker.blame("prefix", b"group", 1, "id", stage)


# Quarantine


async def quarantine(shard: Shard, *leases: Lease) -> None:
    for lease in leases:
        await shard.transport.settle(Settlement.release(lease, 600)._replace(note="quarantine"))


async def claim_suspects(shard: Shard, min_tier: int = 0) -> list[str]:
    options = {"visibility_ms": 60_000, "preference": calls.worker.Preference(min_tier)}
    reply = await shard.perform(calls.worker.fetch, "isolated", [], 9, is_isolated=True, **options)
    return [lease.id for lease in reply.leases]


async def test_isolated_claim_takes_only_suspects_that_are_still_waiting(shard: Shard):
    groups = ("waiting", "paused", "purged", "leased")
    for group in groups:
        await shard.publish(group, b"0")
    leases = {lease.group: lease for lease in (await shard.turn()).leases}
    await quarantine(shard, *leases.values())
    await shard.perform(calls.operations.pause, "paused", "why")
    await shard.perform(calls.operations.purge, ["purged"])
    shard.make_due("leased", 0)
    await shard.claim()
    await shard.publish("purged", b"1")

    assert await claim_suspects(shard, min_tier=1) == []
    assert await claim_suspects(shard) == [leases["waiting"].id]

    assert "quarantine" not in shard.names()
    audit(shard)


async def test_suspects_of_lower_tiers_do_not_hide_a_later_one(shard: Shard):
    await shard.publish_many([(f"low-{n}", b"0", 0) for n in range(100)])
    await quarantine(shard, *(await shard.turn(want=100)).leases)
    [urgent] = await shard.publish("urgent", b"0", priority=1)
    await quarantine(shard, await shard.claim())
    shard.redis.zincrby(shard.named("quarantine"), 1, f"{urgent}urgent")  # Break a tie.

    assert await claim_suspects(shard, min_tier=1) == [urgent]
    assert shard.redis.zcard(shard.named("quarantine")) == 100


async def test_quarantined_message_keeps_its_slot_in_a_concurrent_group(shard: Shard):
    await send(shard, *(concurrent("group", width=2) for _ in range(3)))
    first, _ = (await shard.turn()).leases

    await quarantine(shard, first)

    assert (await shard.turn()).leases == []
    assert not (await shard.follow(audit_queue(shard.prefix, limit=9))).faults
    assert await claim_suspects(shard) == [first.id]


async def test_quarantine_of_the_wrong_type_is_replaced(shard: Shard):
    lease = await lease_batch(shard, 1)
    shard.redis.set(shard.named("quarantine"), "foreign")
    assert await claim_suspects(shard) == []

    await quarantine(shard, lease)

    assert await claim_suspects(shard) == [lease.id]
