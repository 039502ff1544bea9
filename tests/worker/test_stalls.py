"""Tests that a call isn't blamed for time during which its process could not run."""

from __future__ import annotations

from collections.abc import Callable
from traceback import FrameSummary
from unittest import mock

import pytest

from groupqueue import handler, registry
from groupqueue.worker import timeouts, watchdog
from groupqueue.worker.call import CallResult, HandlerCall
from groupqueue.worker.lease_table import LeaseTable
from groupqueue.worker.options import WorkerOptions
from groupqueue.worker.supervisor import hang_detection
from groupqueue.worker.supervisor.child_process import ChildProcess
from tests.worker.harness import WorkerHarness
from tests.worker.local_worker import LocalWorker
from tests.worker.simulation import Clock


class Process:
    """A running call with a timeout of 5 s, and the two components that enforce it."""

    def __init__(self, queue: str, clock: Clock) -> None:
        self.clock, worker = clock, LocalWorker(queue)
        self.call: HandlerCall = worker.start(*worker.claim())
        worker.table.begin(self.call)
        self.restart, self.popen = mock.Mock(), mock.Mock(**{"poll.return_value": None})
        self.table = worker.table
        self._scoreboard = worker.table.scoreboard
        self._child = ChildProcess(
            0, WorkerOptions(queues=(queue,)), self.popen, scoreboard=self._scoreboard
        )
        self._watchdog = watchdog.Watchdog(
            worker.table,
            mock.Mock(blocked_seconds=0),
            restart=self.restart,
            exit_now=mock.Mock(),
            expire_leases=mock.Mock(),
        )

    def run(self, seconds: float, *, is_responsive: bool = True) -> None:
        for _ in range(round(seconds / 0.1)):
            self.clock.now += 0.1
            hang_detection.kill_if_hung(self._child)
            if is_responsive:
                self._scoreboard.pulse()
                self._watchdog.check(self.clock.now)


@pytest.fixture
def process(harness: WorkerHarness, monkeypatch: pytest.MonkeyPatch) -> Process:
    clock = Clock()
    for name in ("scoreboard", "lease_table", "watchdog", "supervisor.hang_detection"):
        monkeypatch.setattr(f"groupqueue.worker.{name}.time", clock)
    monkeypatch.setattr(hang_detection, "_request_dump", lambda *_: "a stack")
    monkeypatch.setattr(registry, "_handlers", {})
    handler("t", timeout=5)(print)
    harness.publish("t")
    return Process(harness.queue, clock)


def test_call_gets_back_the_time_for_which_the_gil_was_held(process: Process) -> None:
    process.run(4)
    process.run(1.5, is_responsive=False)

    process.run(0.5)
    assert process.call.timeout is None

    process.run(1)
    assert process.restart.called
    assert not process.call.is_delayed


def test_suspended_worker_does_not_blame_its_calls(process: Process) -> None:
    process.run(1)
    process.clock.now += 600

    process.run(1)

    assert not process.popen.kill.called
    assert process.call.is_delayed


def test_process_that_stays_unresponsive_after_a_suspension_is_killed(process: Process) -> None:
    process.run(1)
    process.clock.now += 600

    process.run(3, is_responsive=False)

    assert process.popen.kill.called


@pytest.mark.parametrize("is_restarting", [False, True])
@pytest.mark.parametrize("end", [LeaseTable.finish, LeaseTable.record_success])
def test_call_that_ends_while_its_stack_is_read_has_not_timed_out(
    process: Process,
    monkeypatch: pytest.MonkeyPatch,
    end: Callable[..., None],
    *,
    is_restarting: bool,
) -> None:
    def end_call(_thread: int) -> list[FrameSummary]:
        end(process.table, process.call, CallResult(finished=process.call.deliveries, seconds=5))
        return []

    monkeypatch.setattr(timeouts, "get_thread_stack", end_call)
    exit_now = mock.Mock()
    monkeypatch.setattr(process._watchdog, "_exit_now", exit_now)
    monkeypatch.setattr(process._watchdog, "_is_restarting", is_restarting)

    process.run(6)

    assert process.call.leases[0].done == 1
    assert not exit_now.called
    assert not process.restart.called
    assert process.call.timeout is None
