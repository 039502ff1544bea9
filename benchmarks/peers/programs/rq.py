"""Benchmark program for RQ, running jobs without forking."""

from __future__ import annotations

from redis import Redis
from rq import Queue, SimpleWorker
from rq.serializers import JSONSerializer

from benchmarks.peers import base_program

SETTINGS = (
    "SimpleWorker: no fork per job, one job at a time (RQ has no concurrency in a process)",
    "JSONSerializer in place of pickle",
    "result_ttl=0: results are not kept",
    "logging at ERROR, job descriptions not logged",
    "bulk publishing: Queue.enqueue_many",
)


def publish() -> None:
    queue = _queue()
    if base_program.job().batch_size == 1:
        for _, payload in base_program.iter_messages():
            queue.enqueue(base_program.handle, payload, result_ttl=0, description="")
        return
    for messages in base_program.iter_batches():
        queue.enqueue_many(
            [
                Queue.prepare_data(base_program.handle, (payload,), result_ttl=0, description="")
                for _, payload in messages
            ]
        )


def work() -> None:
    queue = _queue()
    worker = SimpleWorker(
        [queue],
        connection=queue.connection,
        serializer=JSONSerializer,
        log_job_description=False,
    )
    worker.work(logging_level="ERROR")


def _queue() -> Queue:
    return Queue(connection=Redis.from_url(base_program.job().url), serializer=JSONSerializer)


if __name__ == "__main__":
    base_program.run(publish=publish, work=work, settings=SETTINGS)
