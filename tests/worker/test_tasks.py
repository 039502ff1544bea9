"""Tests for Django tasks whose worker crashes."""

from __future__ import annotations

import pytest

from groupqueue import get_queue
from tests import settings
from tests.worker.harness import WorkerHarness
from tests.worker.traces import wait_until

if not hasattr(settings, "TASKS"):
    pytest.skip("there is no Tasks framework", allow_module_level=True)


@pytest.mark.long
def test_task_that_keeps_crashing_fails_when_max_crashes_is_reached(
    harness: WorkerHarness,
) -> None:
    from tests.tasks.shop import kill_worker

    harness.configure(VISIBILITY_TIMEOUT=3600, MAX_CRASHES=2)
    task = kill_worker.using(queue_name=harness.queue)
    survivor, killer = task.enqueue(1), task.enqueue(100)

    harness.start_worker()

    for result in (survivor, killer):
        wait_until(lambda result=result: result.refresh() or result.is_finished, "a result")
    assert (survivor.status, survivor.attempts) == ("SUCCESSFUL", 2)
    assert survivor.return_value == "survived"
    assert len(set(survivor.worker_ids)) == 2
    assert (killer.status, killer.attempts) == ("FAILED", 2)
    assert "2 workers crashed" in killer.errors[0].traceback


@pytest.mark.long
def test_task_has_its_own_timeout(harness: WorkerHarness) -> None:
    from tests.tasks.shop import hang

    harness.configure(MAX_CRASHES=1)
    result = hang.using(queue_name=harness.queue).enqueue()

    harness.start_worker()

    wait_until(lambda: result.refresh() or result.finished_at, "a result")
    assert (result.status, result.attempts) == ("FAILED", 1)
    # The result is stored before the message is settled.
    wait_until(lambda: get_queue(harness.queue).snapshot().dead_letters == 1, "a dead letter")
