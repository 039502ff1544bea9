"""The tasks of the outage benchmark, for the project's queue. Django must be set up.

Every queue retries after a delay that starts at a second or two, and doubles.
"""

from __future__ import annotations

import logging
import os
import socket
import sys
import time
from pathlib import Path

from django.core.management import execute_from_command_line

from benchmarks.workloads.project import get_project

CONCURRENCY = "--concurrency=4"
ANSWER_SECONDS = 0.1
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
    try:
        with socket.create_connection(address, float(os.environ["OUTAGE_TIMEOUT"])) as connection:
            connection.recv(1)
    finally:
        record("failed", number)


def mail(number: int) -> None:
    record("mailed", number)


if get_project().library == "celery":
    from celery import Celery

    app = Celery("outage", broker=get_project().url)
    app.conf.update(task_acks_late=True, task_ignore_result=True)
    retrying = app.task(autoretry_for=(TimeoutError,), retry_backoff=1, max_retries=None)
    send_charge = retrying(charge).delay
    send_mail = app.task(mail).delay

    def work() -> None:
        quiet = ("--without-gossip", "--without-mingle", "--without-heartbeat")
        app.worker_main(["worker", "--pool=threads", CONCURRENCY, *quiet])

elif get_project().library == "procrastinate":
    from procrastinate import RetryStrategy
    from procrastinate.contrib.django import app

    charge_task = app.task(retry=RetryStrategy(exponential_wait=2))(charge)
    send_mail = app.task(mail).defer

    def send_charge(number: int) -> None:
        charge_task.configure(lock=f"order-{number}").defer(number=number)

    def work() -> None:
        execute_from_command_line(["django", "procrastinate", "worker", CONCURRENCY])

else:
    from groupqueue.tasks import task

    charge = task(group="order-{number}")(charge)
    mail = task(mail)
    send_charge = charge.enqueue
    send_mail = mail.enqueue

    def work() -> None:
        options = [CONCURRENCY, "--processes=1", "--conn-max-age=600", "--verbosity=0"]
        os.execv(sys.executable, [sys.executable, "-m", "django", "run_group_workers", *options])  # noqa: S606
