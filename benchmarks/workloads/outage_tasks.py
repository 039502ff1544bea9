"""The tasks of the outage benchmark, for the project's queue. Django must be set up.

Every queue has the same backoff, which is groupqueue's with a lower limit.
"""

from __future__ import annotations

import logging
import os
import random
import socket
import sys
import time
from pathlib import Path
from typing import Any

from django.core.management import execute_from_command_line

from benchmarks.workloads.project import get_project

CONCURRENCY = "--concurrency=4"
ANSWER_SECONDS = 0.1
TIMEOUT_SECONDS = 1.0
MAX_BACKOFF_SECONDS = 16
FOLDER = Path(os.environ["OUTAGE_FOLDER"])

logging.disable(logging.ERROR)


def record(event: str, number: int) -> None:
    with (FOLDER / event).open("a") as file:
        file.write(f"{number} {time.monotonic()}\n")


def charge(number: int) -> None:
    record("started", number)
    if (FOLDER / "answering").exists():
        time.sleep(ANSWER_SECONDS)
        record("charged", number)
        return
    address = ("127.0.0.1", int(os.environ["OUTAGE_PORT"]))
    with socket.create_connection(address, TIMEOUT_SECONDS) as connection:
        connection.recv(1)


def mail(number: int) -> None:
    record("mailed", number)


def get_backoff_seconds(earlier_failures: int) -> float:
    return min(2.0**earlier_failures, MAX_BACKOFF_SECONDS) * random.uniform(0.5, 1)  # noqa: S311


if get_project().library == "celery":
    from celery import Celery

    app = Celery("outage", broker=get_project().url)
    app.conf.update(task_acks_late=True, task_ignore_result=True)

    @app.task(bind=True, max_retries=None)
    def charge_task(self: Any, number: int) -> None:
        try:
            charge(number)
        except TimeoutError as error:
            raise self.retry(countdown=get_backoff_seconds(self.request.retries)) from error

    send_charge = charge_task.delay
    send_mail = app.task(mail).delay

    def work() -> None:
        quiet = ("--without-gossip", "--without-mingle", "--without-heartbeat")
        app.worker_main(["worker", "--pool=threads", CONCURRENCY, *quiet])

elif get_project().library == "procrastinate":
    from procrastinate import BaseRetryStrategy, RetryDecision
    from procrastinate.contrib.django import app

    class Backoff(BaseRetryStrategy):
        def get_retry_decision(self, *, job: Any, **_: object) -> RetryDecision:
            return RetryDecision(retry_in={"seconds": get_backoff_seconds(job.attempts)})

    charge_task = app.task(retry=Backoff())(charge)
    send_mail = app.task(mail).defer

    def send_charge(number: int) -> None:
        charge_task.configure(lock=f"order-{number}").defer(number=number)

    def work() -> None:
        execute_from_command_line(["django", "procrastinate", "worker", CONCURRENCY])

else:
    from groupqueue.tasks import task

    charge = task(group="order-{number}", backoff=(1, MAX_BACKOFF_SECONDS))(charge)
    mail = task(mail)
    send_charge = charge.enqueue
    send_mail = mail.enqueue

    def work() -> None:
        options = [CONCURRENCY, "--processes=1", "--conn-max-age=600", "--verbosity=0"]
        os.execv(sys.executable, [sys.executable, "-m", "django", "run_group_workers", *options])  # noqa: S606
