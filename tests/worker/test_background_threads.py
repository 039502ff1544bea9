"""Tests for ThreadGroup and the services built on it."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from typing import Any
from unittest import mock

import pytest

from groupqueue.common import service_threads
from groupqueue.common.service_threads import (
    ServiceThread,
    describe_failures,
    mark_busy,
    mark_idle,
    mark_progress,
)
from groupqueue.worker.background_threads import ShardThreads, ThreadGroup
from groupqueue.worker.options import WorkerOptions
from groupqueue.worker.services import bulk_jobs
from groupqueue.worker.supervisor import lease_reaper
from groupqueue.worker.supervisor.child_process import ChildProcess
from tests.worker.harness import WorkerHarness

no_threads = mock.patch.object(threading.Thread, "start", mock.Mock(side_effect=RuntimeError))


@pytest.fixture
def gate() -> Iterator[threading.Event]:
    event = threading.Event()
    yield event
    event.set()


def test_thread_group_runs_at_most_one_thread_per_key(gate: threading.Event) -> None:
    threads = ThreadGroup()
    first = threads.start("a", gate.wait, name="a")

    assert threads.start("a", gate.wait, name="a") is first
    assert threads.start("b", gate.wait, name="b") is not first
    threads.join(0.01)
    assert threads.is_running("a")

    gate.set()
    threads.join()
    assert not threads.is_running("a")
    assert threads.start("a", gate.wait, name="a") is not first
    assert list(threads._threads) == ["a"]


def test_only_busy_threads_can_stall(gate: threading.Event, monkeypatch) -> None:
    monkeypatch.setattr(service_threads, "_threads", set())
    started = threading.Barrier(3)

    def wait(*marks: Callable[[], None]) -> None:
        for mark in marks:
            mark()
        started.wait()
        gate.wait()

    threads = [
        ServiceThread("busy", lambda: wait(mark_busy, mark_progress)),
        ServiceThread("idle", lambda: wait(mark_busy, mark_idle, mark_progress)),
    ]
    for thread in threads:
        thread.start()
    started.wait()

    assert describe_failures(3600) == []
    assert [text.split()[1] for text in describe_failures(-1)] == ["busy"]
    gate.set()
    for thread in threads:
        thread.join()
    assert describe_failures(-1) == []


@pytest.mark.parametrize("is_replaceable", [False, True])
def test_dead_thread_is_reported_unless_it_is_replaced(
    monkeypatch, *, is_replaceable: bool
) -> None:
    monkeypatch.setattr(service_threads, "_threads", set())
    monkeypatch.setattr(threading, "excepthook", lambda _: None)
    thread = ServiceThread("failing", lambda: 1 / 0, is_replaceable=is_replaceable)
    thread.start()
    thread.join()

    assert describe_failures(3600) == ([] if is_replaceable else ["the failing thread has died"])


def test_shard_call_runs_inline_if_thread_cannot_start(harness: WorkerHarness) -> None:
    harness.configure(SHARDS=2)
    threads, function = ShardThreads("test"), mock.Mock()

    with no_threads:
        threads.run(harness.queue, 1, function)
    threads.join()

    function.assert_called_once_with()


def dead_process(worker_id: str, **status: object) -> ChildProcess:
    options = WorkerOptions(queues=("default",))
    child = ChildProcess(0, options)
    child.status.update({"worker_id": worker_id, **status})
    return child


def test_reaper_logs_thread_start_failure_for_each_shard(caplog: pytest.LogCaptureFixture) -> None:
    with no_threads:
        lease_reaper.Reaper(["default"]).reap(dead_process("worker", shards={"default": 2}))

    logged = [(record.action, record.shard) for record in caplog.records]
    assert logged == [("burial_failed", 0), ("burial_failed", 1)]


def test_reaper_handles_overlapping_crashes(gate: threading.Event, monkeypatch) -> None:
    reaped: set[str] = set()

    def end_leases(process: Any, *_: object) -> None:
        gate.wait()
        reaped.add(process.worker_id)

    monkeypatch.setattr(lease_reaper._DeadProcess, "end_leases", end_leases)
    service = lease_reaper.Reaper(["default"])
    service.reap(dead_process("first"))
    service.reap(dead_process("second"))
    gate.set()
    service.wait(60)

    assert reaped == {"first", "second"}


def test_bulk_job_can_be_started_again_after_a_failed_start(monkeypatch) -> None:
    connect = mock.Mock(side_effect=OSError)
    monkeypatch.setattr(bulk_jobs, "new_transport", connect)
    monkeypatch.setattr(threading, "excepthook", lambda _: None)
    service = bulk_jobs.BulkJobService("worker")

    with no_threads:
        service.start("default", "job")
    for _ in range(2):
        service.start("default", "job")
        service._threads.join()

    assert connect.call_count == 2
