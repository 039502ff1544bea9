"""Run a bulk job as a worker would."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from groupqueue.core import calls
from groupqueue.core.codec import JSONCodec
from groupqueue.core.operations.bulk_jobs import JobView
from groupqueue.core.operations.bulk_runner import run_job
from tests.management.conftest import QueueHelper


def send_heartbeat(helper: QueueHelper, worker: str) -> list[str]:
    """Send a heartbeat and return the ids of the jobs offered to the worker."""
    call = calls.worker.heartbeat(helper.queue.prefix, worker, {"pid": 1}, retention_ms=60_000)
    return list(helper.transport.perform(call).jobs)


def execute_job(
    helper: QueueHelper,
    job_id: str,
    worker: str = "anna",
    *,
    pause: Callable[[float], None] = lambda _: None,
    perform: Callable[[calls.ScriptCall[Any]], Any] | None = None,
    **options: Any,
) -> JobView:
    """Run a job as a worker would and return its final state."""
    send_heartbeat(helper, worker)
    flow = run_job(helper.queue.shards, JSONCodec(), job_id, worker, **options)
    calls.run_flow(flow, perform or helper.transport.perform, pause)
    return get_job(helper, job_id)


def get_job(helper: QueueHelper, job_id: str) -> JobView:
    [job] = [job for job in helper.queue.jobs() if job.id == job_id]
    return job
