"""Send the outbox's insert, the commit and the listing in one round trip.

This needs PostgreSQL with psycopg 3. docs/internals/durability.md has the invariants.
"""

# ruff: noqa: S608 - only internal names, integers and placeholders are interpolated

from __future__ import annotations

import contextlib
import math
import re
import time
from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import Any, NamedTuple

from django.db import Error, OperationalError, connections

from groupqueue import conf
from groupqueue.database.connection_recovery import discard_if_broken
from groupqueue.database.query_timeouts import get_tag, query_timeout
from groupqueue.outbox import pending_rows, queries, sql
from groupqueue.outbox.durable import state
from groupqueue.outbox.pending_rows import Listing
from groupqueue.outbox.queries import NewRow
from groupqueue.transport.deadlines import time_limit

MAX_ROWS, MAX_BYTES = 100, 262_144
"""Beyond these, a round trip is a small part of the cost, so the ordinary path runs."""
MAX_LISTED_ROWS = 500
LISTING_TIMEOUT_SECONDS = 1.0
MAX_LISTING_AGE_SECONDS = 1.0
RECHECK_SECONDS = 60.0

_FUNCTION = "groupqueue_outbox_list_groups"
_LISTINGS, _WAITED = "groupqueue_listings", "groupqueue_listing_seconds"
_COLUMN_TYPES: Sequence[Callable[[bytes], Any]] = (int, bytes.decode, bytes.decode, int, int)
_SHADOWED = ("commit", "rollback", "transaction")
_HARMLESS = re.compile(r"\s*(SELECT|INSERT|UPDATE|DELETE|RELEASE)\b", re.IGNORECASE)
_HARMFUL_WORDS = (";", "set_config", "groupqueue_outbox_outgoing")
_IDLE, _IN_TRANSACTION, _IN_ERROR = 0, 2, 3  # psycopg.pq.TransactionStatus
_TUPLES_OK, _FATAL_ERROR = 2, 7  # psycopg.pq.ExecStatus

_functions: dict[tuple[str, str], tuple[bool, float]] = {}
"""Whether each database has the listing function, and until when that is assumed."""
conf.on_reset(_functions.clear)


class Prefetched(NamedTuple):
    """All pending rows of the groups of some messages, listed after their commit."""

    message_ids: set[str]
    listing: Listing
    listed_at: float
    expires_at: float


def store(using: str, rows: Sequence[NewRow]) -> None:
    """Insert one queue's rows, or have the commit insert them."""
    connection: Any = connections[using]
    if not (rows and connection.vendor == "postgresql" and _can_pipeline(connection, rows)):
        queries.insert(using, rows)  # `_watch` inserts any deferred rows first.
    elif connection.in_atomic_block:
        (_get_batch(connection) or _Batch(connection)).add(rows)
    else:
        _insert_and_list(connection, rows)


def take_listing(using: str, queue: str, message_ids: Collection[str]) -> Prefetched | None:
    """Return the listing that came with the commit of exactly these messages, if any."""
    found: Prefetched | None = vars(connections[using]).get(_LISTINGS, {}).pop(queue, None)
    is_valid = found and found.message_ids == {*message_ids} and time.monotonic() < found.expires_at
    return found if is_valid else None


def take_listing_seconds(using: str) -> float:
    """Return how long the last commit waited for its listing."""
    return float(vars(connections[using]).pop(_WAITED, 0))


class _Batch:
    """A transaction's deferred rows. It shadows methods of the driver's connection until the end.

    Hooking in below Django lets all wrappers of Django's commit run around the real one.
    """

    def __init__(self, connection: Any) -> None:
        self._connection, self._session = connection, connection.connection
        self.blocks = connection.atomic_blocks
        """Django replaces this list when it connects, even if a pool returns the same session."""
        self._deferred: list[NewRow] = []
        self._published: list[NewRow] = []
        """The rows to list, whether or not they are still deferred."""
        self._error: BaseException | None = None
        # A tracing proxy keeps its own methods, and shares the dictionary of the connection inside.
        vars(self._session).update({name: getattr(self, name) for name in _SHADOWED})
        if _watch not in connection.execute_wrappers:
            connection.execute_wrappers.insert(0, _watch)  # execute_wrapper() pops the last one.

    def add(self, rows: Sequence[NewRow]) -> None:
        self._deferred += rows
        self._published += rows[: MAX_ROWS + 1 - len(self._published)]
        if not _is_small(self._deferred):
            self.flush()

    def flush(self) -> None:
        """Insert the deferred rows, unless only a rollback can follow."""
        if self._connection.needs_rollback:  # Django rejects all statements, but this can be reset.
            return
        rows, self._deferred = self._deferred, []
        if self._is_alive():
            try:
                queries.insert(self._connection.alias, rows)
            except BaseException as error:
                # The caller may ignore its statement's error, so the commit must insert or fail.
                self._deferred, self._error = rows, error
                self._connection.needs_rollback = False
                raise

    def commit(self) -> None:
        self._detach()
        if not self._is_alive():
            if self._error and self.blocks is self._connection.atomic_blocks:
                raise self._error
            self._session.commit()
            return
        listed = self._published if len(self._published) <= MAX_ROWS else []
        statement, values = _build_query(self._session, self._deferred, listed)
        _commit(self._connection, listed, statement, values)
        if self._session.closed:
            vars(self._connection)["_set_autocommit"] = self._discard_session
        else:
            self._session.commit()  # This sends nothing, but the driver's class may be wrapped.

    def rollback(self) -> None:
        self._detach()
        self._session.rollback()

    def transaction(self, *arguments: Any, **options: Any) -> Any:
        self.flush()  # The driver's savepoints bypass Django's cursor.
        return self._session.__class__.transaction(self._session, *arguments, **options)

    def _discard_session(self, _autocommit: bool) -> None:  # noqa: FBT001
        """Let atomic() succeed, and its hooks reconnect, after the listing lost the connection."""
        connection, hooks = self._connection, self._connection.run_on_commit
        del connection._set_autocommit
        discard_if_broken(connection.alias, OperationalError())
        connection.run_on_commit = hooks

    def _is_alive(self) -> bool:
        connection, session = self._connection, self._session
        is_current = connection.connection is session and connection.atomic_blocks is self.blocks
        return is_current and session.pgconn.transaction_status in (_IDLE, _IN_TRANSACTION)

    def _detach(self) -> None:
        for name in _SHADOWED:
            vars(self._session).pop(name, None)


def _get_batch(connection: Any) -> _Batch | None:
    batch = getattr(getattr(connection.connection, "__dict__", {}).get("commit"), "__self__", None)
    return batch if isinstance(batch, _Batch) and batch.blocks is connection.atomic_blocks else None


def _watch(execute: Callable[..., Any], statement: Any, *arguments: Any) -> Any:
    """Insert the deferred rows first, unless a statement is known not to affect them."""
    if (batch := _get_batch(arguments[-1]["connection"])) and not (
        isinstance(statement, str)
        and _HARMLESS.match(statement)
        and not any(map(statement.lower().__contains__, _HARMFUL_WORDS))
    ):
        batch.flush()
    return execute(statement, *arguments)


def _can_pipeline(connection: Any, rows: Sequence[NewRow]) -> bool:
    if connection.Database.__name__ != "psycopg" or not _is_small(rows):
        return False
    if connection.in_atomic_block and not (
        conf.get_config(rows[0][1]).pipeline_commit
        and connection.commit_on_exit
        and not connection.needs_rollback
        and not getattr(connection.atomic_blocks[0], "_from_testcase", False)
    ):
        return False
    with query_timeout(connection):
        connection.cursor().close()  # Connect, and let Django and its backend run their checks.
    session = connection.connection
    if not isinstance(session, connection.Database.Connection):  # A third-party pool wraps it.
        return False
    shadow, status = vars(session).get("commit"), session.pgconn.transaction_status
    return (
        # A transaction that was begun in SQL isn't ours to commit.
        (status == _IDLE or (status == _IN_TRANSACTION and connection.in_atomic_block))
        and not (session.read_only or session.pgconn.pipeline_status or session._num_transactions)
        and (shadow is None or isinstance(getattr(shadow, "__self__", None), _Batch))
        and _has_function(connection)
    )


def _is_small(rows: Sequence[NewRow]) -> bool:
    return len(rows) <= MAX_ROWS and sum(row[3] for row in rows) <= MAX_BYTES


def _has_function(connection: Any) -> bool:
    """Return whether the listing function exists, which it doesn't before `migrate`."""
    key = connection.alias, connection.settings_dict["NAME"]
    exists, expires_at = _functions.get(key, (False, 0.0))
    if time.monotonic() >= expires_at:
        query = f"SELECT has_function_privilege(to_regproc('{_FUNCTION}'), 'execute')"
        [(exists,)] = sql.select(connection.alias, query, settings={})
        _functions[key] = exists, math.inf if exists else time.monotonic() + RECHECK_SECONDS
    return bool(exists)


def _insert_and_list(connection: Any, rows: Sequence[NewRow]) -> None:
    def execute(statement: str, values: Sequence[Any], *_: Any) -> None:
        _commit(connection, rows, statement, values)

    session, run = connection.connection, execute
    with connection.make_cursor(session.cursor()) as cursor, connection.wrap_database_errors:
        for wrapper in reversed(connection.execute_wrappers):
            run = partial(wrapper, run)
        try:
            context = {"connection": connection, "cursor": cursor}
            run(*_build_query(session, rows, rows), False, context)
        except connection.Database.Error:
            if session.pgconn.transaction_status == _IN_ERROR:
                with query_timeout(connection):
                    session.rollback()
            raise
    if session.closed:  # The listing lost the connection.
        discard_if_broken(connection.alias, OperationalError())


def _build_query(session: Any, rows: Sequence[NewRow], listed: Sequence[NewRow]) -> sql.Fragment:
    statements = ["BEGIN"] if session.pgconn.transaction_status == _IDLE else []
    insert, values = queries.build_insert(rows)
    statements += [insert, "COMMIT"] if rows else ["COMMIT"]
    for queue in dict.fromkeys(row[1] for row in listed):
        keys = sql.to_array({row[2] for row in listed if row[1] == queue})
        digests = map(queries.get_digest, (queue.encode(), state.ORIGIN))
        statements.append(f"SELECT * FROM {_FUNCTION}(%s, %s, %s, %s, {MAX_LISTED_ROWS})")
        values += (queue, *digests, keys)
    return "; ".join(statements), values


def _commit(connection: Any, listed: Sequence[NewRow], query: str, values: Sequence[Any]) -> None:
    """Run a query from `_build_query`. Raise the driver's error only if its COMMIT has failed."""
    from psycopg import ClientCursor, errors, generators  # noqa: PLC0415 - optional dependency

    session, listed_at = connection.connection, time.monotonic()
    encoding, pgconn = session.info.encoding, session.pgconn
    data = ClientCursor(session).mogrify(get_tag(connection) + query, values).encode(encoding)
    # Like any commit, the application's own has no time limit.
    with (
        query_timeout(connection) if session.autocommit else contextlib.nullcontext(),
        session.lock,
    ):
        pgconn.send_query(data)
        session.wait(generators.send(pgconn))
        while (result := session.wait(generators.fetch(pgconn))).command_status != b"COMMIT":
            if result.status == _FATAL_ERROR:
                with contextlib.suppress(errors.Error):
                    session.wait(generators.fetch_many(pgconn))
                raise errors.error_from_result(result, encoding=encoding)
    committed_at = time.monotonic()
    try:
        with time_limit(LISTING_TIMEOUT_SECONDS), query_timeout(connection), session.lock:
            results = session.wait(generators.fetch_many(pgconn))
    except (Error, errors.Error):
        pgconn.finish()
        results = []
    vars(connection)[_WAITED] = time.monotonic() - committed_at
    _save_listings(connection, listed, results, listed_at)


def _save_listings(
    connection: Any, listed: Sequence[NewRow], results: Sequence[Any], listed_at: float
) -> None:
    listings = vars(connection)[_LISTINGS] = {}
    for queue, result in zip(dict.fromkeys(row[1] for row in listed), results, strict=False):
        if result.status != _TUPLES_OK:
            _functions.clear()  # The migration may have been reversed.
            return
        rows = (
            [kind(result.get_value(row, column)) for column, kind in enumerate(_COLUMN_TYPES)]
            for row in range(result.ntuples)
        )
        listing = pending_rows.parse(connection.alias, rows)
        if len(listing.rows) < MAX_LISTED_ROWS:
            ids = {row[0] for row in listed if row[1] == queue}
            expires_at = time.monotonic() + MAX_LISTING_AGE_SECONDS
            listings[queue] = Prefetched(ids, listing, listed_at, expires_at)
