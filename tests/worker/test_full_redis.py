"""Finished work never stops live work on a small server with the production settings."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from support.clusters import running_cluster, send_command
from support.servers import Server, guardian, start_server
from tests.docs.project import Project
from tests.markdown import Block
from tests.worker.databases import PostgreSQL, requires_postgresql

pytestmark = [requires_postgresql, pytest.mark.long]

TIMEOUT_SECONDS = 3000
GROUPS = 10
TASKS = """# shop/tasks.py
from django.db import connection
from groupqueue.tasks import report_progress, task

def record(name, number):
    with open("effects", "a") as file:
        file.write(f"{name} {number}\\n")

@task
def send(name, number, text):
    if number % 7 == 0:
        report_progress(1)
    record(name, number)

@task(priority=100)
def urgent(number):
    record("urgent", number)

@task(every=1)
def tick():
    record("tick", 0)

@task(backoff=(0.01, 0.01))
def broken(number):
    record("broken", number)
    connection.cursor().execute("SELECT 1 / 0")
"""
TRAFFIC = """# shop/traffic.py
import os
from pathlib import Path
from django.db import transaction
from shop import tasks
from support.servers import wait_until

def count(name):
    return Path("effects").read_text().count(name)

def wait_for(name, total):
    wait_until(lambda: count(name) >= total, f"{total} calls of {name}", seconds=300)

def send(numbers, size, groups):
    with transaction.atomic():
        for number in numbers:
            name = f"mail-{number % groups}"
            task = tasks.send.using(group=name) if number % 2 else tasks.send
            task.enqueue(name, number, os.urandom(size // 2).hex())

def run(batches, size, failures, groups):
    batch_size = 1_000_000 // size
    bad_release = range(batches // 2, batches // 2 + 20)
    ticks = 0
    for batch in range(batches):
        if batch in bad_release:
            for number in range(bad_release.index(batch), failures, len(bad_release)):
                tasks.broken.enqueue(number)
        total = (batch + 1) * batch_size
        send(range(total - batch_size, total), size, groups)
        tasks.urgent.enqueue(batch)
        wait_for("urgent", batch + 1)
        wait_for("mail", total)
        if batch % 10 == 9:
            wait_for("tick", ticks + 1)
            ticks = count("tick")
    wait_for("broken", failures * 12)
"""
DRAINED = """
from groupqueue import get_queue
from support.servers import wait_until
wait_until(lambda: get_queue().snapshot().dead_letters == {failures}, "the dead letters")
assert get_queue().snapshot().results_evicted_at
assert not get_queue().check_integrity().faults
"""


class Load(NamedTuple):
    """The work of one run. Each batch has 1 MB of arguments, and finishes before the next."""

    batches: int
    size: int
    failures: int


# Without eviction, 2,170 tasks of this size fill the server.
FULL = Load(batches=217, size=10_000, failures=500)
SMALL = Load(batches=40, size=100_000, failures=3)


@pytest.fixture
def project(tmp_path: Path) -> Iterator[Project]:
    database = PostgreSQL()
    project = Project(tmp_path)
    project.create_from_manual()
    project.write(Block("python", TASKS), Block("python", TRAFFIC))
    configure(project, f"DATABASES = {{'default': {database.settings()}}}")
    (tmp_path / "effects").touch()
    yield project
    database.drop()


@pytest.fixture
def small_server(project: Project, default_server: Server) -> Iterator[Server]:
    options = ("--maxmemory", "25mb", "--appendonly", "yes", "--rename-command", "CONFIG", "")
    server = start_server(default_server.kind, project.directory / "server", extra_args=options)
    project.environment["REDIS_URL"] = server.url
    yield server
    server.kill()


def configure(project: Project, line: str) -> None:
    project.write(Block("python", f"# mysite/settings.py, at the end\n{line}\n"))


@contextlib.contextmanager
def running_worker(project: Project, processes: int) -> Iterator[None]:
    command = f"-m django run_group_workers --processes {processes} --concurrency 4"
    with (project.directory / "worker.log").open("ab") as log:
        process = subprocess.Popen(
            [sys.executable, *command.split(), "--conn-max-age", "600"],
            cwd=project.directory,
            env=project.environment,
            stdout=log,
            stderr=log,
            start_new_session=True,
        )
    guardian.watch(process.pid)
    try:
        yield
    finally:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()
        guardian.unwatch(process.pid)


def read_effects(project: Project) -> dict[str, list[int]]:
    effects = defaultdict(list)
    for line in (project.directory / "effects").read_text().splitlines():
        name, number = line.split()
        effects[name].append(int(number))
    return effects


def run_and_check(project: Project, load: Load, *, shards: int) -> None:
    configure(project, f"GROUPQUEUE['default']['SHARDS'] = {shards}")
    project.run("django-admin migrate")
    code = f"from shop import traffic\ntraffic.run{(*load, GROUPS)}"
    code += DRAINED.format(failures=load.failures)
    with running_worker(project, processes=1 if load is SMALL else 2):
        command = [sys.executable, "-m", "django", "shell", "-c", code]
        subprocess.run(command, cwd=project.directory, env=project.environment, check=True)

    effects = read_effects(project)
    total = load.batches * 1_000_000 // load.size
    for group in range(GROUPS):
        numbers = effects[f"mail-{group}"]
        is_grouped = group % 2 == 1
        assert (numbers if is_grouped else sorted(numbers)) == list(range(group, total, GROUPS))
    assert effects["urgent"] == list(range(load.batches))
    assert sorted(effects["broken"]) == sorted(list(range(load.failures)) * 12)


@pytest.mark.usefixtures("small_server")
def test_more_results_than_fit(project: Project) -> None:
    run_and_check(project, SMALL, shards=1)


@pytest.mark.extended
@pytest.mark.timeout(TIMEOUT_SECONDS)
@pytest.mark.usefixtures("small_server")
@pytest.mark.parametrize("shards", [1, 3])
def test_ten_times_the_results_and_a_bad_release(project: Project, shards: int) -> None:
    run_and_check(project, FULL, shards=shards)


@pytest.mark.extended
@pytest.mark.timeout(TIMEOUT_SECONDS)
def test_server_without_info(project: Project, small_server: Server) -> None:
    send_command(small_server, "ACL", "SETUSER", "default", "-info")

    run_and_check(project, SMALL, shards=1)


@pytest.mark.extended
@pytest.mark.timeout(TIMEOUT_SECONDS)
def test_cluster(project: Project, default_server: Server) -> None:
    with running_cluster(default_server.kind, project.directory / "cluster") as cluster:
        for node in cluster.primaries():
            send_command(node, "CONFIG", "SET", "maxmemory", "25mb")
        project.environment["REDIS_URL"] = cluster.url

        run_and_check(project, SMALL._replace(batches=100), shards=6)


@pytest.mark.extended
@pytest.mark.timeout(TIMEOUT_SECONDS)
@pytest.mark.usefixtures("small_server")
def test_burst_worker_recovers_a_full_server(project: Project) -> None:
    configure(project, "GROUPQUEUE['default']['EVICT_RESULTS'] = False")
    project.run("django-admin migrate")
    project.shell("from shop import traffic\nfor n in range(300): traffic.send([n], 100_000, 1)")
    project.run("django-admin run_group_workers --burst")
    assert len(read_effects(project)["mail-0"]) < 300

    configure(project, "GROUPQUEUE['default']['EVICT_RESULTS'] = True")
    project.run("django-admin run_group_workers --burst")

    assert sorted(read_effects(project)["mail-0"]) == list(range(300))
