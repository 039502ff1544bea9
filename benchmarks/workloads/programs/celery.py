"""Benchmark program for Celery.

It uses late acknowledgement and doesn't store results. Unless `unlocked`, it locks each account.
"""

from __future__ import annotations

from celery import Celery
from django.db import transaction

from benchmarks.workloads import deposits
from benchmarks.workloads.deposit_job import THREADS, job, run
from benchmarks.workloads.locking import deposit_with_lock
from benchmarks.workloads.project import get_project

OPTIONS = dict(job().options)

app = Celery("work", broker=get_project().url)
app.conf.update(
    task_acks_late=True,
    task_ignore_result=True,
    worker_disable_rate_limits=True,
    worker_prefetch_multiplier=OPTIONS["prefetch"],
    CELERY_DB_REUSE_MAX=10**9,  # Otherwise Celery closes database connections after every task.
)
deposit = app.task(name="deposit")(deposits.deposit if "unlocked" in OPTIONS else deposit_with_lock)


def publish() -> None:
    with app.producer_pool.acquire(block=True) as producer:
        for message in job().messages():
            deposit.apply_async(message, producer=producer)


def send(account: int, number: int) -> None:
    transaction.on_commit(lambda: deposit.delay(account, number))


def enqueue(count: int) -> None:
    for account in range(count):
        deposit.delay(account, 1)


def work() -> None:
    quiet = ("--loglevel=ERROR", "--without-gossip", "--without-mingle", "--without-heartbeat")
    app.worker_main(["worker", "--pool=threads", f"--concurrency={THREADS}", *quiet])


if __name__ == "__main__":
    run(publish=publish, work=work, send=send, enqueue=enqueue)
