"""Tests for the results of tasks whose messages Redis has lost."""

from __future__ import annotations

import pytest

from groupqueue import get_queue
from groupqueue.testing import run_until_empty
from tests.durable.conftest import Snapshots, count_rows, relay
from tests.durable.sweeps import needs_sweep
from tests.durable.task_handlers import (
    _task_handlers,  # noqa: F401 - a fixture
)
from tests.tasks import shop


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


@pytest.mark.parametrize("is_kept", [False, True])
def test_declined_task_is_not_restored(snapshots: Snapshots, *, is_kept: bool) -> None:
    shop.reserve.enqueue(17)
    if is_kept:
        relay()
    assert run_until_empty().failed == 1
    assert not needs_sweep()
    shop.charge.enqueue(17, 5)
    relay()

    snapshots.flush()
    relay()

    assert run_until_empty().failed == 0
    assert shop.calls == [(17, 5)]
    relay()
    assert count_rows() == (0, 0)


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


@pytest.mark.parametrize("is_restored", [False, True])
def test_task_whose_record_was_lost_is_ready(snapshots: Snapshots, *, is_restored: bool) -> None:
    result = shop.charge.enqueue(17)
    snapshots.flush()
    if is_restored:
        relay()

    found = shop.charge.get_result(result.id)

    assert (found.status, found.args) == ("READY", [17])


def test_dead_task_whose_record_was_lost_has_failed(snapshots: Snapshots) -> None:
    result = shop.charge.enqueue(17)
    get_queue().skip("order:17", result.id)
    snapshots.flush()
    relay()

    assert shop.charge.get_result(result.id).status == "FAILED"
