"""The task versions of the handlers, for projects with the production settings."""

from __future__ import annotations

import time

from benchmarks.workloads import deposits
from benchmarks.workloads.models import Note
from groupqueue.tasks import task


@task(group="{account}")
def deposit(account: int, number: int) -> None:
    deposits.deposit(account, number)


@task
def deposit_unordered(account: int, number: int) -> None:
    deposits.deposit(account, number)


@task(group="group-{group}")
def write(group: int, number: int) -> None:  # noqa: ARG001
    Note.objects.create(number=number)


@task
def occupy(note_id: int) -> None:
    """Keep a thread busy until a note is deleted."""
    while Note.objects.filter(pk=note_id).exists():
        time.sleep(0.05)


@task(group="group-{group}", once=True)
def write_once(group: int, number: int) -> None:  # noqa: ARG001
    Note.objects.create(number=number)
