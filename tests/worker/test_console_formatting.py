"""Tests for the development console's lines that are too slow to provoke in a real worker."""

from __future__ import annotations

import io
import logging
import time
import traceback
import uuid
from typing import Any
from unittest import mock

import pytest
from django.core.management.color import no_style
from django.db import OperationalError

from groupqueue.exceptions import HandlerTimeout, ServerUnavailable
from groupqueue.outbox import relay
from groupqueue.transport.connections import get_transport
from groupqueue.transport.error_translation import CommandNotExecuted
from groupqueue.worker import timeouts
from groupqueue.worker.attempt_table import AttemptTable
from groupqueue.worker.console import DevelopmentConsole, _create_handler
from groupqueue.worker.logs import OutageLogger
from groupqueue.worker.options import WorkerOptions
from groupqueue.worker.scoreboard import Activity, Entry
from groupqueue.worker.supervisor import lease_reaper
from groupqueue.worker.supervisor.child_process import ChildProcess, Hang


@pytest.fixture
def console() -> DevelopmentConsole:
    console = DevelopmentConsole(no_style(), is_verbose=False)
    console.setStream(io.StringIO())
    return console


def make_entry(group: str, token: int) -> Entry:
    now = time.monotonic()
    return Entry(token, 0, 0, "id", group.encode(), now, now, token, "topic", Activity.RUNNING)


def test_killed_process_has_lines_for_the_timeouts_that_are_not_blamed(
    console: DevelopmentConsole,
) -> None:
    options = WorkerOptions(queues=("default",))
    blamed, suspect, _bystander = entries = [make_entry(name, ord(name)) for name in "abc"]
    child = ChildProcess(0, options, scoreboard=mock.Mock(read_all=lambda: entries))
    error = HandlerTimeout("too slow")
    child.hangs = [Hang(blamed, error, is_cause=True), Hang(suspect, error, is_cause=False)]

    lease_reaper._DeadProcess(child).print_attempts(AttemptTable(console, options))

    [line] = console.stream.getvalue().splitlines()
    assert line.split()[1:5] == ["topic", "b", "timed", "out"]


def test_later_outage_is_shown_if_reconnections_are_not_logged(
    console: DevelopmentConsole, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.WARNING, "groupqueue.worker")
    reporter = OutageLogger("default")

    for _ in range(2):
        reporter.record_failure(ServerUnavailable("refused"))
        reporter.record_success()
    for record in caplog.records:
        console.handle(record)

    assert console.stream.getvalue().count("Cannot reach") == 2


def test_outage_has_one_line_at_its_start_and_one_at_its_end(
    console: DevelopmentConsole, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "groupqueue.worker")
    reporters = [OutageLogger("default"), OutageLogger("default", component="the lease renewer")]

    for _ in range(2):
        for reporter in reporters:
            reporter.record_failure(ServerUnavailable("refused"))
        for reporter in reporters:
            reporter.record_success()
    for record in caplog.records:
        console.handle(record)

    lines = console.stream.getvalue().splitlines()
    assert [line.split()[1] for line in lines] == ["Cannot", "Reconnected"] * 2


@pytest.mark.django_db
@pytest.mark.parametrize(
    ("served", "error", "cause", "lines"),
    [
        ("default", CommandNotExecuted, None, 0),
        ("default", ServerUnavailable, ConnectionResetError(), 0),
        ("default", ServerUnavailable, None, 1),  # For example, an interrupted resharding
        ("default", OperationalError, ConnectionResetError(), 1),
        ("same-server", CommandNotExecuted, None, 0),
        ("other-server", CommandNotExecuted, None, 1),
    ],
)
def test_relay_failure_is_printed_unless_the_worker_reports_the_outage(
    capsys: pytest.CaptureFixture[str],
    caplog: pytest.LogCaptureFixture,
    settings: Any,
    *,
    served: str,
    error: type[Exception],
    cause: Exception | None,
    lines: int,
) -> None:
    settings.DEBUG = True
    settings.GROUPQUEUE = settings.GROUPQUEUE | {
        "same-server": settings.GROUPQUEUE["default"],
        "other-server": {"CONNECTION": "unix:///unused.sock"},
    }
    console = _create_handler(WorkerOptions(queues=(served,)))
    failure = error("refused")
    failure.__cause__ = cause
    with mock.patch.object(relay, "BacklogSender", side_effect=failure):
        relay.TableRelay("default", "default", "worker", mock.Mock()).poll()

    [record] = [record for record in caplog.records if "Could not relay" in record.getMessage()]
    capsys.readouterr()
    console.handle(record)

    assert record.getMessage().endswith(": refused")
    assert len(capsys.readouterr().err.splitlines()) == lines


@pytest.mark.parametrize(("queue", "is_printed"), [("orders", False), ("mail", True)])
def test_other_queue_of_a_cluster_may_have_its_own_outage(
    settings: Any, *, queue: str, is_printed: bool
) -> None:
    cluster = {"CONNECTION": "redis+cluster://127.0.0.1:1"}
    settings.GROUPQUEUE = settings.GROUPQUEUE | {"orders": cluster, "mail": cluster}
    get_transport("orders")  # This doesn't connect.
    console = DevelopmentConsole(no_style(), is_verbose=False, queues=("orders",))
    fields = {"action": "relay_failed", "queue": queue, "levelno": logging.WARNING}
    record = logging.makeLogRecord({"msg": "%s", "args": (CommandNotExecuted(),), **fields})

    assert console.filter(record) is is_printed


def test_repeated_timeout_names_its_error_once(console: DevelopmentConsole) -> None:
    frames = [traceback.FrameSummary(f"{uuid.uuid4()}.py", 1, "hang")]
    error = timeouts.describe([make_entry("a", 1)], frames)
    record = logging.makeLogRecord(
        {
            "name": "groupqueue.worker",
            "levelno": logging.ERROR,
            "action": "handler_overdue",
            "msg": f"Task {error}",
            "exc_info": (HandlerTimeout, error, None),
            "exc_text": "".join(traceback.format_exception(error)),
        }
    )

    first, second = console.format(record), console.format(record)

    assert "Stack" in first
    assert second == first.partition("\n")[0]
