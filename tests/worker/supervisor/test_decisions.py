"""Tests for what the supervisor concludes from a process's reports and exit code."""

from __future__ import annotations

import json
import os
import selectors
import signal
import time
from collections.abc import Iterator
from typing import Any
from unittest import mock

import pytest

from groupqueue.worker.exit_codes import EXIT_TIMEOUT
from groupqueue.worker.interruptions import FinishedTask, ForcedExit, Interruption, LeaseId
from groupqueue.worker.options import WorkerOptions
from groupqueue.worker.scoreboard import Activity
from groupqueue.worker.supervisor import health, lease_reaper, main
from groupqueue.worker.supervisor.child_process import ChildProcess
from groupqueue.worker.supervisor.isolation import Isolation
from groupqueue.worker.supervisor.process_status import ProcessStatus

LAST_REPORT = {"processed": 0, "failed": 0, "reason": ""}


def create_child(report: dict[str, Any], *, is_isolated: bool = False) -> ChildProcess:
    child = ChildProcess(0, WorkerOptions(queues=(), is_isolated=is_isolated))
    child.started_at = time.monotonic()
    child.status.update(report)
    return child


def test_unknown_report_keys_are_ignored() -> None:
    child = create_child({"from_a_newer_release": 1, "started": True})

    assert child.status == ProcessStatus(has_started=True)


def test_forced_exit_keeps_its_format_across_releases() -> None:
    row = [0, 1, 8, ["a", "b"], "group", 2, 0, False, "", ["b", "2", 60], [["a", "1", 60]]]
    interruption = Interruption(
        queue=0,
        shard=1,
        token=8,
        ids=["a", "b"],
        key="group",
        done=2,
        result=FinishedTask(id="b", detail="2", retention_ms=60),
        other_results=[FinishedTask(id="a", detail="1", retention_ms=60)],
    )
    forced_exit = ForcedExit([LeaseId(queue=0, shard=1, token=7)], [interruption], is_timeout=True)

    assert json.loads(json.dumps(forced_exit)) == [[[0, 1, 7]], [row], True]
    newer_report = [[[0, 1, 7]], [[*row, "new field"]], True, "new field"]
    assert create_child({"exit": newer_report}).status.forced_exit == forced_exit


def test_new_fields_of_nested_records_are_ignored() -> None:
    task_row = ["a", "1", 60, "new field"]
    row = [0, 1, 8, ["a"], "group", 1, 0, False, "", task_row, [task_row]]

    forced_exit = ForcedExit.from_report([[[0, 1, 7, "new field"]], [row], False])

    assert forced_exit.crashed == [LeaseId(queue=0, shard=1, token=7)]
    [interruption] = forced_exit.interrupted
    task = FinishedTask(id="a", detail="1", retention_ms=60)
    assert interruption.result == task
    assert interruption.other_results == [task]


def test_each_reservation_must_be_granted() -> None:
    status = ProcessStatus(reservation_seconds=30, reserved_until=100)

    status.update({"reservation": 60})

    assert status == ProcessStatus(reservation_seconds=60)


@pytest.mark.parametrize(
    ("report", "code", "expected"),
    [
        ({}, 1, False),
        ({"worker_id": "w"}, 0, True),
        ({"worker_id": "w", **LAST_REPORT}, 0, False),
        ({"worker_id": "w", **LAST_REPORT}, 1, True),
        ({"worker_id": "w", "exit": [[], [], False], **LAST_REPORT}, 0, True),
    ],
)
def test_exits_that_need_the_reaper(report: dict[str, Any], code: int, *, expected: bool) -> None:
    assert main._may_have_left_leases(create_child(report).status, code) is expected


def test_only_unexpected_early_exits_increase_the_backoff(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(main, "HEALTHY_SECONDS", 3600)
    child = create_child({"started": True})

    assert not main._should_reset_backoff(child, 1)
    assert main._should_reset_backoff(child, EXIT_TIMEOUT)
    assert main._should_reset_backoff(create_child({"started": True}, is_isolated=True), 1)
    assert not main._should_reset_backoff(create_child({}, is_isolated=True), 1)
    child.started_at -= 3600
    assert main._should_reset_backoff(child, 1)


def test_replacement_has_limited_time_to_become_ready(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(health, "REPORT_TIMEOUT_SECONDS", 3600)
    child = create_child({})
    child.is_replacement = True
    worker = health.Health([child])

    assert worker.readiness_errors() == []
    child.started_at -= 3600
    assert worker.readiness_errors() == ["process 1: starting"]


def test_failed_imports_count_until_the_next_process_reports() -> None:
    child = create_child({"hindrance": ""})
    child.unimported = ["shop.tasks"]
    worker = health.Health([child])

    assert worker.readiness_errors() == ["process 1: could not import shop.tasks"]
    child.status.update({"unimported": []})
    assert worker.readiness_errors() == []


@pytest.fixture
def supervisor() -> Iterator[main.Supervisor]:
    """A supervisor that hasn't started any processes."""
    supervisor = main.Supervisor(WorkerOptions(queues=(), processes=3, max_messages=8))
    yield supervisor
    supervisor._selector.close()
    os.close(supervisor._wakeup_read_fd)
    os.close(supervisor._wakeup_write_fd)


def test_shares_of_max_messages_add_up(supervisor: main.Supervisor) -> None:
    assert [child.options.max_messages for child in supervisor._children] == [3, 3, 2]


def test_closed_report_pipe_stops_waking_the_supervisor(supervisor: main.Supervisor) -> None:
    child = create_child({})
    child.report_fd, write_fd = os.pipe()
    os.close(write_fd)
    with open(child.report_fd, "rb"):
        supervisor._selector.register(child.report_fd, selectors.EVENT_READ, child)

        supervisor._read_reports(child)

        assert supervisor._selector.select(0) == []


def test_process_is_supervised_again_after_a_reservation() -> None:
    child = create_child({})
    child.is_suspended = True
    child.is_done = True
    start = mock.Mock()

    Isolation([child], child.options, mock.Mock(), start=start, send=mock.Mock()).step()

    start.assert_called_once_with(child)
    assert not child.is_done
    assert not child.is_suspended


def test_crash_log_lists_the_first_groups_and_counts_the_others(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(lease_reaper, "MAX_LOGGED_INTERRUPTIONS", 2)
    entries = [
        mock.Mock(key=key, queue=0, label="topic", activity=Activity.RUNNING)
        for key in (b"a", b"b", b"c")
    ]

    lease_reaper.Reaper(["default"])._log_running("worker", entries)

    [record] = caplog.records
    assert vars(record)["groups"] == ["a", "b"]
    assert record.getMessage().endswith("and 1 more")


@pytest.mark.parametrize(
    ("signals_by_time", "commands"),
    [
        ({0: "SIGTERM", 0.4: "SIGTERM"}, ["drain"]),
        ({0: "SIGINT", 0.4: "SIGTERM"}, ["drain"]),
        ({0: "SIGTERM", 0.4: "SIGTERM", 0.6: "SIGTERM"}, ["drain", "stop"]),
        ({0: "SIGINT", 0.1: "SIGINT"}, ["drain", "stop"]),
    ],
)
def test_only_a_sigterm_soon_after_the_first_signal_is_a_duplicate(
    supervisor: main.Supervisor, signals_by_time: dict[float, str], commands: list[str]
) -> None:
    with mock.patch.object(main, "time") as clock:
        for now, name in signals_by_time.items():
            clock.monotonic.return_value = now
            supervisor._on_signal(signal.Signals[name])
            supervisor._process_signals()

    assert supervisor._commands_sent == commands
