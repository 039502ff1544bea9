"""A baseline that calls the handler without a queue. Each thread has its own accounts."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

from benchmarks.workloads.deposit_job import PROCESSES, THREADS, job, run
from benchmarks.workloads.deposits import deposit


def process_partition(thread: int) -> None:
    for account, number in job().messages():
        if account % (PROCESSES * THREADS) == thread * PROCESSES + job().process:
            deposit(account, number)


def work() -> None:
    with ThreadPoolExecutor(THREADS) as threads:
        list(threads.map(process_partition, range(THREADS)))


if __name__ == "__main__":
    run(publish=lambda: None, work=work)
