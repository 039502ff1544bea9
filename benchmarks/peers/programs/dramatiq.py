"""Benchmark program for Dramatiq with the Redis broker."""

from __future__ import annotations

import logging
import threading

import dramatiq
from dramatiq import worker as dramatiq_worker
from dramatiq.brokers.redis import RedisBroker

from benchmarks.peers import base_program

PREFETCH = 1000
SETTINGS = (
    f"dramatiq_queue_prefetch={PREFETCH}: with the default of 2 per thread the consumer"
    " sleeps whenever that is full",
    "threads in one process, as many as the concurrency",
    "no result backend, standard middleware, logging at ERROR",
    "bulk publishing: not supported; groups enqueue their messages one by one",
)

broker = RedisBroker(url=base_program.job().url)
dramatiq.set_broker(broker)
noop = dramatiq.actor(base_program.handle, actor_name="nothing")


def publish() -> None:
    for _, payload in base_program.iter_messages():
        noop.send(payload)


def work() -> None:
    logging.getLogger("dramatiq").setLevel(logging.ERROR)
    dramatiq_worker.QUEUE_PREFETCH = PREFETCH  # Same as setting dramatiq_queue_prefetch.
    dramatiq.Worker(broker, worker_threads=base_program.job().concurrency).start()
    threading.Event().wait()


if __name__ == "__main__":
    base_program.run(publish=publish, work=work, settings=SETTINGS)
