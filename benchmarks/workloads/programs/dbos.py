"""Benchmark program for DBOS, using a partitioned queue to keep each account's workflows in order.

A DBOS worker starts at most `worker_concurrency` workflows per poll, and by default polls once a
second. It therefore gets a higher concurrency than the other queues, and a short polling interval.
"""

from __future__ import annotations

import threading

from dbos import DBOS, SetEnqueueOptions

from benchmarks.workloads import deposits
from benchmarks.workloads.deposit_job import job, run
from benchmarks.workloads.project import get_project

QUEUE = "deposits"
OPTIONS = dict(job().options)


@DBOS.workflow(name="deposit")
def deposit(account: int, number: int) -> None:
    """Update the account without using a DBOS step, which would write an extra checkpoint."""
    deposits.deposit(account, number)


def configure() -> None:
    DBOS(
        config={
            "name": "benchmark",
            "system_database_url": "postgresql://{USER}@{HOST}:{PORT}/{NAME}".format_map(
                get_project().database
            ),
            "application_version": "1",
            "executor_id": f"{job().role}-{job().process}",
            "log_level": "WARNING",
        }
    )


def publish() -> None:
    configure()
    DBOS.listen_queues([])
    DBOS.launch()
    queue = DBOS.register_queue(
        QUEUE,
        partition_concurrency=1,
        worker_concurrency=OPTIONS["concurrency"],
        polling_interval_sec=OPTIONS["poll_ms"] / 1000,
    )
    for account, number in job().messages():
        with SetEnqueueOptions(queue_partition_key=str(account)):
            queue.enqueue(deposit, account, number)


def work() -> None:
    configure()
    DBOS.launch()
    threading.Event().wait()


if __name__ == "__main__":
    run(publish=publish, work=work)
