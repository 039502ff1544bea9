"""The tasks of the neighbours benchmark: a mail that logs its start, and empty tasks."""

from __future__ import annotations

import time
from collections.abc import Callable
from datetime import timedelta

from django.utils import timezone

from benchmarks.workloads import handler_log
from groupqueue.tasks import task


@task
def mail(journal: str, number: int) -> None:
    now = time.monotonic()
    entry = handler_log.Entry(number, now, now, cpu_seconds=0, messages=1, is_late=False)
    handler_log.write(journal, entry)


@task
def plain(number: int) -> None:
    pass


@task(group="shared")
def grouped(number: int) -> None:
    pass


@task(concurrency=3)
def limited(number: int) -> None:
    pass


@task(coalesce=True)
def coalescing() -> None:
    pass


@task(once=True)
def exactly_once(number: int) -> None:
    pass


def _enqueue_later(number: int) -> object:
    return limited.using(run_after=timezone.now() + timedelta(hours=1)).enqueue(number)


def _enqueue_unique(number: int) -> object:
    return limited.using(dedup_key=str(number)).enqueue(number)


# Time-based options only make senders depend on each other within a group, so those cases have one.
CASES: dict[str, Callable[[int], object]] = {
    "None": plain.enqueue,
    "`priority`": plain.using(priority=10).enqueue,
    "`once`": exactly_once.enqueue,
    "`coalesce`": lambda _number: coalescing.enqueue(),
    "`group`": grouped.enqueue,
    "`group`, `expires_in`": grouped.using(expires_in="1h").enqueue,
    "`concurrency`": limited.enqueue,
    "`concurrency`, `expires_in`": limited.using(expires_in="1h").enqueue,
    "`concurrency`, `run_after`": _enqueue_later,
    "`concurrency`, `dedup_key`": _enqueue_unique,
}
"""By title, a function that enqueues the other task. The first case is the baseline."""
