"""Tests for the report of blocked work that a worker prints at its start."""

from __future__ import annotations

import threading
from typing import Any
from unittest import mock

import pytest

from groupqueue import Outgoing, get_queue, publish, publish_many
from groupqueue.core.calls import Settlement
from groupqueue.core.inspection.stored_messages import get_expiry_ms
from groupqueue.exceptions import ServerUnavailable
from groupqueue.management import blocked_work
from groupqueue.management.blocked_work import MAX_LISTED, BlockedWorkReporter, Notice, QueueWatcher
from tests.management.conftest import QueueHelper
from tests.worker.harness import WorkerHarness


@pytest.fixture
def harness(default_server: Any, tmp_path: Any, settings: Any) -> Any:
    harness = WorkerHarness(default_server.url, tmp_path, settings)
    yield harness
    harness.close()


def get_subcommands(notices: list[Notice]) -> list[str]:
    return [notice.command.partition("group_queues ")[2].split()[0] for notice in notices]


def test_healthy_queue_has_nothing_to_report(harness: WorkerHarness) -> None:
    harness.publish("note")
    publish("note", {}, group="later", queue=harness.queue, delay=3600, on_commit=False)

    assert QueueWatcher(harness.queue).read() == []


def test_controls_are_reported_again_only_when_more_waits(harness: WorkerHarness) -> None:
    queue = get_queue(harness.queue)
    queue.stop("Maintenance")
    queue.pause_topic("note")
    queue.pause("g", "\x1b[2J")
    watcher = QueueWatcher(harness.queue)

    notices = watcher.read()

    assert get_subcommands(notices) == ["start", "resume-topic", "resume"]
    assert all(notice.text.isprintable() for notice in notices)
    assert watcher.read() == []
    harness.publish("fail", "g")
    assert get_subcommands(watcher.read()) == ["start", "resume"]
    assert watcher.read() == []


@pytest.mark.parametrize("action", ["retry", "resume"])
def test_action_is_not_advised_if_it_drops_an_expired_step(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch, action: str
) -> None:
    publish("charge", 1, group="order", expires_in=3600)
    if action == "retry":
        helper.transport.settle(Settlement.halt(helper.claim(), "max_attempts", "KeyError"))
    else:
        helper.queue.pause("order")
    assert get_subcommands(QueueWatcher("default").read()) == [action]

    monkeypatch.setattr(blocked_work, "get_expiry_ms", lambda view: get_expiry_ms(view) - 7_200_000)
    assert get_subcommands(QueueWatcher("default").read()) == ["explain"]


def test_many_groups_are_counted(harness: WorkerHarness) -> None:
    for number in range(10):
        get_queue(harness.queue).pause(f"g{number}")
    harness.publish("note", "g7")

    first, *_, last = notices = QueueWatcher(harness.queue).read()

    assert len(notices) == MAX_LISTED + 1
    assert "g7" in first.text
    assert last.text == "7 more groups are paused."


@pytest.mark.parametrize("is_halted", [False, True])
def test_concurrent_group_is_reported_once_and_not_as_blocked(
    helper: QueueHelper, *, is_halted: bool
) -> None:
    publish_many([Outgoing("note", number, group="limited", width=2) for number in range(3)])
    for lease in (helper.claim(), helper.claim()):
        if is_halted:
            helper.transport.settle(Settlement.halt(lease, "max_attempts", "KeyError"))
        else:
            helper.transport.nack(lease, 3600, error="KeyError")

    [notice] = QueueWatcher("default").read()

    assert "Group" not in notice.text
    assert notice.command.endswith("retry limited")


def test_report_waits_for_a_server_that_starts_late(
    harness: WorkerHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    get_queue(harness.queue).pause("g")
    connect = mock.Mock(side_effect=[ServerUnavailable("down"), get_queue(harness.queue)])
    monkeypatch.setattr(blocked_work, "get_queue", connect)
    monkeypatch.setattr(blocked_work, "POLL_SECONDS", 0.001)
    written: list[Notice] = []

    BlockedWorkReporter([harness.queue], written.append, keep_watching=False)._run()

    assert get_subcommands(written) == ["resume"]


def test_slow_or_failing_read_holds_nothing_up(monkeypatch: pytest.MonkeyPatch) -> None:
    may_continue = threading.Event()

    def read(watcher: QueueWatcher) -> list[Notice]:
        may_continue.wait()
        if watcher._name == "down":
            raise ServerUnavailable("down")
        return [Notice("too late", "", "")]

    monkeypatch.setattr(QueueWatcher, "read", read)
    written: list[Notice] = []
    reporter = BlockedWorkReporter(["down", "slow"], written.append, keep_watching=True)

    reporter.start()
    reporter.stop()

    may_continue.set()
    assert reporter._thread
    reporter._thread.join()
    assert written == []
