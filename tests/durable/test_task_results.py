"""Tests for the results of tasks whose messages Redis has lost."""

from __future__ import annotations

import pytest

from groupqueue import get_queue, handlers
from groupqueue.testing import run_until_empty
from tests.durable.conftest import Configure, Snapshots, relay
from tests.tasks import shop

HANDLERS = handlers.registry._handlers


@pytest.fixture(autouse=True)
def _task_handlers(configure: Configure, monkeypatch: pytest.MonkeyPatch) -> None:
    """Bring back the handlers that run tasks, which `configure` removes."""
    monkeypatch.setattr(handlers.registry, "_handlers", HANDLERS)


def test_task_that_awaits_its_replay_is_not_reported_as_failed(snapshots: Snapshots) -> None:
    result = shop.charge.enqueue(17)
    # Keep the task's record, as a worker does that writes it just after the loss.
    record = {key: dump for key, dump in snapshots.save().items() if b":result:" in key}
    snapshots.restore(record)

    result.refresh()
    assert result.status == "READY"

    relay()
    run_until_empty()
    result.refresh()
    assert result.status == "SUCCESSFUL"


@pytest.mark.parametrize("action", ["purge", "skip"])
def test_withdrawn_task_is_reported_as_failed(action: str) -> None:
    result = shop.charge.enqueue(17)

    getattr(get_queue(), action)("order:17", *([result.id] if action == "skip" else []))

    result.refresh()
    assert result.status == "FAILED"


def test_failure_is_reported_before_the_row_is_marked() -> None:
    result = shop.fail.enqueue()

    run_until_empty(raise_errors=False, advance_parked=True)

    result.refresh()
    assert result.status == "FAILED"
