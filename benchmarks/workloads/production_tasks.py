"""The task versions of the handlers, for projects with the production settings."""

from __future__ import annotations

from benchmarks.workloads import deposits
from benchmarks.workloads.models import Note
from groupqueue.tasks import task


@task(group="{account}")
def deposit(account: int, number: int) -> None:
    deposits.deposit(account, number)


@task
def deposit_unordered(account: int, number: int) -> None:
    deposits.deposit(account, number)


@task(group="group-{group}", once=True)
def write_once(group: int, number: int) -> None:  # noqa: ARG001
    Note.objects.create(number=number)
