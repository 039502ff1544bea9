"""Tests for what operators see while a durable queue is restored."""

from __future__ import annotations

import pytest
from django.db import OperationalError

from groupqueue import get_queue
from groupqueue.outbox.backlog import get_backlog
from groupqueue.outbox.durable import missing
from groupqueue.outbox.durable.restoring import Restorer
from groupqueue.outbox.durable.rows import KeptRows
from groupqueue.reports.problems import find_problems
from groupqueue.testing import run_until_empty
from groupqueue.transport.connections import get_transport
from tests.durable.conftest import ALL_DATABASES, publish_range, record, record_loss, relay


def read_problems() -> dict[str, str]:
    queue = get_queue()
    problems = find_problems(queue, queue.snapshot(), get_backlog("default"))
    return {problem.id: problem.text for problem in problems if problem.level != "notice"}


@ALL_DATABASES
@pytest.mark.parametrize("loss", ["flush", "snapshot"])
@pytest.mark.usefixtures("kept_at_once")
def test_lost_messages_are_a_problem_until_they_are_restored(snapshots, monkeypatch, loss) -> None:
    monkeypatch.setattr(missing, "SAMPLE_ROWS", 2)
    publish_range(5, "old")
    relay()
    saved = snapshots.save()
    publish_range(5, "new")
    assert read_problems() == {}

    if loss == "flush":
        snapshots.flush()
        publish_range(5, "after the loss")
    else:
        snapshots.restore(saved)
    assert read_problems()["restore-pending"].endswith("at least 2")

    relay()
    record()
    run_until_empty()
    assert "restore-pending" not in read_problems()  # The finished rows still exist.


@ALL_DATABASES
@pytest.mark.parametrize("was_checked", [False, True])
@pytest.mark.usefixtures("kept_at_once")
def test_loss_is_an_error_until_the_unsampled_rows_are_restored(
    snapshots, monkeypatch, was_checked
) -> None:
    monkeypatch.setattr(missing, "SAMPLE_ROWS", 2)
    for group in ("first", "middle", "last"):
        publish_range(2, group)
    if was_checked:
        relay()
    snapshots.flush()
    record_loss()

    restorer = Restorer(KeptRows("default", "default"))
    restorer.restore_now(["first", "last"], get_transport().perform)
    assert "data-lost" in read_problems()

    restore = Restorer.restore
    with monkeypatch.context() as patch:
        patch.setattr(Restorer, "restore", lambda self, _groups: restore(self, []))
        relay()
    assert "data-lost" in read_problems()

    relay()
    publish_range(5, "new and unchecked")
    assert "data-lost" not in read_problems()


@pytest.mark.usefixtures("kept_at_once")
def test_loss_is_an_error_if_the_rows_cannot_be_compared(snapshots, monkeypatch) -> None:
    def time_out(*_: object) -> None:
        raise OperationalError("timed out")

    publish_range(1)
    snapshots.flush()
    record_loss()
    monkeypatch.setattr(KeptRows, "confirm_lost", time_out)

    assert "data-lost" in read_problems()


def test_restored_messages_are_not_counted_as_published(snapshots) -> None:
    publish_range(10)
    relay()
    snapshots.flush()
    relay()
    transport = get_transport()
    transport.ack(transport.claim("worker", 60))

    trend = get_queue().trend(minutes=3)

    assert sum(minute.published for minute in trend.minutes) == 0
    assert trend.drained_in_seconds is not None
    assert (trend.minutes[0].backlog, trend.minutes[-1].backlog) == (0, 9)
