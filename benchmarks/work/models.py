"""The account model and the update that every queue's handler performs."""

from __future__ import annotations

import time

from django.db import models, transaction

from benchmarks.work import handler_log
from benchmarks.work.workload import job


class Account(models.Model):
    """An account, which corresponds to one message group."""

    balance = models.IntegerField(default=0)
    highest = models.IntegerField(default=0)

    def __str__(self) -> str:
        return str(self.pk)


def deposit(account: int, *numbers: int) -> None:
    """Lock, read and update an account in a transaction, and log the call."""
    started_at, cpu_before = time.monotonic(), time.thread_time()
    with transaction.atomic():
        row = Account.objects.select_for_update().get(pk=account)
        is_late = numbers[0] <= row.highest
        row.balance += sum(numbers)
        row.highest = max(row.highest, *numbers)
        row.save()
    cpu_seconds = time.thread_time() - cpu_before
    entry = handler_log.Entry(
        account, started_at, time.monotonic(), cpu_seconds, len(numbers), is_late
    )
    handler_log.write(job().journal, entry)
