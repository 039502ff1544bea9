"""The update of an account that every queue's handler performs in the comparison."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Iterable

from django.db import transaction

from benchmarks.workloads import handler_log
from benchmarks.workloads.deposit_job import job
from benchmarks.workloads.models import Account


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
