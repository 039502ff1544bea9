"""What is the work? Booking on an account."""

from __future__ import annotations

import time

from django.db import models, transaction

from benchmarks.work import handler_log
from benchmarks.work.workload import job


class Account(models.Model):
    """The row of one group."""

    balance = models.IntegerField(default=0)
    highest = models.IntegerField(default=0)

    def __str__(self) -> str:
        return str(self.pk)


def book(account: int, *numbers: int) -> None:
    """Read and write an account in a transaction. This is the handler of every contender."""
    begun_at, cpu_before = time.monotonic(), time.thread_time()
    with transaction.atomic():
        row = Account.objects.select_for_update().get(pk=account)
        is_late = numbers[0] <= row.highest
        row.balance += sum(numbers)
        row.highest = max(row.highest, *numbers)
        row.save()
    cpu_seconds = time.thread_time() - cpu_before
    entry = handler_log.Entry(
        account, begun_at, time.monotonic(), cpu_seconds, len(numbers), is_late
    )
    handler_log.write(job().journal, entry)
