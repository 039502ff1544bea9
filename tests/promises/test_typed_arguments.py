"""Test calls with typed arguments against the releases just before and after they were added."""

import contextlib
import subprocess
import sys

import pytest

from groupqueue import get_queue
from support.servers import guardian, wait_until
from tests.docs.project import Project
from tests.markdown import ROOT, Block
from tests.promises.old_releases import (
    WORKER,
    old_code,  # noqa: F401 - a fixture
)

# Not the manual's settings block, which may have keys that the old release rejects.
SETTINGS = """# mysite/settings.py, at the end
INSTALLED_APPS += ["groupqueue.outbox"]
TASKS = {"default": {"BACKEND": "groupqueue.tasks.GroupQueueBackend"}}
"""
TASKS = """# shop/tasks.py
from groupqueue.tasks import task

@task(group="g", max_attempts=1)
def record(*args, **kwargs):
    with open("calls", "a") as file:
        print(*map(repr, args), file=file)
"""
ENQUEUE = """
from decimal import Decimal
from shop.tasks import record

for value in ("first", Decimal("9.90"), "last"):
    record.enqueue(value)
"""


@contextlib.contextmanager
def run_worker(project, code, *options):
    environment = project.environment | {"PYTHONPATH": str(code)}
    command = [sys.executable, "-m", *WORKER, *options]
    with subprocess.Popen(command, cwd=project.directory, env=environment) as process:
        guardian.watch(process.pid)
        try:
            yield
        finally:
            process.terminate()
    guardian.unwatch(process.pid)


@pytest.mark.long
@pytest.mark.usefixtures("default_client")
@pytest.mark.parametrize("old_commit", ["24ed4299"])
@pytest.mark.extended
def test_old_worker_leaves_a_typed_call_to_a_new_one(old_code, tmp_path, default_server):  # noqa: F811
    project = Project(tmp_path)
    project.create(CONNECTION=default_server.url, PRESET="production")
    project.write(Block("python", SETTINGS), Block("python", TASKS))
    project.run("django-admin migrate")
    queue = get_queue()
    calls = tmp_path / "calls"

    # This new worker reports its tasks, but can't claim these calls.
    with run_worker(project, ROOT, "--min-priority=4"):
        wait_until(lambda: queue.snapshot().workers, "the new worker")
        with run_worker(project, old_code):
            wait_until(lambda: len(queue.snapshot().workers) == 2, "the old worker")
            project.shell(ENQUEUE)
            wait_until(lambda: queue.explain("g").group.last_error, "the old worker's attempt")

    group = queue.explain("g").group
    assert "UnknownTask" in group.last_error
    assert (group.depth, group.failures) == (2, 0)
    assert calls.read_text().split() == ["'first'"]

    with run_worker(project, ROOT):
        wait_until(lambda: not queue.explain("g").group.depth, "the remaining calls")
    assert calls.read_text().split() == ["'first'", "Decimal('9.90')", "'last'"]


@pytest.mark.long
@pytest.mark.extended
@pytest.mark.usefixtures("default_client")
@pytest.mark.parametrize("old_commit", ["405f494b"])
def test_old_worker_runs_a_new_typed_call(old_code, tmp_path, default_server):  # noqa: F811
    project = Project(tmp_path)
    project.create(CONNECTION=default_server.url, PRESET="production")
    project.write(Block("python", SETTINGS), Block("python", TASKS))
    project.run("django-admin migrate")
    project.shell(ENQUEUE)

    with run_worker(project, old_code):
        wait_until(lambda: not get_queue().explain("g").group.depth, "the calls")

    assert (tmp_path / "calls").read_text().split() == ["'first'", "Decimal('9.90')", "'last'"]
