"""Tests that processes of earlier releases keep working next to durable ones of the current code.

Commit 1a460bf0 is the last release without DURABLE, and 10a58a04 is the first with it. The
publishers of 6ef0ffe8 are the last that leave no sent rows pending. Those of f01d80dd send their
statements with the commit, and depend on the function of migration 0006. Commit f5100a06 is the
last release of 0.1. Commit 24ed4299 is 0.2.0, which stores the same formats, 405f494b is 0.3.0,
fad6cfcc is 0.4.0, bed942f6 is 0.5.0, 8995a7f8 is 0.6.0, 02d12732 is 0.6.1, 9d789803 is 0.6.2,
6f19d62f is 0.7.0, 72fd171e is 0.7.1, e758c533 is 0.7.2, cc36511e is 0.7.3, 55f51541 is 0.7.4,
b023c154 is 0.7.5, and f3c9f1fd is 0.7.6.

`MIXED_SECONDS=180` keeps them running together for longer. A relay only asks about ids that are
over a minute old, so only such a run covers that.
"""

# ruff: noqa: F811 - fixtures are imported

from __future__ import annotations

import contextlib
import itertools
import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import redis
from django.core.management import call_command
from django.db import connection, transaction

from groupqueue import get_queue, publish
from groupqueue.outbox import queries
from groupqueue.outbox.models import KeptMessage, OutgoingMessage
from support.servers import DEADLINE_SECONDS, Server, guardian, wait_until
from tests.promises.old_releases import (
    ROOT,
    WORKER,
    old_code,  # noqa: F401 - a fixture
)
from tests.worker.databases import PostgreSQL, as_default, requires_postgresql

SECONDS = float(os.environ.get("MIXED_SECONDS", "0"))
PUBLISHER = ("tests.promises.mixed.publisher",)

Start = Callable[..., "subprocess.Popen[bytes]"]


@pytest.fixture
def database(django_db_blocker: Any, monkeypatch: pytest.MonkeyPatch) -> Iterator[PostgreSQL]:
    monkeypatch.setattr(queries, "_database_names", {})
    created = PostgreSQL()
    with django_db_blocker.unblock(), as_default(created):
        call_command("migrate", "groupqueue_outbox", verbosity=0)
        with connection.cursor() as cursor:
            cursor.execute(
                "CREATE TABLE effects (id serial, name text, number int, publisher text,"
                " worker text); CREATE TABLE counters (name text, topic text, n int)"
            )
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
            "PYTHONDONTWRITEBYTECODE": "",  # Otherwise, each process compiles the old release.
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


def add_groups(topic: str, *groups: str) -> None:
    """Add groups for the publishers that start later."""
    with connection.cursor() as cursor:
        cursor.executemany("INSERT INTO counters VALUES (%s, %s, 0)", [[g, topic] for g in groups])


def select(sql: str, *parameters: object) -> list[tuple[Any, ...]]:
    with connection.cursor() as cursor:
        cursor.execute(sql, parameters)
        return list(cursor.fetchall())


def wait_until_handling(*workers: str) -> None:
    """Wait until each worker has handled new relayed messages from both publishers."""
    [(latest,)] = select("SELECT n FROM counters WHERE name = 'relayed'")
    expected = set(itertools.product(("old", "new"), workers))

    def has_handled_all() -> bool:
        query = "SELECT publisher, worker FROM effects WHERE name = 'relayed' AND number > %s"
        return expected <= set(select(query, latest))

    wait_until(has_handled_all, f"the workers {workers} to handle relayed messages")


def stop_publishers(publishers: list[subprocess.Popen[bytes]]) -> None:
    for publisher in publishers:
        publisher.communicate(timeout=DEADLINE_SECONDS)
        assert publisher.returncode == 0


def stop_worker(worker: subprocess.Popen[bytes]) -> None:
    worker.terminate()
    assert worker.wait(DEADLINE_SECONDS) == 0


def is_drained() -> bool:
    return not OutgoingMessage.objects.exists() and not any(
        get_queue().peek(group).depth for (group,) in select("SELECT name FROM counters")
    )


def assert_all_finished_once_and_in_order(client: redis.Redis) -> None:
    wait_until(lambda: not KeptMessage.objects.exists(), "the relay to delete the kept rows")
    wait_until(lambda: not client.keys("*:kept:*"), "the shard to forget their ids")
    assert is_drained()
    effects = select("SELECT name, number FROM effects ORDER BY id")
    for group, count in select("SELECT name, n FROM counters"):
        numbers = [number for name, number in effects if name == group]
        assert numbers == list(range(1, count + 1)), group
    assert get_queue().audit().faults == ()


@pytest.mark.long
@pytest.mark.timeout(300 + 2 * SECONDS)
@pytest.mark.parametrize("old_commit", ["1a460bf0"])
@requires_postgresql
@pytest.mark.extended
def test_old_and_new_processes_deliver_each_message_once_and_in_order(
    start: Start, default_client: redis.Redis
) -> None:
    add_groups("mixed.record", "first", "second", "paused", "relayed")
    get_queue().pause("paused")
    # The first worker becomes the relay, and keeps that role.
    old_worker = start("old", *WORKER)
    publishers = [start(release, *PUBLISHER) for release in ("old", "new")]
    wait_until_handling("old")
    start("new", *WORKER)
    wait_until_handling("new")
    time.sleep(SECONDS)
    stop_publishers(publishers)
    assert KeptMessage.objects.exists()
    get_queue().resume("paused")
    wait_until(is_drained, "the queue to drain", seconds=DEADLINE_SECONDS + SECONDS)

    stop_worker(old_worker)

    assert_all_finished_once_and_in_order(default_client)


@pytest.mark.long
@pytest.mark.timeout(300 + 2 * SECONDS)
@pytest.mark.parametrize(
    "old_commit",
    [
        pytest.param("10a58a04", marks=pytest.mark.extended),
        pytest.param("6ef0ffe8", marks=pytest.mark.extended),
        pytest.param("f01d80dd", marks=pytest.mark.extended),
        pytest.param("f5100a06", marks=pytest.mark.extended),
        pytest.param("24ed4299", marks=pytest.mark.extended),
        pytest.param("405f494b", marks=pytest.mark.extended),
        pytest.param("fad6cfcc", marks=pytest.mark.extended),
        pytest.param("bed942f6", marks=pytest.mark.extended),
        pytest.param("8995a7f8", marks=pytest.mark.extended),
        pytest.param("02d12732", marks=pytest.mark.extended),
        pytest.param("9d789803", marks=pytest.mark.extended),
        pytest.param("6f19d62f", marks=pytest.mark.extended),
        pytest.param("72fd171e", marks=pytest.mark.extended),
        pytest.param("e758c533", marks=pytest.mark.extended),
        pytest.param("cc36511e", marks=pytest.mark.extended),
        pytest.param("55f51541", marks=pytest.mark.extended),
        pytest.param("b023c154", marks=pytest.mark.extended),
        "f3c9f1fd",
    ],
)
@requires_postgresql
def test_old_and_new_durable_processes_restore_each_message_once_and_in_order(
    start: Start, default_client: redis.Redis, settings: Any
) -> None:
    settings.GROUPQUEUE = {
        "default": settings.GROUPQUEUE["default"] | {"OUTBOX": True, "DURABLE": True}
    }
    queue = get_queue()
    # A flush can repeat messages that have just run, so the running groups need `once`. The others
    # wait behind a held message until the end, and would show any message that was restored twice.
    add_groups("mixed.record_once", "first", "second", "relayed")
    add_groups("mixed.record", "held", "idle")
    with transaction.atomic():
        holds = [
            publish("mixed.record", [0, "new"], group=group, delay="1d", hold=True)
            for group in ("held", "idle")
        ]

    def flush_and_recover(*workers: str) -> None:
        wait_until_handling(*workers)
        wait_until(lambda: queue.peek("idle").depth >= 3, "both publishers' idle messages")
        default_client.flushdb()
        # Publishers restore the groups that they use, which leaves this one to the relay.
        wait_until(lambda: queue.peek("idle").depth >= 3, "the relay to restore the idle group")
        wait_until_handling(*workers)

    def hand_over(worker: subprocess.Popen[bytes]) -> None:
        stop_worker(worker)
        for key in default_client.keys("*:relay:*"):  # Don't wait for the role to expire.
            default_client.delete(key)

    # A worker that runs alone is the relay. With both running, either can be after a flush.
    old_worker = start("old", *WORKER)
    publishers = [start(release, *PUBLISHER) for release in ("old", "new")]
    flush_and_recover("old")
    new_worker = start("new", *WORKER)
    deadline = time.monotonic() + SECONDS
    flush_and_recover("old", "new")
    while time.monotonic() < deadline:
        flush_and_recover("old", "new")
    hand_over(old_worker)
    flush_and_recover("new")
    # A rollback: the old relay continues from the rows and keys that the new one has left.
    start("old", *WORKER)
    hand_over(new_worker)
    flush_and_recover("old")

    stop_publishers(publishers)
    assert all(queue.cancel(message_id) for message_id in holds)
    wait_until(is_drained, "the queue to drain", seconds=DEADLINE_SECONDS + SECONDS)

    assert_all_finished_once_and_in_order(default_client)
