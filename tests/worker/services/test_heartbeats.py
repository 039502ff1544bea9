"""Tests for heartbeats and the worker registry."""

from __future__ import annotations

import re
import signal
import socket
import time

import pytest

from groupqueue.core.inspection.snapshot import Snapshot
from groupqueue.queues import get_queue
from tests.worker.harness import WorkerHarness
from tests.worker.services.heartbeat_helpers import FAST_HEARTBEATS
from tests.worker.traces import wait_until


@pytest.mark.long
def test_each_process_registers_itself(harness: WorkerHarness) -> None:
    started_before = int(time.time())
    harness.add_queue(f"{harness.queue}.second")
    queues = [harness.queue, f"{harness.queue}.second"]
    harness.start_worker("--processes", 2, "--concurrency", 3, queues=queues)
    pids = harness.wait_for_processes(2)
    harness.start_worker("--name", "night shift")
    [night] = set(harness.wait_for_processes(3)) - set(pids)

    for queue in queues:
        workers = {int(worker.fields["pid"]): worker for worker in harness.snapshot(queue).workers}
        assert set(workers) == ({*pids, night} if queue == harness.queue else set(pids))
        for pid in pids:
            fields = workers[pid].fields
            assert fields["host"] == fields["name"] == socket.gethostname()
            assert fields["queues"] == ",".join(queues)
            assert (fields["concurrency"], fields["state"]) == ("3", "working")
            assert started_before <= int(fields["started_at"]) <= time.time()
    named = next(view for view in harness.snapshot().workers if view.fields["pid"] == str(night))
    assert named.fields["name"] == "night shift"
    assert re.fullmatch(rf"night shift:{night}:[0-9a-f]{{8}}", named.id)


def test_heartbeat_reports_state_counters_and_in_progress_messages(harness: WorkerHarness) -> None:
    harness.config.constants |= FAST_HEARTBEATS
    harness.configure(MAX_ATTEMPTS=1)
    harness.publish_numbered("note", ["g1"], 3)
    harness.publish("fail", "g2")
    harness.publish("gate", "g3")
    worker = harness.start_worker("--concurrency", 2)
    harness.wait_for_started(topic="gate")
    current = harness.wait_until(
        lambda snapshot: get_status(snapshot) == ("3", "1", "working"), "the counts"
    )
    [running] = current.workers[0].running
    assert (running.topic, running.group) == ("gate", "g3")
    assert 0 <= (current.taken_at - running.since).total_seconds() < 60

    queue = get_queue(harness.queue)
    queue.release("g3")  # The handler keeps running, and another thread claims the message.
    wait_until(lambda: queue.explain("g3").abandoned != (), "the handler without a lease")
    [stuck] = queue.explain("g3").abandoned
    assert [(call.topic, call.group) for call in stuck.running] == [("gate", "g3")]

    worker.signal()

    harness.wait_until(
        lambda snapshot: get_status(snapshot) == ("3", "1", "asked to"), "the new state"
    )


def test_short_lived_worker_reports_metrics(
    harness: WorkerHarness,
) -> None:
    harness.configure(MAX_ATTEMPTS=1)
    harness.publish_numbered("note", ["g1"], 3)
    harness.publish("fail", "g2")

    assert harness.start_worker("--burst", "--processes", 2).wait() == 0

    topics = get_queue(harness.queue).trend().topics
    assert {(stats.topic, stats.handled, stats.failed) for stats in topics} == {
        ("note", 3, 0),
        ("fail", 0, 1),
    }
    assert all(0 < stats.median_seconds < 60 for stats in topics)


def test_backward_clock_jump_is_logged_once(harness: WorkerHarness) -> None:
    harness.config.constants |= FAST_HEARTBEATS
    harness.client.set(harness.keys.named("fence"), int(time.time() + 7200) * 1_000_000)
    harness.publish("note", "g1")
    worker = harness.start_worker()
    warning = f"queue {harness.queue!r} moved backwards"

    worker.wait_for_logged(warning)
    harness.wait_until(
        lambda snapshot: get_status(snapshot) == ("1", "0", "working"), "more heartbeats"
    )

    assert worker.stop().log.count(warning) == 1


def get_status(snapshot: Snapshot) -> tuple[str, str, str] | None:
    """Return `(processed, failed, state)` for the only worker, or None if there is none."""
    if not snapshot.workers:
        return None
    fields = snapshot.workers[0].fields
    return fields["processed"], fields["failed"], fields["state"]


@pytest.mark.long
def test_killed_worker_expires_from_registry(
    harness: WorkerHarness,
) -> None:
    harness.config.constants |= FAST_HEARTBEATS
    worker = harness.start_worker()
    harness.wait_for_processes()
    [entry] = harness.snapshot().workers
    harness.start_worker()
    harness.wait_for_processes(2)

    worker.signal_all(signal.SIGKILL)

    wait_until(
        lambda: entry.id not in {view.id for view in harness.snapshot().workers},
        "the registry entry to expire",
    )
    assert entry.id in {view.id for view in harness.snapshot().lost_workers}
    assert harness.client.pttl(harness.keys.worker(entry.id)) > 0
