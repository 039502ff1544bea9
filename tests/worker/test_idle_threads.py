"""Tests for the threads that pause while a process has no leases."""

from __future__ import annotations

import threading
from unittest import mock

import pytest

from groupqueue import handler, registry
from groupqueue.worker.background_threads import PeriodicThread
from tests.worker.harness import WorkerHarness
from tests.worker.local_worker import LocalWorker
from tests.worker.traces import wait_until


def test_thread_pauses_until_a_lease_is_claimed(
    harness: WorkerHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(registry, "_handlers", {})
    handler("t")(print)
    worker = LocalWorker(harness.queue)
    step = mock.Mock(return_value=None)
    is_waiting = threading.Event()

    def wait_if_idle() -> bool:
        is_waiting.set()
        return worker.table.wait_if_idle(3600)

    thread = PeriodicThread("test", step, 0.001, wait_if_idle=wait_if_idle)
    thread.start()
    is_waiting.wait()
    harness.publish("t")
    assert step.call_count == 1

    worker.claim()

    assert worker.table.scoreboard.pulsed_at
    wait_until(lambda: step.call_count > 3, "regular steps")
    thread.stop()
    thread.join()
