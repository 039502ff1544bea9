"""Tests for what operators see while a durable queue is restored."""

from __future__ import annotations

import pytest

from groupqueue import get_queue
from groupqueue.actions.problems import find_problems
from groupqueue.outbox.backlog import get_backlog
from groupqueue.outbox.durable import missing
from groupqueue.testing import run_until_empty
from groupqueue.transport.connections import get_transport
from tests.durable.conftest import ALL_DATABASES, publish_range, record, relay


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
