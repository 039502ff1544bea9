"""Additions to the guide's project that make its advice for django-rq meet failures."""

import os
import signal
import threading
from pathlib import Path

from shop import bank

from groupqueue import Retry
from groupqueue.tasks import task

EVENTS = Path("events")


def record(event):
    with EVENTS.open("a") as file:
        file.write(f"{event}\n")


def perform(step):
    """Record a step, and then fail in the way that it names."""
    record(step)
    is_first_time = EVENTS.read_text().split().count(step) == 1
    if step == "fail" or (step == "fail-once" and is_first_time):
        raise ValueError
    if step == "retry-later" and is_first_time:
        raise Retry(delay=3600)
    if step == "kill-worker-once" and is_first_time:
        os.kill(int(os.environ["SUPERVISOR_PID"]), signal.SIGKILL)
        os.kill(os.getpid(), signal.SIGKILL)
    if step == "crash" or (step == "crash-once" and is_first_time):
        os.kill(os.getpid(), signal.SIGKILL)
    if step == "hang":
        try:
            threading.Event().wait()
        finally:
            record("finally")


@task(max_attempts=2)
def job(step):
    perform(step)


bank.list_statements = lambda: [os.environ["STEP"]]
bank.download = perform
