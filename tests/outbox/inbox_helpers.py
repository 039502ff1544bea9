"""Declare `once` handlers on each database, and inspect and prune their inbox."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from asgiref.sync import sync_to_async

from groupqueue import Delivery, handler, registry
from groupqueue.core import calls
from groupqueue.outbox import queries
from groupqueue.outbox.inbox.pruning import InboxPruner
from groupqueue.outbox.models import HandledMessages, InboxRecord
from groupqueue.outbox.sql import execute, select
from groupqueue.transport.connections import get_transport
from tests.outbox.lease_helpers import claim, release, work
from tests.worker.databases import (
    SERVERS,
    Database,
    SQLite,
    as_default,
    migrate_outbox,
)


@pytest.fixture(params=[SQLite, *SERVERS])
def database(
    request: pytest.FixtureRequest,
    django_db_blocker: Any,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> Iterator[Database]:
    database: Database = SQLite(tmp_path) if request.param is SQLite else request.param()
    monkeypatch.setattr(registry, "_handlers", {})
    monkeypatch.setattr(queries, "_database_names", {})
    try:
        with django_db_blocker.unblock(), as_default(database):
            migrate_outbox()
            yield database
    finally:
        database.drop()


def declare(*hooks: Callable[[], object], is_async: bool = False, batch: int | None = None) -> None:
    """Declare a handler that inserts each payload into the database.

    After inserting, each handler call runs the next unused function in `hooks`, if there is one.
    """
    pending = list(hooks)

    def insert(argument: Any) -> None:
        deliveries: list[Delivery] = argument if batch else [argument]
        while deliveries:
            execute("default", "INSERT INTO notes VALUES (%s)", [deliveries.pop(0).payload])
        if pending:
            pending.pop(0)()

    handler("add", once=True, batch=batch)(sync_to_async(insert) if is_async else insert)


def effects() -> list[int]:
    return sorted(number for (number,) in select("default", "SELECT n FROM notes", []))


def commit_without_ack(*, legacy: bool = False) -> None:
    worker = claim()
    assert work(worker) == "ack"
    release(worker)
    if legacy:  # Simulate an older worker, which doesn't write inbox records.
        InboxRecord.objects.all().delete()
        HandledMessages.objects.update(recorded_token=None)


def expire() -> None:
    InboxRecord.objects.update(seen_ms=0)
    HandledMessages.objects.update(handled_ms=0)


def prune(before_scan: Callable[[calls.ScriptCall[Any]], object] = lambda call: None) -> None:
    def perform(call: calls.ScriptCall[Any]) -> Any:
        if call.script == "scan_ids":
            before_scan(call)
        return get_transport().perform(call)

    calls.run_flow(InboxPruner("default", "default").full_pass(), perform, lambda seconds: None)
