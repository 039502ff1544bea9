"""The Procrastinate versions of the handlers. Only Procrastinate imports this module."""

from __future__ import annotations

from procrastinate.contrib.django import app

from benchmarks.workloads import deposits
from benchmarks.workloads.models import Note


@app.task
def deposit(account: int, number: int) -> None:
    deposits.deposit(account, number)


@app.task
def write(number: int) -> None:
    Note.objects.create(number=number)
