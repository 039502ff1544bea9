"""Tests for running bulk jobs in workers."""

from __future__ import annotations

import pytest

from groupqueue.core.calls import Settlement
from groupqueue.core.inspection.halted_group_finder import HaltFilter
from groupqueue.core.operations.bulk_jobs import BulkJob, JobView
from groupqueue.queues import get_queue
from groupqueue.transport.connections import get_transport
from tests.worker.harness import WorkerHarness
from tests.worker.traces import wait_until

# Planning causes the process to be recycled, and lasts until its replacement has started.
SLOW_PLANNING = """
from groupqueue import publish
from groupqueue.core.operations import bulk_runner
from tests.worker.project.handlers import CONFIG, traces

find_halted = bulk_runner.find_halted

def find_slowly(*arguments):
    publish("note", {}, group="g", queue=next(iter(CONFIG.queues)))
    traces.wait_for("worker_started", 2)
    traces.record("planned")
    return find_halted(*arguments)

bulk_runner.find_halted = find_slowly
"""


def submit_resume_job(harness: WorkerHarness, groups: str, per_second: float | None = None) -> None:
    transport = get_transport(harness.queue)
    for group in groups:
        harness.publish("note", group)
        transport.settle(Settlement.halt(transport.claim("worker", 60), "why", "error"))
    job = BulkJob(kind="resume", filter=HaltFilter(), per_second=per_second)
    get_queue(harness.queue).submit(job)


@pytest.mark.long
def test_process_finishes_planning_a_bulk_job_before_it_is_recycled(
    harness: WorkerHarness,
) -> None:
    harness.add_app("slow", SLOW_PLANNING)
    submit_resume_job(harness, "a")

    harness.start_worker("--max-messages-per-child=1")

    harness.wait_for_ended(group="a")
    assert harness.traces.wait_for("planned")[0].pid == harness.wait_for_processes()[0]


def test_progress_of_a_bulk_job_is_recorded_in_the_audit_log_when_the_worker_stops(
    harness: WorkerHarness,
) -> None:
    harness.config.constants["groupqueue.worker.services.bulk_jobs.STOP_TIMEOUT_SECONDS"] = 60
    submit_resume_job(harness, "ab", per_second=0.01)
    worker = harness.start_worker()
    harness.wait_for_ended()

    worker.signal()

    assert worker.wait() == 0
    queue = get_queue(harness.queue)
    assert [action.count for action in queue.audit_log() if action.source == "bulk job"] == [1]
    assert [(job.state, job.done) for job in queue.jobs()] == [("running", 1)]


@pytest.mark.long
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
    job_id = queue.submit(BulkJob(kind="resume", filter=halt_filter, per_second=30))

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
