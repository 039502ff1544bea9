"""The account model and the update that every queue's handler performs."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Iterable

from django.db import models, transaction

from benchmarks.work import handler_log
from benchmarks.work.workload import job


class Account(models.Model):
    """An account, which corresponds to one message group."""

    balance = models.IntegerField(default=0)
    highest = models.IntegerField(default=0)

    def __str__(self) -> str:
        return str(self.pk)

    def apply(self, *numbers: int) -> bool:
        """Add deposits to the balance without saving. Return True if they arrived out of order."""
        is_late = numbers[0] <= self.highest
        self.balance += sum(numbers)
        self.highest = max(self.highest, *numbers)
        return is_late


def deposit(account: int, *numbers: int) -> None:
    """Lock, read and update an account in a transaction, and log the call."""
    started_at, cpu_before = time.monotonic(), time.thread_time()
    with transaction.atomic():
        row = Account.objects.select_for_update().get(pk=account)
        is_late = row.apply(*numbers)
        row.save()
    cpu_seconds = time.thread_time() - cpu_before
    entry = handler_log.Entry(
        account, started_at, time.monotonic(), cpu_seconds, len(numbers), is_late
    )
    handler_log.write(job().journal, entry)


def deposit_many(messages: Iterable[tuple[int, int]]) -> None:
    """Like `deposit`, but for messages to several accounts. Log one entry per account."""
    started_at, cpu_before = time.monotonic(), time.thread_time()
    numbers = defaultdict(list)
    for account, number in messages:
        numbers[account].append(number)
    with transaction.atomic():
        rows = list(Account.objects.select_for_update().filter(pk__in=numbers).order_by("pk"))
        is_late = {row.pk: row.apply(*numbers[row.pk]) for row in rows}
        # An upsert is much faster than the CASE expressions that bulk_update() builds.
        Account.objects.bulk_create(
            rows, update_conflicts=True, unique_fields=["id"], update_fields=["balance", "highest"]
        )
    cpu_seconds, ended_at = (time.thread_time() - cpu_before) / len(rows), time.monotonic()
    for account, applied in numbers.items():
        entry = handler_log.Entry(
            account, started_at, ended_at, cpu_seconds, len(applied), is_late[account]
        )
        handler_log.write(job().journal, entry)
