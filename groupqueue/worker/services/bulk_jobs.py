"""How does a worker process carry out what operators leave to the workers?"""

from __future__ import annotations

import logging
import threading
import time

from groupqueue import conf
from groupqueue.core import calls
from groupqueue.core.operations.bulk_runner import TRANSIENT_ERRORS, run_job
from groupqueue.transport.connections import new_transport

log = logging.getLogger("groupqueue.worker")

AFTER_ERROR_SECONDS = 5.0


class BulkJobService:
    """Carries out operators' jobs, each in a thread of its own, beside the handlers.

    The threads end with the process: then its worker leaves the registry, and others take over.
    """

    def __init__(self, worker_id: str) -> None:
        self._worker_id = worker_id
        self._under_way: set[str] = set()

    def begin(self, queue: str, job_id: str) -> None:
        """Carry out a job that no living worker has, unless another one is quicker."""
        if job_id in self._under_way:
            return
        thread = threading.Thread(
            target=self._carry_out,
            args=(queue, job_id),
            name=f"groupqueue-bulk-job-{job_id}",
            daemon=True,
        )
        self._under_way.add(job_id)
        try:
            thread.start()
        except RuntimeError:  # the system has no thread left
            self._under_way.discard(job_id)

    def _carry_out(self, queue: str, job_id: str) -> None:
        fields = {"action": "job_interrupted", "queue": queue, "job": job_id}
        transport, config = new_transport(queue), conf.get_config(queue)
        try:
            while True:
                flow = run_job(config.shards, config.codec, job_id, self._worker_id)
                try:
                    calls.run_flow(flow, transport.perform, time.sleep)
                    return
                except TRANSIENT_ERRORS as error:
                    log.warning("job %s is begun anew: %s", job_id, error, extra=fields)
                except Exception:
                    log.exception("job %s broke off, and is begun anew", job_id, extra=fields)
                time.sleep(AFTER_ERROR_SECONDS)
        finally:
            transport.close()
            self._under_way.discard(job_id)
