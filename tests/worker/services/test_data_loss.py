"""Tests that running workers report lost data, and only lost data."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from groupqueue.common import key_prefix_for_tests
from groupqueue.core.keys import shard_prefix
from groupqueue.queues import get_queue
from groupqueue.worker.services.data_loss import DataLossMonitor
from support.clusters import running_cluster, send_command
from support.servers import Server
from tests.management.conftest import run_cli
from tests.worker.harness import Worker, WorkerHarness
from tests.worker.traces import wait_until

HEARTBEAT_SECONDS = "groupqueue.worker.services.heartbeats.HEARTBEAT_SECONDS"
LOGGED = "Redis has lost data"


def start_worker(harness: WorkerHarness, processes: int = 1, *, seconds: float = 0.1) -> Worker:
    harness.config.constants |= {HEARTBEAT_SECONDS: seconds}
    worker = harness.start_worker("--processes", processes)
    harness.wait_for_processes(processes)
    return worker


def handle_message(harness: WorkerHarness) -> None:
    """Handle a message, then wait until the only worker has confirmed a later checkpoint."""
    harness.wait_for_ended(id=harness.publish("note"))
    harness.wait_until_drained()
    for _ in range(3):
        since = harness.snapshot().taken_at
        harness.wait_until(
            lambda snapshot, since=since: any(view.seen_at > since for view in snapshot.workers),
            "a heartbeat",
        )


def assert_no_alarm(harness: WorkerHarness, worker: Worker) -> None:
    worker.signal()
    assert worker.wait() == 0
    assert LOGGED not in worker.log
    assert not harness.traces.all("data_lost")
    assert harness.snapshot().data_lost_at is None
    assert not get_queue(harness.queue).check_integrity().faults


@pytest.mark.parametrize("shards", [1, 3])
@pytest.mark.failure_mode(row=48)
def test_every_process_reports_a_flush_of_every_shard(
    valkey_harness: WorkerHarness, shards: int
) -> None:
    harness = valkey_harness
    harness.configure(SHARDS=shards)
    worker = start_worker(harness, processes=2)
    wait_until(lambda: all(s.worker_count == 2 for s in harness.snapshot().shards), "registration")

    harness.client.flushall()

    harness.traces.wait_for("data_lost", 2 * shards)
    worker.signal()
    assert worker.wait() == 0
    traces, snapshot = harness.traces.all("data_lost"), harness.snapshot()
    assert len(traces) == worker.log.count(LOGGED) == 2 * shards
    assert {(trace.queue, trace.shard, trace.detected_at) for trace in traces} == {
        (harness.queue, shard.shard, repr(shard.data_lost_at))
        for shard in snapshot.shards or [snapshot]
    }


def test_worker_that_stops_before_its_next_heartbeat_reports_the_loss(
    valkey_harness: WorkerHarness,
) -> None:
    worker = start_worker(valkey_harness, seconds=3600)
    valkey_harness.client.flushall()

    worker.signal()

    assert worker.wait() == 0
    assert len(valkey_harness.traces.all("data_lost")) == 1
    assert valkey_harness.snapshot().data_lost_at


@pytest.mark.long
def test_restored_backup_is_reported(
    valkey_harness: WorkerHarness, valkey: Server, tmp_path: Path
) -> None:
    worker = start_worker(valkey_harness)
    valkey.stop()
    shutil.copytree(valkey.directory, tmp_path / "backup")
    valkey.start()
    handle_message(valkey_harness)
    assert valkey_harness.snapshot().data_lost_at is None

    valkey.stop()
    shutil.rmtree(valkey.directory)
    shutil.copytree(tmp_path / "backup", valkey.directory)
    valkey.start()

    worker.wait_for_logged(LOGGED)
    assert valkey_harness.snapshot().data_lost_at


@pytest.mark.long
def test_crash_with_persistence_and_purge_raise_no_alarm(
    valkey_harness: WorkerHarness, valkey: Server
) -> None:
    worker = start_worker(valkey_harness)
    handle_message(valkey_harness)

    valkey.kill()
    valkey.start()
    get_queue(valkey_harness.queue).pause("purged")
    valkey_harness.publish("note", "purged")
    assert run_cli("purge", "purged", "--yes", "--queue", valkey_harness.queue).code == 0

    handle_message(valkey_harness)
    assert_no_alarm(valkey_harness, worker)


@pytest.mark.long
def test_adding_retiring_and_clearing_shards_raises_no_alarm(harness: WorkerHarness) -> None:
    worker = start_worker(harness)

    for shards in (3, 1, 3):
        options = ("--allow-previous", "--leftovers", "discard", "--queue", harness.queue)
        assert run_cli("reshard", "--to", shards, *options).code == 0
        handle_message(harness)
        if shards == 1:  # Give the next resharding something to clear.
            harness.client.hset(f"{shard_prefix(harness.queue, 2)}:prio", "left over", 0)

    assert_no_alarm(harness, worker)


@pytest.mark.long
def test_cluster_reports_only_the_flushed_shard_after_a_clean_failover(
    harness: WorkerHarness, tmp_path: Path
) -> None:
    prefixes = [shard_prefix(harness.queue, shard) for shard in range(4)]
    with running_cluster("valkey", tmp_path, primaries=2, replicas=1) as cluster:
        harness.configure(CONNECTION=cluster.url, SHARDS=len(prefixes))
        worker = start_worker(harness)
        handle_message(harness)
        cluster.fail_over(prefixes[0])
        handle_message(harness)
        assert harness.snapshot().data_lost_at is None

        node = cluster.get_primary(prefixes[3])
        send_command(node, "DEL", *send_command(node, "KEYS", f"{prefixes[3]}:*"))

        harness.traces.wait_for("data_lost")
        worker.signal()
        assert worker.wait() == 0
        assert [trace.shard for trace in harness.traces.all("data_lost")] == [3]
        assert [shard.shard for shard in harness.snapshot().shards if shard.data_lost_at] == [3]


def test_workers_of_a_test_run_do_not_check(monkeypatch: pytest.MonkeyPatch) -> None:
    assert DataLossMonitor(print).get_evidence("default", 0)

    monkeypatch.setattr(key_prefix_for_tests, "current", lambda: "test-1798124916-5f3a9c01")

    assert not DataLossMonitor(print).get_evidence("default", 0)
