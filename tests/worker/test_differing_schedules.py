"""Tests that a schedule that differs among a worker's processes is reported."""

from __future__ import annotations

import pytest

from groupqueue import get_queue
from groupqueue.management.subcommands import doctor
from tests.worker.harness import WorkerHarness
from tests.worker.traces import wait_until

HANDLERS = """
import os

from groupqueue import handler

handler("unstable", every=86400 + os.getpid(), queue={queue!r})(lambda delivery: None)
handler("constant", every=86400, queue={queue!r})(lambda delivery: None)
"""


@pytest.mark.long
def test_supervisor_and_doctor_name_the_schedule(harness: WorkerHarness) -> None:
    harness.add_app("jobs", HANDLERS.format(queue=harness.queue))
    queue = get_queue(harness.queue)

    worker = harness.start_worker("--processes", 2)

    wait_until(lambda: queue.snapshot().worker_count == 2, "the processes")
    [problem] = [item for item in doctor.check(queue).findings if item.id == "schedules-differ"]
    assert (problem.level, problem.text.rpartition(" ")[2]) == ("warning", "unstable")
    worker.request_stop()
    assert worker.wait() == 0
    assert worker.log.count("Schedule 'unstable' differs") == 1
    assert "Schedule 'constant'" not in worker.log
