"""A project with the README's settings, and the workers that a developer runs in it."""

from __future__ import annotations

import os
import re
import time
import uuid
from importlib.util import cache_from_source
from pathlib import Path

from tests.docs.project import ROOT, Project
from tests.markdown import Block
from tests.worker.harness import Worker

SETTINGS = """# mysite/settings.py, at the end
DEBUG = {debug}
DATABASES["default"]["NAME"] = BASE_DIR / "db.sqlite3"
GROUPQUEUE["default"] |= {{"CONNECTION": {url!r}, "PREFIX": {prefix!r}}}
GROUPQUEUE["mail"] = GROUPQUEUE["default"] | {{"PREFIX": {prefix!r} + "-mail"}}
"""
TASKS = """# shop/tasks.py
import time
from django.conf import settings
from groupqueue import Snooze
from groupqueue.exceptions import TaskCancelled
from groupqueue.tasks import task

def check():
    if not (settings.BASE_DIR / "fixed").exists():
        raise ValueError("card declined")

@task(group="order-{number}", max_attempts=2, backoff=(0.01, 0.01))
def charge(number, secret=""):
    check()

@task(group="order-{number}")
def ship(number): ...

@task(group="Ada's mail", queue_name="mail", max_attempts=1)
async def send(must_check):
    if must_check:
        check()

@task(max_attempts=1)
def export():
    check()

@task(group="order-{number}", backoff=(3600, 3600))
def refund(number):
    check()

@task(concurrency=3, on_error={KeyError: "fail"})
def look_up():
    raise KeyError

@task(retry_for="1h", backoff=(3600, 3600))
def sync():
    check()

@task(backoff=(3600, 3600))
def connect():
    raise ConnectionRefusedError

@task(group=lambda: "impatient", max_block=0.2, backoff=(0.1, 0.1))
def give_up():
    raise ConnectionRefusedError

@task(coalesce=True)
def poll():
    raise Snooze(3600)

@task
def stop():
    raise TaskCancelled

@task(group="slow", timeout=0.5, on_error={"groupqueue.HandlerTimeout": {"max_attempts": 1}})
def hang():
    print("a whole line")
    print("part of a line", end="")
    time.sleep(3600)
"""
HANDLERS = """# shop/handlers.py
from groupqueue import handler
from shop.tasks import check

@handler("orders.paid", max_attempts=1)
def order_paid(delivery):
    if delivery.payload:
        check()
"""
COMMAND = re.compile(r"python -m django group_queues .*")
OUTCOME = re.compile(
    r"^\d\d:\d\d:\d\d  (?:(?:default|mail) +)?(\S+)  +(.+?)  +(\w+(?: out)?) ", re.M
)


class Site:
    """A project, and the workers that run in it."""

    def __init__(self, project: Project, url: str) -> None:
        self.project = project
        self._url = url
        self._workers: list[Worker] = []

    def create(self, *, debug: bool = True) -> None:
        self.project.create_from_manual()
        settings = SETTINGS.format(debug=debug, url=self._url, prefix=uuid.uuid4().hex)
        self.project.write(*(Block("python", text) for text in (settings, TASKS, HANDLERS)))
        self.project.run("django-admin migrate")

    def call(self, code: str) -> None:
        self.project.shell(f"from groupqueue import *; from shop.tasks import *; {code}")

    def fix(self) -> None:
        (self.project.directory / "fixed").touch()

    def read(self, name: str) -> str:
        return (self.project.directory / name).read_text()

    def save(self, name: str, text: str) -> None:
        """Replace a file at once, as an editor does."""
        path = self.project.directory / name
        path.with_suffix(".new").write_text(text)
        now = time.time()  # The file system's own clock is coarser.
        os.utime(path.with_suffix(".new"), (now, now))
        # Python would reuse the bytecode after an edit in the same second that keeps the size.
        Path(cache_from_source(path)).unlink(missing_ok=True)
        path.with_suffix(".new").replace(path)

    def append(self, name: str, text: str) -> None:
        self.save(name, f"{self.read(name)}\n{text}\n")

    def start(self, *options: object, launcher: tuple[str, ...] = ()) -> Worker:
        environment = {
            "DJANGO_SETTINGS_MODULE": "mysite.settings",
            "PYTHONPATH": f"{self.project.directory}:{ROOT}",
        }
        self._workers.append(Worker(options, environment, launcher=launcher))
        return self._workers[-1]

    def burst(self, *options: object) -> Worker:
        worker = self.start("--burst", *options)
        assert worker.wait() == 0
        return worker

    def close(self) -> None:
        for worker in self._workers:
            worker.request_stop()
            worker.close()
            print(worker.printed, worker.log)  # noqa: T201 - pytest shows it on failure


def find_outcomes(log: str, group: str) -> list[tuple[str, str]]:
    """Return how each attempt ended. On a slow machine, any call may also be shown as running."""
    rows = [row for row in OUTCOME.findall(log) if row[2] != "running"]
    return [(name.rpartition(".")[2], outcome) for name, shown, outcome in rows if shown == group]
