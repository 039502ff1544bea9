"""What becomes of tasks of Django's framework when workers die?"""

from __future__ import annotations

import pytest

from tests import settings
from tests.worker.harness import WorkerHarness
from tests.worker.traces import wait_until

if not hasattr(settings, "TASKS"):
    pytest.skip("there is no Tasks framework", allow_module_level=True)


def test_a_task_outlives_its_worker_and_fails_when_it_has_killed_too_many(
    harness: WorkerHarness,
) -> None:
    from tests.tasks.shop import kill_worker

    harness.configure(VISIBILITY_TIMEOUT=3600, MAX_CRASHES=2)
    on_stage = kill_worker.using(queue_name=harness.queue)
    survivor, killer = on_stage.enqueue(1), on_stage.enqueue(100)

    harness.start_worker()

    for result in (survivor, killer):
        wait_until(lambda result=result: result.refresh() or result.is_finished, "a result")
    assert (survivor.status, survivor.attempts) == ("SUCCESSFUL", 2)
    assert survivor.return_value == "survived"
    assert len(set(survivor.worker_ids)) == 2
    assert (killer.status, killer.attempts) == ("FAILED", 2)
    assert "2 workers died" in killer.errors[0].traceback
