"""Tests for how heartbeats detect that a shard has lost writes.

The tests simulate the passing of time by moving the stored timestamps.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import pytest

from groupqueue.core import calls
from groupqueue.core.inspection.snapshot import take_snapshot
from groupqueue.core.messages import from_epoch_ms
from tests.transport.shards import Shard

HOUR_MS = 3_600_000


class Worker:
    """Sends heartbeats with the evidence from the previous reply."""

    def __init__(self, shard: Shard, name: str) -> None:
        self.shard, self.name, self.evidence = shard, name, calls.worker.FIRST_EVIDENCE

    async def send(self, evidence: str) -> calls.worker.Heartbeat:
        fields = {"pid": 1}
        return await self.shard.perform(
            calls.worker.heartbeat, self.name, fields, retention_ms=60_000, evidence=evidence
        )

    async def beat(self) -> int:
        reply = await self.send(self.evidence)
        self.evidence = reply.evidence
        return reply.data_lost_ms

    async def depart(self) -> int:
        return await self.shard.perform(calls.worker.unregister, self.name, evidence=self.evidence)

    def shift(self, by_ms: int) -> None:
        """Move the worker's checkpoint in time."""
        checkpoint, report, total, settled = self.evidence.split()
        self.evidence = f"{int(checkpoint) + by_ms} {report} {total} {int(settled) + by_ms}"
        self.shard.redis.hincrby(self.shard.named("meta"), f"checkpoint {self.name}", by_ms)


async def start(shard: Shard, name: str = "w") -> Worker:
    worker = Worker(shard, name)
    assert not await worker.beat()
    return worker


@contextlib.contextmanager
def lost_writes(shard: Shard) -> Iterator[None]:
    """Undo all writes made in the block, as a restored snapshot or a failover does."""
    saved = {key: shard.redis.dump(key) for key in shard.redis.keys(shard.named("*"))}
    yield
    flush(shard)
    for key, value in saved.items():
        shard.redis.restore(key, 0, value)


def flush(shard: Shard) -> None:
    shard.redis.delete(*shard.redis.keys(shard.named("*")))


def get_report(shard: Shard) -> bytes | None:
    return shard.redis.hget(shard.named("meta"), "loss")


async def test_workers_share_one_report_of_a_flush(shard: Shard):
    first, second = await start(shard, "first"), await start(shard, "second")
    flush(shard)
    await start(shard, "new")

    detected_ms = await first.beat()
    report = get_report(shard)

    assert await second.beat() == detected_ms > 0
    assert [await first.beat(), await second.beat()] == [0, 0]
    await start(shard, "later")
    assert get_report(shard) == report
    snapshot = await shard.follow(take_snapshot(shard.prefix, 1))
    assert snapshot.data_lost_at == from_epoch_ms(detected_ms)


@pytest.mark.parametrize("published_since", [0, 3, 50])
async def test_rollback_is_detected_after_the_counters_catch_up(
    real_shard: Shard, published_since: int
):
    worker, other = await start(real_shard), await start(real_shard, "other")
    with lost_writes(real_shard):
        await real_shard.publish("g", b"1", b"2", b"3")
        await worker.beat()
        await worker.beat()

    for _ in range(published_since):
        await real_shard.publish("g")
        assert not await other.beat()

    assert await worker.beat()
    assert await other.beat()


@pytest.mark.parametrize("keeps_first_report", [False, True])
async def test_second_loss_is_reported(real_shard: Shard, *, keeps_first_report: bool):
    worker = await start(real_shard)
    flush(real_shard)
    assert await worker.beat()
    first = get_report(real_shard)

    with lost_writes(real_shard):
        await real_shard.publish("g")
        await worker.beat()
        await worker.beat()
    if not keeps_first_report:
        flush(real_shard)

    assert await worker.beat()
    assert get_report(real_shard) not in (None, first)


async def test_loss_of_only_the_report_is_reported(real_shard: Shard):
    worker = await start(real_shard)
    with lost_writes(real_shard):
        real_shard.redis.hset(real_shard.named("meta"), "loss", f"1 {int(real_shard.now_ms())}")
        assert await worker.beat()

    assert await worker.beat()
    assert get_report(real_shard)


async def test_losing_the_heartbeats_of_an_idle_shard_is_not_reported(real_shard: Shard):
    await real_shard.publish("g")
    worker = await start(real_shard)
    with lost_writes(real_shard):
        await worker.beat()

    assert not await worker.beat()


@pytest.mark.parametrize(("hours", "is_shown"), [(23, True), (25, False)])
async def test_report_lasts_a_day(shard: Shard, hours: int, *, is_shown: bool):
    detected_ms = int(shard.now_ms()) - hours * HOUR_MS
    shard.redis.hset(shard.named("meta"), "loss", f"{detected_ms} {detected_ms}")

    snapshot = await shard.follow(take_snapshot(shard.prefix, 1))

    assert bool(snapshot.data_lost_at) == is_shown


async def test_expired_report_in_a_restored_snapshot_does_not_hide_the_loss(shard: Shard):
    worker = await start(shard)
    flush(shard)
    shard.redis.hset(shard.named("meta"), "loss", "1000 1000")

    assert await worker.beat() > 1000


async def test_retried_and_delayed_heartbeats_are_not_losses(shard: Shard):
    worker = await start(shard)
    old = worker.evidence
    await shard.publish("g")

    assert not (await worker.send(old)).data_lost_ms  # The reply is lost.
    assert not await worker.beat()
    assert not (await worker.send(old)).data_lost_ms
    assert not await worker.beat()
    assert not await worker.depart()
    assert not await worker.beat()
    assert get_report(shard) is None


async def test_retry_learns_of_the_loss_that_the_first_attempt_reported(shard: Shard):
    worker = await start(shard)
    flush(shard)
    detected_ms = (await worker.send(worker.evidence)).data_lost_ms
    report = get_report(shard)

    assert await worker.beat() == detected_ms > 0
    assert get_report(shard) == report


async def test_departing_worker_reports_a_loss(shard: Shard):
    worker = await start(shard)
    flush(shard)

    assert await worker.depart()
    assert get_report(shard)


async def test_pruned_checkpoint_of_a_frozen_worker_is_not_a_loss(shard: Shard):
    frozen = await start(shard, "frozen")
    frozen.shift(-48 * HOUR_MS)
    await start(shard, "other")
    assert not shard.redis.hexists(shard.named("meta"), "checkpoint frozen")

    assert not await frozen.beat()
    flush(shard)
    assert await frozen.beat()


async def test_new_workers_prune_many_old_checkpoints(real_shard: Shard):
    meta = real_shard.named("meta")
    real_shard.redis.hset(meta, mapping={f"checkpoint old-{n}": n + 1 for n in range(1000)})

    for number in range(40):
        await start(real_shard, f"new-{number}")

    assert real_shard.redis.hlen(meta) == 40 + len(("schema", "pruned"))


async def test_frozen_worker_reports_a_flush(shard: Shard):
    frozen = await start(shard, "frozen")
    frozen.shift(-48 * HOUR_MS)
    flush(shard)
    await start(shard, "other")

    assert await frozen.beat()


async def test_backward_clock_jump_neither_causes_nor_hides_a_loss(real_shard: Shard):
    worker = await start(real_shard)
    worker.shift(48 * HOUR_MS)
    with lost_writes(real_shard):
        await real_shard.publish("g")
        assert [await worker.beat(), await worker.beat()] == [0, 0]

    assert await worker.beat()


async def test_heartbeats_without_evidence_neither_cause_nor_hide_a_loss(shard: Shard):
    worker, old = await start(shard), Worker(shard, "old")
    await old.send("")
    assert not await worker.beat()
    flush(shard)

    reply = await old.send("")

    assert (reply.evidence, reply.data_lost_ms, get_report(shard)) == ("", 0, None)
    assert await worker.beat()


@pytest.mark.parametrize("value", ["", "text", "-1 -1", "9" * 400, f"{'9' * 30} {'9' * 30}"])
async def test_malformed_fields_do_not_break_detection(shard: Shard, value: str):
    fields = dict.fromkeys(("loss", "pruned", "checkpoint w", "checkpoint other"), value)
    shard.redis.hset(shard.named("meta"), mapping=fields)

    worker = await start(shard)

    assert not await worker.beat()
    assert (await shard.follow(take_snapshot(shard.prefix, 1))).data_lost_at is None
    flush(shard)
    assert await worker.beat()


async def test_losing_only_the_latest_heartbeat_is_not_reported(shard: Shard):
    worker = await start(shard)
    await worker.beat()
    shard.redis.hincrby(shard.named("stats"), "published", 1)
    with lost_writes(shard):
        await worker.beat()

    assert not await worker.beat()
    assert not await worker.beat()
