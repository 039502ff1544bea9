"""Run bulk jobs in the background of a worker process."""

from __future__ import annotations

import contextlib
import logging
import time
from functools import partial

from groupqueue import conf
from groupqueue.core import calls
from groupqueue.core.operations.bulk_runner import TRANSIENT_ERRORS, run_job
from groupqueue.transport.connections import new_transport
from groupqueue.worker.thread_group import ThreadGroup

log = logging.getLogger("groupqueue.worker")

RETRY_SECONDS = 5.0


class BulkJobService:
    """Runs each bulk job in its own thread, alongside the handlers.

    The threads end when the process exits. Other workers resume the jobs once this worker is no
    longer registered in Redis.
    """

    def __init__(self, worker_id: str) -> None:
        self._worker_id = worker_id
        self._threads = ThreadGroup()

    def start(self, queue: str, job_id: str) -> None:
        """Start an unowned job, unless another worker claims it first."""
        name = f"groupqueue-bulk-job-{job_id}"
        with contextlib.suppress(RuntimeError):  # Out of threads. The next heartbeat tries again.
            self._threads.start(job_id, partial(self._run, queue, job_id), name=name)

    def _run(self, queue: str, job_id: str) -> None:
        fields = {"action": "job_interrupted", "queue": queue, "job": job_id}
        transport, config = new_transport(queue), conf.get_config(queue)
        try:
            while True:
                flow = run_job(config.shards, config.codec, job_id, self._worker_id)
                try:
                    calls.run_flow(flow, transport.perform, time.sleep)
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
                time.sleep(RETRY_SECONDS)
        finally:
            transport.close()
