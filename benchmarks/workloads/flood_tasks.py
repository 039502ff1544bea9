"""The tasks of the flood benchmark, which log their calls."""

from __future__ import annotations

import time

from benchmarks.workloads import handler_log
from groupqueue.tasks import task

THREADS = 8
MAIL_SECONDS = 0.05
MAIL = 0
RESET = 1


@task(concurrency=THREADS)
def limited_mail(journal: str) -> None:
    _work(journal, MAIL, MAIL_SECONDS)


@task
def unlimited_mail(journal: str) -> None:
    _work(journal, MAIL, MAIL_SECONDS)


@task(group="account:{account}")
def grouped_mail(journal: str, account: int) -> None:  # noqa: ARG001
    _work(journal, MAIL, MAIL_SECONDS)


@task
def reset_password(journal: str) -> None:
    _work(journal, RESET, 0)


def _work(journal: str, kind: int, seconds: float) -> None:
    started_at = time.monotonic()
    time.sleep(seconds)
    entry = handler_log.Entry(
        kind, started_at, time.monotonic(), cpu_seconds=0, messages=1, is_late=False
    )
    handler_log.write(journal, entry)
