"""Tests for compatibility with outbox rows, inbox rows and task results from commit ce9bbe3.

`store_rows.py` generated the data and describes each group.
"""

from __future__ import annotations

import io
import json
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import redis
from django.core.management import call_command
from django.db import connection
from django.db.migrations.executor import MigrationExecutor

from groupqueue import Delivery, get_queue, handler, handlers, publish
from groupqueue.outbox import queries
from groupqueue.outbox.models import OutgoingMessage
from groupqueue.testing import run_until_empty
from tests.promises.stored import restore
from tests.servers import Server
from tests.tasks import shop
from tests.worker.databases import (
    MariaDB,
    PostgreSQL,
    SQLite,
    as_default,
    requires_mariadb,
    requires_postgresql,
)

FILE = Path(__file__).with_name("migration-0001.json")
STORED = json.loads(FILE.read_text())
APP = "groupqueue_outbox"

Handled = dict[str, list[Any]]


@pytest.fixture
def shift_ms(settings: Any, default_server: Server, default_client: redis.Redis) -> int:
    """Restore the Redis keys as if they were two hours old, so that all leases have expired."""
    queue = {"CONNECTION": default_server.url}
    settings.GROUPQUEUE = {"default": queue | {"OUTBOX": True}, "tasks": queue}
    return restore(default_client, FILE, hours_ago=2)


@pytest.fixture(
    params=[
        SQLite,
        pytest.param(PostgreSQL, marks=[requires_postgresql, pytest.mark.long]),
        pytest.param(MariaDB, marks=[requires_mariadb, pytest.mark.long]),
    ]
)
def migrated(
    request: pytest.FixtureRequest,
    shift_ms: int,
    tmp_path: Path,
    django_db_blocker: Any,
    monkeypatch: pytest.MonkeyPatch,
) -> Iterator[None]:
    """Load the rows into the tables of migration 0001, then apply all later migrations."""
    database = SQLite(tmp_path) if request.param is SQLite else request.param()
    monkeypatch.setattr(queries, "_database_names", {})
    try:
        with django_db_blocker.unblock(), as_default(database):
            state = MigrationExecutor(connection).migrate([(APP, "0001_initial")])
            for model, stored in STORED["rows"].items():
                for row in stored:
                    state.apps.get_model(APP, model).objects.create(**load_row(row, shift_ms))
            call_command("migrate", APP, verbosity=0)
            yield
    finally:
        database.drop()


def load_row(row: dict[str, Any], shift_ms: int) -> dict[str, Any]:
    shifts = {"published_ms": shift_ms, "handled_ms": shift_ms, "token": shift_ms * 1000}
    return (
        {name: value for name, value in row.items() if name != "id"}
        | {name: row[name] + shift for name, shift in shifts.items() if name in row}
        | {name: row[name].encode("latin-1") for name in ("envelope", "place") if name in row}
    )


@pytest.fixture
def handled(migrated: None, monkeypatch: pytest.MonkeyPatch) -> Handled:
    """The payloads received by the handler, keyed by group."""
    monkeypatch.setattr(handlers, "_handlers", {})
    payloads: Handled = defaultdict(list)

    @handler("promises.once", once=True)
    def handle(delivery: Delivery) -> None:
        if delivery.group == "unsent":
            assert (delivery.headers, delivery.message.priority) == ({"tenant": "münchen"}, 4)
        payloads[delivery.group].append(delivery.payload)

    return payloads


def test_outbox_rows_are_sent_once_in_order_and_with_their_options(handled: Handled) -> None:
    # Inspect the queue directly, because the inbox would hide duplicate messages.
    publish("promises.once", 3, group="sent")
    assert [message.payload for message in get_queue().peek("sent").messages] == [1, 2, 3]

    run_until_empty()

    assert handled["unsent"] == [1, 2, 3]
    assert handled["delayed"] == handled["duplicate"] == handled["rejected"] == [1]
    assert handled["expiring"] == [2]

    call_command("group_queues", "relay", "--refused=again", stdout=io.StringIO())
    run_until_empty(advance_parked=True)

    assert handled["delayed"] == handled["rejected"] == [1, 2]
    assert not OutgoingMessage.objects.exists()


def test_inbox_rows_suppress_redeliveries(handled: Handled) -> None:
    assert get_queue().redrive() == 1

    run_until_empty()

    assert (handled["dead"], handled["single"], handled["batch"]) == ([], [2], [4])
    assert sorted(handled["wide"]) == [2, 3]
    assert get_queue().audit().groups == 0


@pytest.mark.usefixtures("shift_ms")
def test_task_results_are_readable_and_waiting_tasks_run(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shop, "calls", [])
    backend = shop.charge.get_backend()
    results = {state: backend.get_result(task_id) for state, task_id in STORED["tasks"].items()}
    successful, failed = results.pop("successful"), results.pop("failed")

    assert (successful.args, successful.kwargs) == ([17], {"cents": 250})
    assert (successful.return_value, successful.task.group) == ({"charged": 250}, "order:17")
    assert (failed.status, failed.errors[0].exception_class) == ("FAILED", LookupError)
    assert {state: (result.status, result.attempts) for state, result in results.items()} == {
        "retried": ("READY", 1),
        "deferred": ("READY", 0),
        "ready": ("READY", 0),
    }

    run_until_empty("tasks", advance_parked=True)

    values = {state: backend.get_result(old.id).return_value for state, old in results.items()}
    assert values == {"retried": 2, "deferred": None, "ready": {"charged": 100}}
    assert shop.calls == [(18, 100), "later"]
