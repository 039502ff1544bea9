"""Tests for running bulk jobs in workers."""

from __future__ import annotations

from groupqueue.core.operations.bulk_jobs import BulkJob, JobView
from groupqueue.core.operations.halted_groups import HaltFilter
from groupqueue.queues import get_queue
from tests.worker.harness import WorkerHarness
from tests.worker.traces import wait_until


def test_job_is_resumed_after_worker_is_killed(
    harness: WorkerHarness,
) -> None:
    harness.config.constants["groupqueue.worker.services.heartbeats.HEARTBEAT_SECONDS"] = 0.1
    harness.configure(MAX_ATTEMPTS=1)
    for number in range(60):
        harness.publish("recover" if number % 6 else "fail", f"group-{number}")
    queue = get_queue(harness.queue)
    harness.start_worker("--processes", 2)
    harness.wait_until(lambda snapshot: snapshot.halted == 60, "60 halted groups")
    harness.open_gate()

    halt_filter = HaltFilter(error="simulated failure")
    job_id = queue.submit(BulkJob(kind="resume", wanted=halt_filter, per_second=30))

    def job() -> JobView:
        [view] = queue.jobs()
        return view

    wait_until(lambda: job().done >= 10, "the job to start")
    worker = harness.client.hget(harness.keys.named(f"job:{job_id}"), "worker").decode()
    harness.kill(int(worker.split(":")[-2]))
    wait_until(lambda: not job().is_open, "the job to finish")

    ended = job()
    assert (ended.state, ended.total, ended.done, ended.failed) == ("done", 60, 60, 0)
    assert (ended.handled, ended.failed_again, ended.waiting) == (50, 10, 0)
    harness.wait_for_ended(50)
    assert {view.group for view in queue.halted()} == {f"group-{n}" for n in range(0, 60, 6)}
    assert harness.client.hget(harness.keys.named(f"job:{job_id}"), "worker").decode() != worker
