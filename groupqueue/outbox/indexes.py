"""Indexes that separate waiting outbox rows from rejected ones. Migrations refer to this module."""

from __future__ import annotations

import contextlib
import time
from typing import Any, ClassVar

from django.db import OperationalError, migrations, models, transaction
from django.db.backends.ddl_references import Statement

from groupqueue.core.database_errors import ErrorKind, classify

MAX_LOCK_TRIES, LOCK_RETRY_SECONDS = 360, 9.0


class WaitingIndex(models.Index):
    """An index of the waiting rows, so that listing them reads no rejected ones."""

    rows: ClassVar[models.Q] = models.Q(refused="")

    def create_sql(self, model: Any, schema_editor: Any, using: str = "", **options: Any) -> Any:
        """Return the statement that creates the index."""
        if schema_editor.connection.vendor == "mysql":
            table = model._meta.db_table
            return Statement(f"ALTER TABLE {table} {self.mysql_clause}", table=table)
        index = models.Index(fields=self.fields, name=self.name, condition=self.rows)
        return index.create_sql(model, schema_editor, using, **options)

    @property
    def mysql_clause(self) -> str:
        """MySQL has no partial indexes, but the reason's first character separates the rows."""
        return f"ADD INDEX {self.name} ({', '.join(self.fields[:-1])}, refused(1), id)"


class RejectedIndex(WaitingIndex):
    """An index of the rejected rows."""

    rows = ~WaitingIndex.rows

    @property
    def mysql_clause(self) -> str:
        """The other indexes cover these rows, so this one only needs to exist."""
        return f"ADD INDEX {self.name} (refused(1))"


class ReplaceIndex(migrations.AddIndex):
    """Add an index, or replace the one with the same name, without blocking writes.

    The name stays the same because queries mention it. An interrupted run can be repeated.
    """

    reduces_to_sql = False

    def state_forwards(self, app_label: str, state: Any) -> None:
        """Update the migration state."""
        state.remove_index(app_label, self.model_name_lower, self.index.name)
        super().state_forwards(app_label, state)

    def database_forwards(self, app_label: str, editor: Any, _old: Any, new: Any) -> None:
        """Give the table the index that it has in the state `new`, if any."""
        model, name = new.apps.get_model(app_label, self.model_name), self.index.name
        if not self.allow_migrate_model(editor.connection.alias, model):
            return
        index = next((index for index in model._meta.indexes if index.name == name), None)
        if editor.connection.vendor == "mysql":
            _replace_on_mysql(editor, model, name, index)
        elif editor.connection.vendor == "postgresql":
            with transaction.atomic(using=editor.connection.alias):
                if _lock_if_unused(editor.connection, model._meta.db_table):
                    _replace_on_postgresql(editor, model, name, index)
                    return
            _replace_on_postgresql(editor, model, name, index)
        else:
            with transaction.atomic(using=editor.connection.alias):
                editor.execute(f"DROP INDEX IF EXISTS {name}")
                if index:
                    editor.add_index(model, index)

    def database_backwards(self, app_label: str, editor: Any, old: Any, new: Any) -> None:
        """Bring back the previous index."""
        self.database_forwards(app_label, editor, old, new)


def _lock_if_unused(connection: Any, table: str) -> bool:
    """Lock an empty table. A concurrent build would wait for every older snapshot instead."""
    with (
        contextlib.suppress(OperationalError),
        transaction.atomic(using=connection.alias),
        connection.cursor() as cursor,
    ):
        cursor.execute("SELECT pg_relation_size(%s) = 0", [table])
        if cursor.fetchone()[0]:
            cursor.execute(f"SET LOCAL lock_timeout = '1s'; LOCK TABLE {table}")
            return True
    return False


def _replace_on_postgresql(editor: Any, model: Any, name: str, index: models.Index | None) -> None:
    is_concurrent = not editor.connection.in_atomic_block
    drop = f"DROP INDEX {'CONCURRENTLY' * is_concurrent} IF EXISTS"
    if index:
        new = index.clone()
        new.name = f"{name}_new"
        editor.execute(f"{drop} {new.name}")
        editor.add_index(model, new, concurrently=is_concurrent)
    editor.execute(f"{drop} {name}")
    if index:
        editor.execute(f"ALTER INDEX {new.name} RENAME TO {name}")


def _replace_on_mysql(editor: Any, model: Any, name: str, index: models.Index | None) -> None:
    table, connection = model._meta.db_table, editor.connection
    with connection.cursor() as cursor:
        exists = name in connection.introspection.get_constraints(cursor, table)
    clauses = [f"DROP INDEX {name}"] * exists
    if index:
        plain = f"ADD INDEX {name} ({', '.join(index.fields)})"
        clauses.append(getattr(index, "mysql_clause", plain))
    # While the change waits for a long transaction, such as a backup, all writes wait behind it.
    editor.execute("SET SESSION lock_wait_timeout = 1")
    try:
        for tries_left in reversed(range(MAX_LOCK_TRIES)):
            try:
                editor.execute(f"ALTER TABLE {table} {', '.join(clauses)}")
                break
            except OperationalError as error:
                if classify(error) is not ErrorKind.LOCK_TIMEOUT or not tries_left:
                    raise
                time.sleep(LOCK_RETRY_SECONDS)
    finally:
        editor.execute("SET SESSION lock_wait_timeout = DEFAULT")
