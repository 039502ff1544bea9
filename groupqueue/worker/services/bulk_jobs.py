"""Run bulk jobs in the background of a worker process."""

from __future__ import annotations

import datetime
import logging
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Any

from django.db import connections

from groupqueue import conf
from groupqueue.common.service_threads import mark_busy, mark_idle
from groupqueue.core import calls
from groupqueue.core.operations.bulk_runner import TRANSIENT_ERRORS, run_job
from groupqueue.queues.base import perform_call
from groupqueue.transport.connections import new_transport
from groupqueue.worker.background_threads import ThreadGroup

log = logging.getLogger("groupqueue.worker")

RETRY_SECONDS = 5.0
STOP_TIMEOUT_SECONDS = 1.0


class BulkJobService:
    """Runs each bulk job in its own thread, alongside the handlers.

    If this worker stops being registered in Redis, other workers resume its jobs.
    """

    def __init__(self, worker_id: str) -> None:
        self._worker_id = worker_id
        self._threads = ThreadGroup()
        self._is_handing_over = False
        self._stopped = threading.Event()

    @property
    def is_idle(self) -> bool:
        """Whether no job is running."""
        return self._threads.is_idle

    def hand_over(self) -> None:
        """Ask the running jobs to stop, so that another worker can continue them.

        Each job first runs for at least as long as its planning took, because the next worker has
        to plan it again. Without this minimum, a job would never progress if processes were
        replaced in less time than planning takes.
        """
        self._is_handing_over = True

    def stop(self) -> None:
        """Stop each job after its current step, so that another worker can continue it.

        Wait briefly for the jobs to write their audit log entries.
        """
        self._is_handing_over = True
        self._stopped.set()
        self._threads.join(STOP_TIMEOUT_SECONDS)

    def start(self, queue: str, job_id: str) -> None:
        """Start running an unclaimed job, unless another worker claims it first."""
        name = f"groupqueue-bulk-job-{job_id}"
        # At the thread limit, the next heartbeat tries again.
        self._threads.start(job_id, partial(self._run, queue, job_id), name=name)

    def _run(self, queue: str, job_id: str) -> None:
        """Run a job until it ends or is handed over, restarting it after any error."""
        fields = {"action": "job_interrupted", "queue": queue, "job": job_id}
        transport = new_transport(queue)
        config = conf.get_config(queue)

        def perform(call: calls.ScriptCall[Any]) -> Any:
            mark_busy()
            return perform_call(queue, transport.perform, call)

        def wait(seconds: float) -> bool:
            """Sleep, and return whether the service has been stopped."""
            mark_idle()
            return self._stopped.wait(seconds)

        try:
            while True:
                flow = run_job(
                    config.shards,
                    config.codec,
                    job_id,
                    self._worker_id,
                    should_hand_over=self._new_handover_check(),
                    now=datetime.datetime.now(datetime.UTC),
                    get_result_ms=conf.get_result_ms,
                    dedup_ms=round(config.dedup_window * 1000),
                )
                try:
                    calls.run_flow(flow, perform, wait)
                    return
                except TRANSIENT_ERRORS as error:
                    log.warning(
                        "Bulk job %s was interrupted; restarting it: %s",
                        job_id,
                        error,
                        extra=fields,
                    )
                except Exception:
                    log.exception("Bulk job %s failed; restarting it", job_id, extra=fields)
                if self._is_handing_over or wait(RETRY_SECONDS):
                    return
        finally:
            transport.close()
            connections.close_all()  # The actions of a durable queue use the database.

    def _new_handover_check(self) -> Callable[[], bool]:
        """Return a function that tells one run of a job when to stop. See `hand_over`."""
        started_at = time.monotonic()
        earliest_at: float | None = None

        def should_hand_over() -> bool:
            nonlocal earliest_at
            now = time.monotonic()
            if earliest_at is None:  # The first call comes right after the job is planned.
                planning_seconds = now - started_at
                earliest_at = now + planning_seconds
            return self._stopped.is_set() or (self._is_handing_over and now >= earliest_at)

        return should_hand_over
