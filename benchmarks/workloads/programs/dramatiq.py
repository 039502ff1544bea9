"""Benchmark program for Dramatiq on Redis with per-account locks and the default middleware."""

from __future__ import annotations

import threading

import dramatiq
from dramatiq import worker as dramatiq_worker
from dramatiq.brokers.redis import RedisBroker

from benchmarks.workloads.deposit_job import THREADS, job, run
from benchmarks.workloads.locking import deposit_with_lock
from benchmarks.workloads.project import get_project

broker = RedisBroker(url=get_project().url)
dramatiq.set_broker(broker)
deposit = dramatiq.actor(deposit_with_lock)


def publish() -> None:
    for message in job().messages():
        deposit.send(*message)


def work() -> None:
    dramatiq_worker.QUEUE_PREFETCH = dict(job().options)["prefetch"]
    dramatiq.Worker(broker, worker_threads=THREADS).start()
    threading.Event().wait()


if __name__ == "__main__":
    run(publish=publish, work=work)
