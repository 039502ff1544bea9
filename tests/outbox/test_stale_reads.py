"""Tests for `once` behind a proxy that sends reads outside transactions to a lagging replica."""

from __future__ import annotations

import contextlib
import sqlite3
from collections.abc import Sequence
from typing import Any

import pytest
from django.db import IntegrityError, connection

from groupqueue import publish
from groupqueue.exceptions import StaleLease
from groupqueue.outbox import sql as statements
from groupqueue.testing import run_until_empty
from tests.outbox.inbox_helpers import (
    database,  # noqa: F401 - a fixture
    declare,
    effects,
)
from tests.outbox.lease_helpers import claim, work
from tests.worker.databases import SQLite

pytestmark = [
    pytest.mark.usefixtures("default_client", "database", "django_db_setup"),
    pytest.mark.parametrize("database", [SQLite], indirect=True),
]


@pytest.mark.parametrize(("is_replaying", "error"), [(False, IntegrityError), (True, StaleLease)])
def test_error_names_stale_reads(
    monkeypatch: pytest.MonkeyPatch, error: type[Exception], *, is_replaying: bool
) -> None:
    def select_from_replica(using: str, sql: str, values: Sequence[Any], *_: Any) -> Any:
        if connection.in_atomic_block:
            return select(using, sql, values)
        with contextlib.closing(sqlite3.connect(":memory:")) as replica:
            replica.deserialize(history.pop(0) if is_replaying else history[0])
            return replica.execute(sql.replace("%s", "?"), values).fetchall()

    declare()
    history, select = [], statements.select
    for number in range(10):
        history.append(connection.connection.serialize())
        publish("add", number, group="group")
        run_until_empty()
    publish("add", 10, group="group")
    worker = claim()
    with monkeypatch.context() as patch:
        patch.setattr(statements, "select", select_from_replica)
        assert work(worker) == "retry"

    assert error.__name__ in worker.owned.settlement.error
    assert "replica" in worker.owned.settlement.error
    assert effects() == list(range(10))


def test_integrity_error_of_the_handler_is_unchanged() -> None:
    def fail() -> None:
        raise IntegrityError("duplicate order")

    declare(fail)
    publish("add", 1, group="group")
    worker = claim()

    assert work(worker) == "retry"
    assert worker.owned.settlement.error.endswith("duplicate order")
