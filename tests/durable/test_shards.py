"""Tests for durable queues with several shards, and during resharding."""

from __future__ import annotations

import time
from typing import Any

import pytest

from groupqueue import Outgoing, publish, publish_many
from groupqueue.core import calls
from groupqueue.core.operations.resharding import Resharding
from groupqueue.outbox.durable.rows import KeptRows
from groupqueue.outbox.relay import TableRelay
from groupqueue.queues import get_queue
from groupqueue.testing import run_until_empty
from groupqueue.transport.connections import get_transport
from tests.durable.conftest import count_rows, payloads, record, relay
from tests.shards.conftest import group_in_shard, reshard
from tests.worker.traces import wait_until

MOVING, STAYING = group_in_shard(1, of=2), group_in_shard(0, of=2)
# More than fits in one migration batch.
DEPTH = 700


def publish_range(count: int, group: str) -> list[str]:
    ids = publish_many(Outgoing("t", number, group=group) for number in range(count))
    relay()
    return ids


def test_only_the_shard_that_lost_data_is_replayed(configure, snapshots) -> None:
    configure(SHARDS=2)
    for group in (MOVING, STAYING):
        publish_range(2, group)
    snapshots.restore({}, b":1}")

    assert relay() == 2
    assert payloads(MOVING) == payloads(STAYING) == [0, 1]


@pytest.mark.parametrize("key", ["changes:{database}", "kept:{database}", f"q:{STAYING}"])
def test_damaged_shard_does_not_stop_the_others_from_being_restored(
    configure, snapshots, default_client, caplog, key
) -> None:
    configure(SHARDS=2)
    for group in (STAYING, MOVING):
        publish_range(2, group)
    snapshots.flush()
    key = f"{get_queue().shards.prefix(0)}:{key}".replace(
        "{database}", KeptRows("default", "default").database
    )
    default_client.set(key, "text")
    table = TableRelay("default", "default", "relay", get_transport())

    wait_until(lambda: table.poll() >= 0 and payloads(MOVING) and key in caplog.text, "a restore")

    assert payloads(MOVING) == [0, 1]


def test_resharding_repeats_nothing_and_leaves_each_id_on_one_shard(
    configure, snapshots, default_client
) -> None:
    finished = group_in_shard(1, of=2, stem="finished")
    publish_range(1, finished)
    get_transport().ack(get_transport().claim("worker", 60))
    ids = publish_many(Outgoing("t", number, group=MOVING) for number in range(3))
    scheduled = publish("t", "later", group=MOVING, delay=3600)
    get_transport().perform(calls.dead_letters.skip(get_queue().prefix, MOVING, ids[0]))

    reshard(2)
    configure(SHARDS=2)
    publish("t", 3, group=MOVING)

    assert relay() == 0
    assert (payloads(MOVING), payloads(finished), count_rows()) == ([1, 2, 3], [], (0, 5))
    [relayed] = default_client.keys("*:1}:relayed:*")
    assert default_client.zscore(relayed.replace(b":1}", b":0}"), ids[1]) is None
    assert not default_client.keys("*:0}:kept:*")
    snapshots.restore({}, b":1}")
    assert relay() == 5
    assert payloads(MOVING) == [1, 2, 3]
    assert [item.message.id for item in get_queue().scheduled().messages] == [scheduled]
    assert len(get_queue().dead_letters().letters) == 1


def test_partly_migrated_group_is_neither_extended_nor_replayed(configure, monkeypatch) -> None:
    monkeypatch.setattr("groupqueue.core.shard_router.MAX_REJECTIONS", 3)
    publish_range(DEPTH, MOVING)
    reshard(2, until="pack")

    publish("t", DEPTH, group=MOVING)

    assert count_rows() == (1, DEPTH)
    reshard(2)
    configure(SHARDS=2)
    assert relay() == 1
    assert payloads(MOVING) == list(range(DEPTH + 1))
    assert not get_queue().check_integrity().faults


@pytest.mark.long
@pytest.mark.parametrize("lost_shard", [b":0}", b":1}"])
@pytest.mark.parametrize("lost_batch", [1, 2])
def test_loss_during_resharding_keeps_the_order(
    configure, snapshots, lost_shard, lost_batch
) -> None:
    publish_range(DEPTH, MOVING)
    batches = []

    def perform(call: calls.ScriptCall[Any]) -> Any:
        is_batch = call.script == "unpack" and int(call.arguments[1]) > 0
        saved = snapshots.save() if is_batch and lost_shard == b":1}" else {}
        result = get_transport().perform(call)
        if is_batch:
            batches.append(call)
            if len(batches) == lost_batch:
                snapshots.restore(saved, lost_shard)
        return result

    flow = Resharding(get_queue().shards, 2, lambda _: None).flow(allow_previous=True)
    calls.run_flow(flow, perform, time.sleep)
    configure(SHARDS=2)
    assert payloads(MOVING) == list(range(len(payloads(MOVING))))
    publish("t", DEPTH, group=MOVING)
    relay()

    assert payloads(MOVING) == list(range(DEPTH + 1))
    assert not get_queue().check_integrity().faults


@pytest.mark.parametrize("group", ["group", None])
def test_restored_message_is_counted_and_still_deduplicates(
    configure, snapshots, default_client, group
) -> None:
    configure(SHARDS=2)
    publish("t", "original", group=group, dedup_key="key")
    snapshots.flush()
    relay()

    publish("t", "duplicate", group=group, dedup_key="key")

    handled = record()
    run_until_empty()
    assert handled == ["original"]
    counts = [
        int(default_client.hget(f"{prefix}:stats", "restored") or 0)
        for prefix in get_queue().shards.prefixes
    ]
    assert sum(counts) == 1


def test_restored_dedup_key_only_applies_to_its_own_group(configure, snapshots) -> None:
    configure(SHARDS=2)
    publish("t", "first", group=STAYING, dedup_key="key")
    layout = get_queue().shards.layout
    neighbour = next(name for name in "abcdefgh" if layout.shard_of(name) == 0)
    snapshots.flush()
    relay()

    publish("t", "second", group=neighbour, dedup_key="key")

    assert (payloads(STAYING), payloads(neighbour)) == (["first"], ["second"])
