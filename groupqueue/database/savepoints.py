"""Protect a caller's transactions from a task or handler that runs inside them.

In a worker, a database error ends one statement. In the caller's transaction, it would make Django
or PostgreSQL roll back the caller's work too, and the caller may never see the exception.
"""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any, Self

from django.db import Error, OperationalError, connections, transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.transaction import TransactionManagementError

from groupqueue.database.connection_patches import (
    disable_automatic_close,
    is_automatic_close_disabled,
    restore_automatic_close,
)

_POSTGRESQL_IDLE = 0
_POSTGRESQL_IN_ERROR = 3


class Savepoints:
    """A savepoint in each transaction that this thread has open, as a context manager.

    Unlike `atomic()`, this only rolls back if a transaction is broken. Any other exception leaves
    the writes in place, as it does in a worker.

    With autocommit off, a savepoint can begin a transaction. `only_at_risk` prevents that, by
    leaving out the connections on which a failed statement would undo no earlier work.
    """

    def __init__(self, *, only_at_risk: bool = False) -> None:
        self._connections = find_transactions()
        if only_at_risk:
            self._connections = list(filter(_is_at_risk, self._connections))
        self._earlier_states = {
            connection.alias: (connection.autocommit, len(connection.atomic_blocks))
            for connection in connections.all(initialized_only=True)
            if connection.connection is not None
        }
        self._stack = contextlib.ExitStack()
        self._rolled_back: list[str] = []
        self._left_open: list[str] = []

    def __enter__(self) -> Self:
        with contextlib.ExitStack() as stack:
            stack.callback(self._end_new_transactions)
            for connection in self._connections:
                savepoint = _savepoint if connection.in_atomic_block else _manual_savepoint
                stack.enter_context(_keep_open(connection))
                stack.enter_context(savepoint(connection, self._rolled_back.append))
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def release(self) -> None:
        """End the savepoints early, and raise an error if any writes have been undone."""
        self._stack.close()
        if self._left_open:
            raise TransactionManagementError(
                f"the call left a transaction open on database {self._left_open[0]!r}, so its"
                " uncommitted writes were rolled back"
            )
        for connection in self._connections:
            if not can_commit(connection):
                raise TransactionManagementError(
                    f"the call has ended the transaction in database {connection.alias!r}, for"
                    " example by closing the connection"
                )
        if self._rolled_back:
            raise TransactionManagementError(
                f"the call's writes to database {self._rolled_back[0]!r} were rolled back, because"
                " it continued after an error that broke its transaction. To catch a database"
                " error, put `with transaction.atomic():` inside the `try` block"
            )

    def is_intact(self) -> bool:
        """Return whether the transactions can still commit, once the savepoints have ended.

        A savepoint is no protection against a closed connection, or a deadlock on MySQL.
        """
        return all(map(can_commit, self._connections))

    def _end_new_transactions(self) -> None:
        """Roll back what the call has left open, or the caller's later writes would join it."""
        for connection in connections.all(initialized_only=True):
            if connection.connection is None:
                continue
            default = (connection.settings_dict["AUTOCOMMIT"], 0)
            had_autocommit, depth = self._earlier_states.get(connection.alias, default)
            if len(connection.atomic_blocks) > depth:
                # A suspended generator may still exit its block, so this can't be repaired.
                self._left_open.append(connection.alias)
                self._connections.append(connection)
                connection.set_rollback(True)
            elif had_autocommit and not connection.autocommit:
                self._left_open.append(connection.alias)
                connection.rollback()
                connection.set_autocommit(True)


def find_transactions() -> list[BaseDatabaseWrapper]:
    """Return this thread's connections that have a transaction which can commit."""
    return [
        connection
        for connection in connections.all(initialized_only=True)
        if not connection.autocommit and can_commit(connection)
    ]


def can_commit(connection: BaseDatabaseWrapper) -> bool:
    """Return whether a connection is open, and no error has broken its transaction."""
    if connection.needs_rollback or connection.connection is None:
        return False
    if connection.vendor != "postgresql":
        return True
    # Django doesn't notice an error in raw SQL, after which PostgreSQL turns COMMIT into ROLLBACK.
    return bool(connection.connection.info.transaction_status != _POSTGRESQL_IN_ERROR)


@contextlib.contextmanager
def unlogged(connection: BaseDatabaseWrapper) -> Iterator[None]:
    """Hide statements from `assertNumQueries()`, since production doesn't make them."""
    queries_log = connection.queries_log
    connection.queries_log = deque()
    try:
        yield
    finally:
        connection.queries_log = queries_log


def _is_at_risk(connection: BaseDatabaseWrapper) -> bool:
    if connection.in_atomic_block:
        return True
    is_postgresql = connection.vendor == "postgresql"
    return is_postgresql and connection.connection.info.transaction_status != _POSTGRESQL_IDLE


@contextlib.contextmanager
def _savepoint(
    connection: BaseDatabaseWrapper, on_rollback: Callable[[str], None]
) -> Iterator[None]:
    block: Any = transaction.atomic(connection.alias)
    # In a TestCase, `atomic(durable=True)` and simulated commits must work as without this block.
    block._from_testcase = getattr(connection.atomic_blocks[-1], "_from_testcase", False)
    with unlogged(connection):
        block.__enter__()
    try:
        yield
    finally:
        if is_broken := not can_commit(connection):
            connection.set_rollback(True)
        # If the savepoint is gone, Django marks the whole transaction as broken.
        with unlogged(connection), contextlib.suppress(Error):
            block.__exit__(None, None, None)
        if is_broken or not can_commit(connection):
            on_rollback(connection.alias)


@contextlib.contextmanager
def _manual_savepoint(
    connection: BaseDatabaseWrapper, on_rollback: Callable[[str], None]
) -> Iterator[None]:
    """Like `_savepoint` with autocommit off, where the call may commit and so can't be atomic."""
    hook_count = len(connection.run_on_commit)
    # In SQLite, a savepoint can begin the transaction, and releasing that one would commit.
    is_outermost = connection.vendor == "sqlite" and not connection.connection.in_transaction
    with _manual_statements(connection):
        savepoint_id = connection.savepoint()
    may_have_deadlocked = False

    def watch(execute: Callable[..., Any], *arguments: Any) -> Any:
        nonlocal may_have_deadlocked
        try:
            return execute(*arguments)
        except OperationalError:
            may_have_deadlocked = connection.vendor == "mysql"
            raise

    connection.execute_wrappers.append(watch)
    try:
        yield
    finally:
        connection.execute_wrappers.remove(watch)
        is_intact = can_commit(connection)
        if not is_intact and connection.connection is not None:
            _roll_back_manually(connection, savepoint_id, hook_count)
        if can_commit(connection) and not is_outermost:
            was_there = _release_manually(connection, savepoint_id)
            # Either the call has committed, or MySQL has rolled back the whole transaction.
            if may_have_deadlocked and not was_there:
                connection.needs_rollback = True
        if not (is_intact and can_commit(connection)):
            on_rollback(connection.alias)


def _release_manually(connection: BaseDatabaseWrapper, savepoint_id: Any) -> bool:
    """Release a savepoint, or return False if its transaction has ended."""
    is_postgresql = connection.vendor == "postgresql"
    if is_postgresql and connection.connection.info.transaction_status == _POSTGRESQL_IDLE:
        return False  # Trying would begin a transaction, which the caller doesn't know of.
    with _manual_statements(connection):
        # On PostgreSQL, the error would abort a new transaction that has the call's later writes.
        guard_id = connection.savepoint() if is_postgresql else None
        try:
            connection.savepoint_commit(savepoint_id)  # This releases the guard too.
        except Error:
            if guard_id:
                connection.savepoint_rollback(guard_id)
                connection.savepoint_commit(guard_id)
            return False
    return True


@contextlib.contextmanager
def _manual_statements(connection: BaseDatabaseWrapper) -> Iterator[None]:
    """Allow savepoints with autocommit off. For SQLite, Django ignores them outside `atomic()`."""
    with unlogged(connection), transaction.atomic(connection.alias, savepoint=False):
        yield


def _roll_back_manually(
    connection: BaseDatabaseWrapper, savepoint_id: Any, hook_count: int
) -> None:
    try:
        with _manual_statements(connection):
            connection.savepoint_rollback(savepoint_id)
    except Error:  # The savepoint is gone, and it isn't known whether the call has committed.
        connection.needs_rollback = True
    else:
        del connection.run_on_commit[hook_count:]


@contextlib.contextmanager
def _keep_open(connection: BaseDatabaseWrapper) -> Iterator[None]:
    """Make `close_old_connections()`, which tasks often call, spare an open transaction."""
    if is_automatic_close_disabled(connection):
        yield
        return
    disable_automatic_close(connection)
    try:
        yield
    finally:
        restore_automatic_close(connection)
