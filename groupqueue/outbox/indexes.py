"""Indexes that separate waiting outbox rows from rejected ones. Migrations refer to this module."""

from __future__ import annotations

import contextlib
import time
from typing import Any, ClassVar

from django.db import OperationalError, migrations, models, transaction
from django.db.backends.ddl_references import Statement

from groupqueue.core.database_errors import ErrorKind, classify

# Each attempt waits a second for the lock, so a migration on MySQL keeps trying for an hour.
MAX_LOCK_TRIES = 360
LOCK_RETRY_SECONDS = 9.0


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
        """The ALTER TABLE clause for MySQL, which has no partial indexes.

        The index includes the first character of `refused` instead, which is empty in waiting rows.
        """
        columns_before_id = ", ".join(self.fields[:-1])
        return f"ADD INDEX {self.name} ({columns_before_id}, refused(1), id)"


class RejectedIndex(WaitingIndex):
    """An index of the rejected rows."""

    rows = ~WaitingIndex.rows

    @property
    def mysql_clause(self) -> str:
        """A minimal index. On MySQL, each `WaitingIndex` already covers the rejected rows too."""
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
        model = new.apps.get_model(app_label, self.model_name)
        name = self.index.name
        if not self.allow_migrate_model(editor.connection.alias, model):
            return
        index = next((index for index in model._meta.indexes if index.name == name), None)
        if editor.connection.vendor == "mysql":
            _replace_on_mysql(editor, model, name, index)
        elif editor.connection.vendor == "postgresql":
            # A concurrent build waits for every older snapshot, so prefer to lock an empty table.
            with transaction.atomic(using=editor.connection.alias):
                if _lock_if_unused(editor.connection, model._meta.db_table):
                    _replace_on_postgresql(editor, model, name, index)
                    return
            # Outside the transaction, the index is built concurrently.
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
    """Lock a table if it is empty and available within a second. Return whether it was locked."""
    with (
        contextlib.suppress(OperationalError),
        transaction.atomic(using=connection.alias),
        connection.cursor() as cursor,
    ):
        cursor.execute("SELECT pg_relation_size(%s) = 0", [table])
        (is_empty,) = cursor.fetchone()
        if is_empty:
            cursor.execute(f"SET LOCAL lock_timeout = '1s'; LOCK TABLE {table}")
            return True
    return False


def _replace_on_postgresql(editor: Any, model: Any, name: str, index: models.Index | None) -> None:
    """Replace the index called `name` with `index`, or drop it if `index` is None."""
    is_concurrent = not editor.connection.in_atomic_block
    drop = "DROP INDEX CONCURRENTLY IF EXISTS" if is_concurrent else "DROP INDEX IF EXISTS"
    if index is None:
        editor.execute(f"{drop} {name}")
        return
    # Build the new index under a temporary name, so that queries always have an index.
    new = index.clone()
    new.name = f"{name}_new"
    editor.execute(f"{drop} {new.name}")  # An interrupted run may have left it.
    editor.add_index(model, new, concurrently=is_concurrent)
    editor.execute(f"{drop} {name}")
    editor.execute(f"ALTER INDEX {new.name} RENAME TO {name}")


def _replace_on_mysql(editor: Any, model: Any, name: str, index: models.Index | None) -> None:
    """Replace the index called `name` with `index`, or drop it if `index` is None."""
    table = model._meta.db_table
    clauses = []
    with editor.connection.cursor() as cursor:
        if name in editor.connection.introspection.get_constraints(cursor, table):
            clauses.append(f"DROP INDEX {name}")
    if isinstance(index, WaitingIndex):
        clauses.append(index.mysql_clause)
    elif index:
        clauses.append(f"ADD INDEX {name} ({', '.join(index.fields)})")
    _alter_mysql_table(editor, f"ALTER TABLE {table} {', '.join(clauses)}")


def _alter_mysql_table(editor: Any, statement: str) -> None:
    # While the change waits for a long transaction, such as a backup, all writes wait behind it.
    # So wait only briefly, and try again later.
    editor.execute("SET SESSION lock_wait_timeout = 1")
    try:
        for attempt in range(1, MAX_LOCK_TRIES + 1):
            try:
                editor.execute(statement)
                return
            except OperationalError as error:
                if classify(error) is not ErrorKind.LOCK_TIMEOUT or attempt == MAX_LOCK_TRIES:
                    raise
                time.sleep(LOCK_RETRY_SECONDS)
    finally:
        editor.execute("SET SESSION lock_wait_timeout = DEFAULT")
