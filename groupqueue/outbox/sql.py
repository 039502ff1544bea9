"""Build and run SQL statements whose cost doesn't depend on the query planner's statistics.

A queue's tables swing between empty and huge, so their statistics are usually wrong. Each statement
therefore has one intended index. MySQL and SQLite are told its name. PostgreSQL has no hints, so
table scans and sorts are disabled, and the statement is written so that no other index fits it.

Raw SQL also bypasses query caches, sends no model signals and is faster to build than a QuerySet.
"""

# ruff: noqa: S608 - only internal names, integers and placeholders are interpolated

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from django.db import OperationalError, connections, transaction
from django.db.models import Model

from groupqueue.core.database_errors import is_serialization_failure
from groupqueue.database.query_timeouts import query_timeout

Settings = Mapping[str, str]
"""PostgreSQL settings that apply to a single statement."""
Fragment = tuple[str, list[Any]]
"""SQL and its parameters."""

# A plan with a disabled or misestimated step looks expensive enough for JIT compilation, which
# takes far longer than the statement itself.
INDEXED: Settings = {"enable_seqscan": "off", "enable_sort": "off", "jit": "off"}
LOOKUP: Settings = {"enable_seqscan": "off"}
"""For looking up one value in a unique index. Further settings would only slow that down."""
UNFLUSHED: Settings = {**INDEXED, "synchronous_commit": "off"}
"""Doesn't wait for the disk. Only for a write that can safely be lost if the database crashes."""

PRIMARY = "PRIMARY"
MAX_CONFLICTS = 5

_encode_json = json.JSONEncoder(ensure_ascii=False).encode


class KeyLookup(NamedTuple):
    """The parts of a statement that finds rows by primary key."""

    table: str
    condition: str
    values: list[Any]


def select(
    using: str, sql: str, values: Sequence[Any] = (), settings: Settings = INDEXED
) -> list[Any]:
    """Run a query and return its rows."""
    connection = connections[using]
    with query_timeout(connection), connection.cursor() as cursor:
        _run(connection, cursor, sql, values, settings)
        return list(cursor.fetchall())


def execute(using: str, sql: str, values: Sequence[Any] = (), settings: Settings = INDEXED) -> int:
    """Execute a statement and return its row count. Errors mark the transaction for rollback."""
    connection = connections[using]
    try:
        with query_timeout(connection), connection.cursor() as cursor:
            _run(connection, cursor, sql, values, settings)
            return int(cursor.rowcount)
    except Exception:
        # Unlike set_rollback(), this makes the error the cause of a TransactionManagementError.
        # Entering it only after an error saves its cost on every other call.
        with transaction.mark_for_rollback_on_error(using):
            raise


def insert(using: str, sql: str, values: Sequence[Any]) -> int:
    """Like `execute`, for a statement that leaves the planner no choice."""
    return execute(using, sql, values, settings={})


def scan(using: str, model: type[Model], index: str) -> str:
    """Return a table's name with a hint to use an index, a unique constraint or PRIMARY."""
    table = model._meta.db_table
    vendor = connections[using].vendor
    if vendor == "postgresql":
        return table
    if vendor == "mysql":
        return f"{table} FORCE INDEX ({index})"
    if index == PRIMARY:
        return f"{table} NOT INDEXED"  # This leaves SQLite only the primary key.
    if any(constraint.name == index for constraint in model._meta.constraints):
        # SQLite numbers the indexes of unique constraints. No table has more than one.
        index = f"sqlite_autoindex_{table}_1"
    return f"{table} INDEXED BY {index}"


def delete_from(using: str, model: type[Model], index: str) -> str:
    """Return the start of a DELETE statement, up to its WHERE clause."""
    # MySQL only accepts an index hint in the multiple-table form, `DELETE t FROM t`.
    target = model._meta.db_table if connections[using].vendor == "mysql" else ""
    return f"DELETE {target} FROM {scan(using, model, index)}"


def is_in(using: str, column: str, values: Collection[Any], kind: str = "text") -> Fragment:
    """Return a condition that looks up each value. `kind` is the values' type in PostgreSQL."""
    vendor = connections[using].vendor
    if vendor == "postgresql":
        return f"{column} = ANY(%s::{kind}[])", [to_array(values)]
    if vendor == "sqlite":
        return f"{column} IN (SELECT value FROM json_each(%s))", [json.dumps(list(values))]
    return f"{column} IN {placeholders(values)}", list(values)


def by_keys(using: str, model: type[Model], keys: Collection[int], index: str) -> KeyLookup:
    """Return the table, condition and parameters that look up rows by primary key.

    `index` is the table's index of message ids.
    """
    has_key, values = is_in(using, "id", keys, "bigint")
    if connections[using].vendor != "sqlite":
        return KeyLookup(scan(using, model, PRIMARY), has_key, values)
    # SQLite may scan the table for a list of primary keys, and no hint prevents that. It always
    # looks up a single key, so find each key's message id, and then force the index of message ids.
    message_id = f"SELECT message_id FROM {model._meta.db_table} WHERE id = input.value"
    message_ids = f"SELECT ({message_id}) FROM json_each(%s) AS input"
    # Two rows can have the same message id, so check the keys too. The unary plus keeps SQLite
    # from using that check for the lookup.
    condition = f"message_id IN ({message_ids}) AND +{has_key}"
    return KeyLookup(scan(using, model, index), condition, [*values, *values])


def is_after(using: str, column: str, value: int, key: int) -> str:
    """Return a condition that continues a scan in the order of `column` and the primary key."""
    if connections[using].vendor == "mysql":  # It uses no index for a comparison of tuples.
        return f"({column} > {value:d} OR {column} = {value:d} AND id > {key:d})"
    return f"({column}, id) > ({value:d}, {key:d})"


def as_text(using: str, column: str) -> str:
    """Return a column in a form that can be combined with those of other tables in a UNION."""
    # MySQL rejects a mix of collations.
    return f"CAST({column} AS CHAR)" if connections[using].vendor == "mysql" else column


def union(using: str, parts: Sequence[Fragment]) -> Fragment:
    """Combine queries, which then see the same state of the database."""
    template = "SELECT * FROM ({})" if connections[using].vendor == "sqlite" else "({})"
    sql = " UNION ALL ".join(template.format(part) for part, _ in parts)
    return sql, [value for _, values in parts for value in values]


def placeholders(values: Collection[object]) -> str:
    """Return a parenthesised list with a placeholder for each value."""
    if not values:
        return "(NULL)"  # An empty list would be a syntax error.
    return "(" + ", ".join(["%s"] * len(values)) + ")"


def to_array(values: Iterable[str | int]) -> str:
    """Return a PostgreSQL array literal, such as `{"a", "b"}`.

    This is faster than passing a list, whose elements the driver would adapt one by one.
    """
    elements = _encode_json(list(values))[1:-1]  # A JSON array without its brackets.
    return "{" + elements + "}"


def _run(connection: Any, cursor: Any, sql: str, values: Sequence[Any], settings: Settings) -> None:
    """Execute a statement, and repeat it after a conflict if it is a transaction by itself.

    If the server's default is REPEATABLE READ, one of two processes that delete a row fails.
    """
    for attempt in range(1, MAX_CONFLICTS + 1):
        try:
            _send(connection, cursor, sql, values, settings)
            return
        except OperationalError as error:
            can_retry = connection.autocommit and is_serialization_failure(error)
            if not can_retry or attempt == MAX_CONFLICTS:
                raise


def _send(
    connection: Any, cursor: Any, sql: str, values: Sequence[Any], settings: Settings
) -> None:
    """Execute a statement with its settings, and leave the cursor at the statement's result."""
    if not settings or connection.vendor != "postgresql":
        cursor.execute(sql, values)
    elif connection.autocommit:
        # Statements that are sent together form one transaction and take one round trip.
        prefix = "".join([f"SET LOCAL {name} = {value}; " for name, value in settings.items()])
        if connection.features.uses_server_side_binding:
            _execute_unprepared(connection, cursor, prefix + sql, values)
        else:
            cursor.execute(prefix + sql, values)
        # Skip the results of the SET statements. psycopg2 only keeps the last result anyway.
        if connection.Database.__name__ == "psycopg":
            while cursor.cursor.nextset():
                pass
    else:
        # SET LOCAL would also affect the rest of the application's transaction.
        previous = _replace_settings(connection, settings)
        cursor.execute(sql, values)  # After an error, the rollback restores the settings.
        _replace_settings(connection, previous)


def _execute_unprepared(connection: Any, cursor: Any, sql: str, values: Sequence[Any]) -> None:
    """Send several statements, which the server can neither prepare nor bind parameters to."""
    with connection.wrap_database_errors:
        composed = connection.ops.compose_sql(sql, values)
    session = connection.connection
    threshold = session.prepare_threshold
    try:
        session.prepare_threshold = None
        cursor.execute(composed)
    finally:
        session.prepare_threshold = threshold


def _replace_settings(connection: Any, settings: Settings) -> Settings:
    """Change settings for the rest of the caller's transaction, and return their old values."""
    columns = ", ".join(
        f"current_setting('{name}'), set_config('{name}', '{value}', true)"
        for name, value in settings.items()
    )
    with connection.wrap_database_errors, connection.connection.cursor() as cursor:
        cursor.execute(f"SELECT {columns}")
        old_values = cursor.fetchone()[::2]  # Old and new values alternate.
        return dict(zip(settings, old_values, strict=True))
