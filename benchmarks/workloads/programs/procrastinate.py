"""Benchmark program for Procrastinate, using `lock` to keep each account's jobs in order."""

from __future__ import annotations

from django.core.management import execute_from_command_line
from django.db import transaction

from benchmarks.workloads.deposit_job import THREADS, job, run
from benchmarks.workloads.procrastinate_tasks import deposit


def send(account: int, number: int) -> None:
    deposit.configure(lock=str(account)).defer(account=account, number=number)


@transaction.atomic
def publish() -> None:
    for account, number in job().messages():
        send(account, number)


def work() -> None:
    execute_from_command_line(["django", "procrastinate", "worker", f"--concurrency={THREADS}"])


if __name__ == "__main__":
    run(publish=publish, work=work, send=send)
