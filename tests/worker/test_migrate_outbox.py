"""Tests that `migrate_outbox()` creates the same tables when it repeats the recorded SQL."""

from __future__ import annotations

from typing import Any

import pytest
from django.db import connection, transaction

from tests.worker import databases
from tests.worker.databases import (
    MariaDB,
    MySQL,
    PostgreSQL,
    as_default,
    migrate_outbox,
    requires_mariadb,
    requires_mysql,
    requires_postgresql,
)

pytestmark = pytest.mark.long


@pytest.fixture(autouse=True)
def _forget_statements(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(databases, "_migration_statements", {})


def replace_migrations(monkeypatch: pytest.MonkeyPatch, *statements: str) -> None:
    def migrate(*_: object, **__: object) -> None:
        with connection.cursor() as cursor:
            for sql in statements:
                cursor.execute(sql)

    monkeypatch.setattr(databases, "call_command", migrate)


def list_indexes() -> list[str]:
    with connection.cursor() as cursor:
        return list(connection.introspection.get_constraints(cursor, "notes"))


@pytest.mark.long
@pytest.mark.extended
@requires_mariadb
@requires_mysql
def test_mariadb_and_mysql_repeat_their_own_statements(
    django_db_blocker: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    indexes = []
    for number, server in enumerate([MariaDB, MySQL, MariaDB, MySQL]):
        replace_migrations(monkeypatch, f"CREATE INDEX index_{number} ON notes (n)")
        database = server()
        with django_db_blocker.unblock(), as_default(database):
            migrate_outbox()
            indexes += list_indexes()
        database.drop()

    assert indexes == ["index_0", "index_1", "index_0", "index_1"]


@requires_postgresql
def test_concurrent_index_changes_are_repeated_even_in_a_transaction(
    django_db_blocker: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    replace_migrations(
        monkeypatch,
        "CREATE INDEX numbers ON notes (n)",
        "\n    CREATE UNIQUE INDEX CONCURRENTLY replacement ON notes (n)",
        "DROP INDEX CONCURRENTLY IF EXISTS numbers",
        "ALTER INDEX replacement RENAME TO renamed",
    )
    first, second = PostgreSQL(), PostgreSQL()
    with django_db_blocker.unblock():
        with as_default(first):
            migrate_outbox()
        with as_default(second), transaction.atomic():
            migrate_outbox()
            indexes = list_indexes()
    first.drop()
    second.drop()

    assert indexes == ["renamed"]
