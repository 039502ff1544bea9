"""Benchmark program for django-tasks-db, run without groups, locks or in-process concurrency."""

from __future__ import annotations

from django.core.management import call_command
from django.db import transaction
from django_tasks import task

from benchmarks.workloads import deposits
from benchmarks.workloads.deposit_job import job, run


@task
def deposit(account: int, number: int) -> None:
    deposits.deposit(account, number)


@transaction.atomic
def publish() -> None:
    for message in job().messages():
        deposit.enqueue(*message)


def work() -> None:
    call_command("db_worker", "--no-startup-delay", verbosity=0)


if __name__ == "__main__":
    run(publish=publish, work=work)
