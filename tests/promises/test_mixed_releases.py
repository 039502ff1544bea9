"""Tests that processes of commit 1a460bf0 keep working next to ones that have DURABLE.

`MIXED_SECONDS=180` keeps them running together for longer. A relay only asks about ids that are
over a minute old, so only such a run covers that.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import redis
from django.core.management import call_command
from django.db import connection

from groupqueue import get_queue
from groupqueue.outbox import queries
from groupqueue.outbox.models import KeptMessage, OutgoingMessage
from support.servers import DEADLINE_SECONDS, Server, guardian, wait_until
from tests.promises.mixed.publisher import GROUPS
from tests.worker.databases import PostgreSQL, as_default, requires_postgresql

ROOT = Path(__file__).parents[2]
OLD_COMMIT = "1a460bf0"
SECONDS = float(os.environ.get("MIXED_SECONDS", "0"))
WORKER = ("django", "run_group_workers", "--processes=1", "--concurrency=2")
PUBLISHER = ("tests.promises.mixed.publisher",)

Start = Callable[..., "subprocess.Popen[bytes]"]


@pytest.fixture
def old_code(tmp_path: Path) -> Path:
    """A directory with the package as it was in the old commit."""
    archive = tmp_path / "old.zip"
    command = ["git", "archive", f"--output={archive}", OLD_COMMIT, "groupqueue"]
    if not shutil.which("git") or subprocess.run(command, cwd=ROOT, check=False).returncode:
        pytest.skip(f"requires a Git checkout with commit {OLD_COMMIT}")
    shutil.unpack_archive(archive, tmp_path / "old")
    return tmp_path / "old"


@pytest.fixture
def database(django_db_blocker: Any, monkeypatch: pytest.MonkeyPatch) -> Iterator[PostgreSQL]:
    monkeypatch.setattr(queries, "_database_names", {})
    created = PostgreSQL()
    with django_db_blocker.unblock(), as_default(created):
        call_command("migrate", "groupqueue_outbox", verbosity=0)
        with connection.cursor() as cursor:
            cursor.execute(
                "CREATE TABLE effects (id serial, name text, number int, publisher text,"
                " worker text); CREATE TABLE counters (name text, n int)"
            )
            cursor.executemany("INSERT INTO counters VALUES (%s, 0)", [[name] for name in GROUPS])
        yield created
    created.drop()


@pytest.fixture
def start(
    old_code: Path, database: PostgreSQL, default_server: Server, default_client: redis.Redis
) -> Iterator[Start]:
    """Return a function that runs a module with the old or the new release.

    It depends on `default_client`, so that the processes stop before the server is flushed.
    """

    def start(release: str, *arguments: str) -> subprocess.Popen[bytes]:
        environment = {
            "DJANGO_SETTINGS_MODULE": "tests.promises.mixed.settings",
            "MIXED_DATABASE": json.dumps(database.settings(CONN_MAX_AGE=None)),
            "MIXED_CONNECTION": default_server.url,
            "PYTHONPATH": str(ROOT),
        }
        process = subprocess.Popen(
            [sys.executable, "-m", *arguments],
            cwd=old_code if release == "old" else ROOT,  # This comes first in `sys.path`.
            env=os.environ | environment,
            stdin=subprocess.PIPE,
        )
        guardian.watch(process.pid)
        stack.callback(guardian.unwatch, process.pid)
        stack.enter_context(process)
        stack.callback(process.terminate)
        return process

    with contextlib.ExitStack() as stack:
        yield start


def select(sql: str) -> list[tuple[Any, ...]]:
    with connection.cursor() as cursor:
        cursor.execute(sql)
        return list(cursor.fetchall())


def has_handled_both(worker: str) -> bool:
    """Return whether a worker has handled relayed messages from both publishers."""
    rows = select("SELECT DISTINCT publisher, worker FROM effects WHERE name = 'relayed'")
    return {("old", worker), ("new", worker)} <= set(rows)


def is_drained() -> bool:
    return not OutgoingMessage.objects.exists() and not any(
        get_queue().peek(group).depth for group in GROUPS
    )


@pytest.mark.long
@pytest.mark.timeout(300 + 2 * SECONDS)
@requires_postgresql
def test_old_and_new_processes_deliver_each_message_once_and_in_order(
    start: Start, default_client: redis.Redis
) -> None:
    get_queue().pause("paused")
    # The first worker becomes the relay, and keeps that role.
    old_worker = start("old", *WORKER)
    publishers = [start(release, *PUBLISHER) for release in ("old", "new")]
    wait_until(lambda: has_handled_both("old"), "the old worker to relay and handle messages")
    start("new", *WORKER)
    wait_until(lambda: has_handled_both("new"), "the new worker to handle messages")
    time.sleep(SECONDS)
    for publisher in publishers:
        publisher.communicate(timeout=DEADLINE_SECONDS)
        assert publisher.returncode == 0
    assert KeptMessage.objects.exists()
    get_queue().resume("paused")
    wait_until(is_drained, "the queue to drain", seconds=DEADLINE_SECONDS + SECONDS)

    old_worker.terminate()

    assert old_worker.wait(DEADLINE_SECONDS) == 0
    wait_until(lambda: not KeptMessage.objects.exists(), "the new relay to sweep the kept rows")
    wait_until(lambda: not default_client.keys("*:kept:*"), "the shard to forget their ids")
    assert is_drained()
    effects = select("SELECT name, number FROM effects ORDER BY id")
    for group, count in select("SELECT name, n FROM counters"):
        assert [number for name, number in effects if name == group] == list(range(1, count + 1))
    assert get_queue().audit().faults == ()
