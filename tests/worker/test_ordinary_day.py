"""Take a site with the production settings through a day of deploys, pauses and kills.

`DEPLOYS_SEED` chooses the events, and `DEPLOYS_COUNT` the number of deploys.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import random
import shutil
import signal
import subprocess
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import redis

from support.servers import Server, guardian, start_server
from tests.docs.project import Project
from tests.markdown import DOCS, Block, blocks
from tests.worker.databases import PostgreSQL, requires_postgresql

SEED = int(os.environ.get("DEPLOYS_SEED", "1"))
DEPLOYS = int(os.environ.get("DEPLOYS_COUNT", "4"))
GRACE_SECONDS = (1, 3, 10, 30, 45)
WORKER = "run_group_workers --processes 2 --concurrency 4 --conn-max-age 600 --visibility 10"
POISON = ("exception", "crash", "hang", "kill")

# Each release replaces a column, which breaks both the old code after `migrate` and the new before.
MODELS = """# shop/models.py
from django.db import models

class Order(models.Model):
    flag_{release} = models.BooleanField(default=False)

class Effect(models.Model):
    group = models.TextField()
    n = models.IntegerField()
"""
TASKS = """# shop/tasks.py
import os, signal, time
from groupqueue.tasks import task
from shop.models import Effect, Order

def finish(group, n):
    Order.objects.get(pk=Order.objects.create().pk)
    with open(os.environ["EFFECTS"], "a") as file:
        file.write(f"{group} {n}\\n")

@task(group="{group}")
def short(group, n):
    finish(group, n)

@task(group="{group}", timeout="2h")
def long(group, n):
    time.sleep(12)
    finish(group, n)

@task(group="{group}", once=True)
def once(group, n):
    Effect.objects.create(group=group, n=n)
    time.sleep(0.2)
    finish(group, n)

@task(every=3)
def tick():
    finish("tick", 0)

@task(group="{kind}", timeout=3, max_attempts=3)
def poison(kind):
    if kind == "crash":
        os.kill(os.getpid(), signal.SIGKILL)
    elif kind == "hang":
        time.sleep(3600)
    elif kind == "kill":
        os.killpg(0, signal.SIGKILL)
    raise ValueError(kind)
"""
STATUS = """
import json
from groupqueue import get_queue
from shop.models import Effect
queue = get_queue()
print(json.dumps({
    "held": {view.group: view.held_reason for view in queue.snapshot().held},
    "dead": len(queue.dead_letters().letters),
    "effects": list(Effect.objects.order_by("pk").values_list("group", "n")),
}))
"""


class Site:
    """Releases of a project, and two workers that restart if they die, as containers do."""

    def __init__(self, directory: Path, server: Server, database: PostgreSQL) -> None:
        self.published: Counter[str] = Counter()
        self.client = redis.Redis.from_url(server.url)
        self._directory, self._numbers = directory, itertools.count()
        self._environment = {"REDIS_URL": server.url, "EFFECTS": str(directory / "effects")}
        self._workers: dict[int, tuple[subprocess.Popen[bytes], Project]] = {}
        self._stopping: dict[subprocess.Popen[bytes], float] = {}
        (directory / "effects").touch()
        (first := directory / "first").mkdir()
        self.project = Project(first)
        self.project.create()
        (first / "shop/migrations").mkdir()
        (first / "shop/migrations/__init__.py").touch()
        settings = first / "mysite/settings.py"
        settings.write_text(
            "BASE_DIR = '.'\nSECRET_KEY = 'test'\n"
            f"DATABASES = {{'default': {database.settings()}}}\n"
            "DEFAULT_AUTO_FIELD = 'django.db.models.BigAutoField'\nINSTALLED_APPS = ['shop']\n"
        )
        production = blocks((DOCS / "production.md").read_text(), "python")[0]
        self.project.write(production, Block("python", TASKS))

    def release(self) -> None:
        """Create the next release, with a migration that hasn't been applied."""
        number = next(self._numbers)
        directory = self._directory / f"release-{number}"
        shutil.copytree(
            self.project.directory, directory, ignore=shutil.ignore_patterns("__pycache__")
        )
        self.project = Project(directory)
        self.project.environment |= self._environment
        self.project.environment["DJANGO_SETTINGS_MODULE"] = "mysite.settings"
        self.project.write(Block("python", MODELS.format(release=number)))
        self.project.run("django-admin makemigrations shop --no-input")

    def migrate(self) -> None:
        self.project.run("django-admin migrate")

    def wait_for_schema_error(self) -> None:
        """Wait until another task has failed because its code doesn't match the database."""
        log = self._directory / "workers.log"
        before = log.read_text().count("flag_")
        self.run(600, until=lambda: log.read_text().count("flag_") > before)
        assert log.read_text().count("flag_") > before

    def enqueue(self, **counts: int) -> None:
        """Enqueue messages for groups that are named after their task, such as `short_1`."""
        code = "from shop import tasks\n"
        for group, count in counts.items():
            for n in range(self.published[group], self.published[group] + count):
                code += f"tasks.{group.split('_')[0]}.enqueue({group!r}, {n})\n"
            self.published[group] += count
        self.project.shell(code)

    def replace(self, slot: int, grace_seconds: float = 0) -> None:
        """Start a worker of the latest release, and ask its predecessor to stop."""
        if slot in self._workers:
            old, _ = self._workers[slot]
            old.terminate()
            self._stopping[old] = time.monotonic() + grace_seconds
        self._start(slot, self.project)

    def kill(self, slot: int) -> None:
        """Kill a whole worker, unless one is reserved, since that counts against its message."""
        process, _ = self._workers[slot]
        _signal(process, signal.SIGSTOP)
        records = [self.client.get(key) or b"" for key in self.client.scan_iter("*:blame:*_*")]
        is_reserved = any(b"/proven/" in record for record in records)
        _signal(process, signal.SIGCONT if is_reserved else signal.SIGKILL)

    def run(self, seconds: float, until: Callable[[], bool] = lambda: False) -> None:
        """Let time pass, restarting dead workers and killing those whose grace has ended."""
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline and not until():
            for process, kill_at in list(self._stopping.items()):
                if time.monotonic() >= kill_at or process.poll() is not None:
                    del self._stopping[process]
                    _end(process)
            for slot, (process, project) in list(self._workers.items()):
                if process.poll() is not None:
                    _end(process)
                    self._start(slot, project)
            time.sleep(0.1)

    def read_effects(self) -> dict[str, list[int]]:
        """Return each group's finished calls. A message that ran twice in a row counts once."""
        effects = defaultdict(list)
        for line in (self._directory / "effects").read_text().splitlines():
            group, n = line.split()
            effects[group].append(int(n))
        return {group: [n for n, _ in itertools.groupby(ns)] for group, ns in effects.items()}

    def count_held(self) -> int:
        return sum(self.client.hlen(key) for key in self.client.scan_iter("*:paused"))

    def close(self) -> None:
        for process in [*self._stopping, *(process for process, _ in self._workers.values())]:
            _end(process)
        self.client.close()

    def _start(self, slot: int, project: Project) -> None:
        with (self._directory / "workers.log").open("ab") as log:
            process = subprocess.Popen(
                [sys.executable, "-m", "django", *WORKER.split()],
                cwd=project.directory,
                env=project.environment,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        guardian.watch(process.pid)
        self._workers[slot] = process, project


@pytest.fixture
def site(tmp_path: Path, default_server: Server) -> Iterator[Site]:
    with contextlib.ExitStack() as stack:
        stack.callback((database := PostgreSQL()).drop)
        stack.callback((server := start_server(default_server.kind, tmp_path / "server")).stop)
        yield stack.enter_context(contextlib.closing(Site(tmp_path, server, database)))


@requires_postgresql
@pytest.mark.long
@pytest.mark.extended
@pytest.mark.timeout(3600)
def test_only_poison_messages_are_halted(site: Site) -> None:
    rng = random.Random(SEED)
    batch = {"short_1": 20, "short_2": 20, "once_1": 10, "once_2": 10, "long_1": 1, "long_2": 1}
    site.release()
    site.migrate()
    for slot in (0, 1):
        site.replace(slot)
    site.project.shell(
        f"from shop.tasks import poison, short\nfor kind in {POISON}:\n"
        "    poison.enqueue(kind)\n    short.enqueue(kind, 0)"
    )
    paused_deploy = rng.randrange(DEPLOYS)

    for deploy in range(DEPLOYS):
        site.release()
        steps: list[Callable[[], Any]] = [
            lambda slot=slot: site.replace(slot, rng.choice(GRACE_SECONDS)) for slot in (0, 1)
        ]
        if deploy % 2:
            steps += [site.wait_for_schema_error, site.migrate]
        else:
            steps[:0] = [site.migrate, site.wait_for_schema_error]
        steps.append(lambda: site.kill(rng.randrange(2)))
        if deploy == paused_deploy:
            call = "from groupqueue import get_queue; get_queue().{}_topic('shop.tasks.short')"
            steps.insert(0, lambda call=call: site.project.shell(call.format("pause")))
            steps.append(lambda call=call: site.project.shell(call.format("resume")))
        site.enqueue(**batch)
        site.run(600, until=lambda: len(site.read_effects().get("short_2", ())) > 20 * deploy)  # noqa: B023
        for step in steps:
            site.run(rng.uniform(1, 4))
            step()
            site.enqueue(short_1=3, once_1=3)
        site.run(rng.uniform(1, 10))

    expected = {group: list(range(count)) for group, count in site.published.items()}
    expected["tick"] = [0]

    def is_decided() -> bool:
        extra = site.count_held() - len(POISON)
        return extra > 0 or (extra == 0 and site.read_effects() == expected)

    site.run(1800, until=is_decided)

    status = json.loads(site.project.shell(STATUS))
    reasons = {"exception": "max_attempts", "crash": "poison", "hang": "poison", "kill": "poison"}
    assert (status["held"], status["dead"]) == (reasons, 0)
    assert site.read_effects() == expected
    for group in ("once_1", "once_2"):
        assert [n for name, n in status["effects"] if name == group] == expected[group]


def _signal(process: subprocess.Popen[bytes], number: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, number)


def _end(process: subprocess.Popen[bytes]) -> None:
    _signal(process, signal.SIGKILL)
    process.wait()
    guardian.unwatch(process.pid)
