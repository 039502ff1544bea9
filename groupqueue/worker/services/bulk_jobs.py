"""Run bulk jobs in the background of a worker process."""

from __future__ import annotations

import logging
import threading
import time

from groupqueue import conf
from groupqueue.core import calls
from groupqueue.core.operations.bulk_runner import TRANSIENT_ERRORS, run_job
from groupqueue.transport.connections import new_transport

log = logging.getLogger("groupqueue.worker")

RETRY_SECONDS = 5.0


class BulkJobService:
    """Runs each bulk job in its own thread, alongside the handlers.

    The threads die with the process. Once it has left the registry, other workers resume the jobs.
    """

    def __init__(self, worker_id: str) -> None:
        self._worker_id = worker_id
        self._under_way: set[str] = set()

    def start(self, queue: str, job_id: str) -> None:
        """Start an unowned job, unless another worker claims it first."""
        if job_id in self._under_way:
            return
        thread = threading.Thread(
            target=self._run,
            args=(queue, job_id),
            name=f"groupqueue-bulk-job-{job_id}",
            daemon=True,
        )
        self._under_way.add(job_id)
        try:
            thread.start()
        except RuntimeError:  # The thread limit has been reached.
            self._under_way.discard(job_id)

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
            self._under_way.discard(job_id)
