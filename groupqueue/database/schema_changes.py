"""Find where a database's schema differs from the one that this code's migrations create.

The rows of `django_migrations` can't show that a database is ahead of the code: a row may be
written long after the schema has changed, and unknown rows remain from deleted migrations.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

from django.apps import apps
from django.db import router

from groupqueue.core.database_errors import ErrorKind

# Each column's table and name, and whether an INSERT must give it a value. Django's introspection
# would query every table, and wait for the locks of `migrate`.
_COLUMNS = {
    "postgresql": "SELECT relname, attname, attnotnull AND NOT atthasdef FROM pg_attribute"
    " JOIN pg_class ON pg_class.oid = attrelid WHERE attnum > 0 AND NOT attisdropped"
    " AND relkind IN ('r', 'p', 'v', 'f') AND pg_table_is_visible(attrelid)",
    "mysql": "SELECT table_name, column_name, is_nullable = 'NO' AND column_default IS NULL"
    " FROM information_schema.columns WHERE table_schema = DATABASE()",
    "sqlite": "SELECT t.name, c.name, c.[notnull] AND c.dflt_value IS NULL"
    " FROM sqlite_master AS t, pragma_table_xinfo(t.name) AS c WHERE t.type = 'table'"
    " AND t.rootpage > 0",
}

_startup_files: set[tuple[str, str]] = set()


def record_migration_files() -> None:
    """Record which migrations belong to this code, since a deploy may add files in place."""
    _startup_files.update(_list_migration_files())


def get_added_files() -> set[tuple[str, str]]:
    """Return the app and name of each migration that has been added since startup."""
    return _list_migration_files() - _startup_files if _startup_files else set()


def get_migrated_models(executor: Any) -> list[Any]:
    """Return the models that have a table once this code's migrations have been applied."""
    from django.db.migrations.state import ProjectState  # noqa: PLC0415 - slow import

    loader, added = executor.loader, get_added_files()
    state = ProjectState(real_apps=loader.unmigrated_apps)
    for migration, _ in executor.migration_plan(loader.graph.leaf_nodes(), clean_start=True):
        if migration.replaces or (migration.app_label, migration.name) not in added:
            migration.mutate_state(state, preserve=False)
    return [
        model
        for model in state.apps.get_models(include_auto_created=True)
        if model._meta.app_label in loader.migrated_apps
        and model._meta.can_migrate(loader.connection)
    ]


def find(
    connection: Any, models: list[Any], *, is_replica: bool
) -> Iterator[tuple[ErrorKind, str]]:
    """Yield the kind of error that each difference causes, and a lowercase name in its message."""
    tables: dict[str, dict[str, bool]] = {}
    with connection.cursor() as cursor:
        cursor.execute(_COLUMNS[connection.vendor])
        for table, column, is_required in cursor.fetchall():
            tables.setdefault(table.lower(), {})[column.lower()] = is_required
    for model in models:
        table = model._meta.db_table.lower()
        if (columns := tables.get(table)) is None:
            if is_replica or router.allow_migrate_model(connection.alias, model):
                yield ErrorKind.MISSING_SCHEMA, table
            continue
        nullable = {field.column.lower(): field.null for field in model._meta.local_concrete_fields}
        for column in nullable.keys() - columns.keys():
            yield ErrorKind.MISSING_SCHEMA, column
            yield ErrorKind.MISSING_SCHEMA, table  # PostgreSQL omits a name such as `count`.
        for column, is_required in columns.items():
            if is_required and nullable.get(column, True):
                yield ErrorKind.MISSING_VALUE, column


def _list_migration_files() -> set[tuple[str, str]]:
    return {
        (app.label, path.stem)
        for app in apps.get_app_configs()
        for path in Path(app.path, "migrations").glob("*.py")
    }
