"""Keep one message's use of a database connection from affecting the next message.

After a handler, `check_transactions()` fails the attempt if a transaction is still open. Between
calls, `clean_connections()` rolls such a transaction back, and closes broken connections.

A database with AUTOCOMMIT = False has *manual commits*. Even a read opens a transaction there, so a
`TransactionTracker` tells whether the transaction has any work that a rollback would lose.
"""

from __future__ import annotations

import contextlib
import logging
import threading
from collections.abc import Callable, Iterator, Sequence
from contextvars import ContextVar
from functools import partial
from typing import Any

from asgiref.sync import sync_to_async
from django.core.exceptions import ImproperlyConfigured
from django.db import Error, connections, reset_queries
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.signals import connection_created
from django.db.transaction import TransactionManagementError

from groupqueue.common import fork_safety
from groupqueue.core.database_errors import is_in_failed_transaction
from groupqueue.database import failover, query_timeouts
from groupqueue.database.connection_patches import install_execute_wrapper
from groupqueue.database.connection_reuse import (
    close_expired_session,
    closed_in_transaction,
    expire_session,
)
from groupqueue.database.scope import check_scope
from groupqueue.database.uncommitted_work import TransactionTracker
from groupqueue.exceptions import CallEnded
from groupqueue.middleware import Call
from groupqueue.worker.execution import stray_loops
from groupqueue.worker.execution.database_sessions import SessionRecorder
from groupqueue.worker.execution.forks import detach_transactions
from groupqueue.worker.execution.health_checks import (
    POSTGRESQL_IDLE,
    FastHealthCheck,
    install_health_check,
)
from groupqueue.worker.scoreboard import Scoreboard

log = logging.getLogger("groupqueue.worker")

_middleware_may_commit = ContextVar("middleware_may_commit", default=False)
"""Whether the call has a `_CommitCheck`, which looks for uncommitted work after the middleware."""


def check_pooled_connections() -> None:
    """Enable health checks on connection pools, because a worker can be idle for hours."""
    for alias in connections:
        settings = connections.settings[alias]
        if settings["OPTIONS"].get("pool") and not settings["CONN_HEALTH_CHECKS"]:
            settings["CONN_HEALTH_CHECKS"] = True
            if _Usage.has_connected:
                _close_pool(connections[alias])


def watch_connections(scoreboard: Scoreboard) -> None:
    """Record this process's sessions, and watch for read-only errors and uncommitted writes."""
    _Usage.is_worker = True
    _Usage.has_manual_commits = not all(
        settings["AUTOCOMMIT"] for settings in connections.settings.values()
    )
    fork_safety.after_fork(detach_transactions)
    sessions = SessionRecorder(*scoreboard.sessions)
    connection_created.connect(partial(_install_wrappers, sessions), weak=False)
    for connection in connections.all(initialized_only=True):
        if connection.connection is not None:  # It was opened during Django setup.
            _install_wrappers(sessions, connection, is_new=False)


def has_manual_commits() -> bool:
    """Return whether any database has AUTOCOMMIT = False."""
    return _Usage.has_manual_commits


def watch_query(
    execute: Callable[..., Any], sql: Any, params: Any, many: object, context: Any
) -> Any:
    """Run a query unless its call has ended. Record any error, even if the handler catches it.

    This function is installed as a database execute wrapper.
    """
    _thread.has_queried = True
    try:
        check_scope()
        result = execute(sql, params, many, context)
    except Exception as error:
        failover.record_error(error)
        if _Usage.is_worker and _is_refusal(error):
            # The statement may have been cleanup, such as the release of an advisory lock.
            expire_session(context["connection"])
        raise
    # On PostgreSQL, `is_usable` is replaced by a check that needs no query soon after a success.
    health_check = context["connection"].is_usable
    if isinstance(health_check, FastHealthCheck):
        health_check.record_answer()
    return result


def clean_connections() -> None:
    """Prepare this thread's database connections for the next message.

    Close connections that are broken, obsolete or inside a transaction, and clear the DEBUG query
    log. Errors are only logged, because the next query will raise them.
    """
    if not _Usage.has_connected:
        return
    should_reconnect = failover.should_reconnect()
    _thread.has_queried = False
    reset_queries()
    for connection in connections.all(initialized_only=True):
        try:
            _clean(connection, should_reconnect=should_reconnect)
        except Exception:
            log.exception(
                "Could not clean up a database connection", extra={"action": "clean_up_failed"}
            )


def clean_used_connections() -> None:
    """Call `clean_connections()` only if a query or a failover has happened since the last time.

    That is enough, because a cleaned connection is checked before its next use.
    """
    stray_loops.detach()  # It would hide the connections, and prevent further queries.
    if _thread.has_queried or failover.has_failed_over():
        clean_connections()


def check_transactions() -> None:
    """Raise TransactionManagementError when the handler left a transaction open.

    If AUTOCOMMIT is False, an open transaction is only an error if it has uncommitted work. Pending
    commit hooks are also run in that mode.
    """
    if not _Usage.has_connected:
        return
    for connection in connections.all(initialized_only=True):
        if _is_left_open(connection):
            connection.needs_rollback = True  # A middleware's atomic() must not commit it.
            raise TransactionManagementError(
                "the handler or a middleware left a transaction open on database"
                f" {connection.alias!r}; its writes will be rolled back"
            )
        tracker = _get_tracker(connection)
        if tracker is None:
            continue
        # A commit by a middleware clears this flag before `_CommitCheck` reads it.
        tracker.awaits_commit = tracker.has_uncommitted_work()
        if not tracker.awaits_commit:
            tracker.run_commit_hooks()
        elif not _middleware_may_commit.get():
            raise _uncommitted_error(connection)


def with_commit_check(middleware: Sequence[Any]) -> Sequence[Any]:
    """Return `middleware` with a commit check added if a database has AUTOCOMMIT = False.

    The check wraps the project's middleware, so that a middleware can commit the handler's
    transaction before the check runs.
    """
    if _Usage.has_manual_commits:
        for index, instance in enumerate(middleware):
            # Integrations never commit, and should see the failure.
            is_integration = type(instance).__module__.startswith("groupqueue.integrations.")
            if not is_integration and getattr(instance, "handling", None):
                return (*middleware[:index], _CommitCheck(), *middleware[index:])
    return middleware


acheck_transactions = sync_to_async(check_transactions)


class _CommitCheck:
    """Middleware that fails the attempt if the handler's transaction is left uncommitted.

    The middleware nested inside this one is expected to commit the transaction.
    """

    required = True
    uses_database = True

    @contextlib.contextmanager
    def handling(self, call: Call) -> Iterator[None]:
        _middleware_may_commit.set(True)  # Each call has its own context, so no reset is needed.
        yield
        if not call.done:
            return  # No message is about to be acknowledged, so a rollback loses nothing.
        for connection in connections.all(initialized_only=True):
            tracker = _get_tracker(connection)
            if tracker and tracker.awaits_commit:
                if call.error is not None:  # A batch failed after acknowledging some messages.
                    raise call.error
                raise _uncommitted_error(connection)


def _uncommitted_error(connection: BaseDatabaseWrapper) -> TransactionManagementError:
    return TransactionManagementError(
        f"the handler did not commit its work in database {connection.alias!r}, which"
        " has AUTOCOMMIT = False; call transaction.commit() or use once=True"
    )


class _Usage:
    """Process-wide flags that record how databases are used.

    They let a worker skip the connection checks if it never uses a database.
    """

    has_connected = False
    has_manual_commits = False
    is_worker = False
    """False under `run_until_empty()`, whose connections belong to its caller."""


class _ThreadUsage(threading.local):
    has_queried = False
    """Whether this thread has used a database since it last called `clean_connections()`."""


_thread = _ThreadUsage()


def _record_connection(**_: object) -> None:
    _Usage.has_connected = True
    _thread.has_queried = True


connection_created.connect(_record_connection)


def _install_wrappers(
    sessions: SessionRecorder, connection: BaseDatabaseWrapper, *, is_new: bool = True, **_: object
) -> None:
    """Watch a connection that has just connected. `connection_patches` explains the order."""
    query_timeouts.limit_pool_checks(connection)
    if watch_query not in connection.execute_wrappers:  # The wrappers survive a reconnect.
        install_execute_wrapper(connection, watch_query)
        if not connection.settings_dict["AUTOCOMMIT"]:
            install_execute_wrapper(connection, TransactionTracker(connection))
    is_identified = sessions.record(connection, is_new=is_new)
    if not is_identified:  # If this process dies, its statements must be found by a comment.
        install_execute_wrapper(connection, sessions.add_comment, inside=watch_query)


def _get_tracker(connection: BaseDatabaseWrapper) -> TransactionTracker | None:
    if connection.settings_dict["AUTOCOMMIT"]:
        return None
    return TransactionTracker.for_connection(connection)


def _is_refusal(error: Exception) -> bool:
    """Return whether a statement was rejected because of a failed transaction or an ended call."""
    if isinstance(error, TransactionManagementError | CallEnded):
        return True
    return is_in_failed_transaction(error)


def _is_left_open(connection: BaseDatabaseWrapper) -> bool:
    """Return whether an `atomic()` block is open, or `set_autocommit(False)` wasn't undone."""
    if connection.in_atomic_block:
        return True
    is_autocommit_off = connection.connection is not None and not connection.autocommit
    return is_autocommit_off and bool(connection.settings_dict["AUTOCOMMIT"])


def _clean(connection: BaseDatabaseWrapper, *, should_reconnect: bool) -> None:
    """End any transaction, and close the connection or have it checked before its next use.

    `should_reconnect` means that a failover may have left the connection on a demoted primary.
    """
    # Decide this first, because discarding the connection erases the evidence.
    is_left_open = _is_left_open(connection)
    tracker = _get_tracker(connection)
    if tracker and (tracker.has_written or connection.run_on_commit):
        is_left_open = True

    if should_reconnect:
        failover.discard(connection)
    if is_left_open:
        _end_transaction(connection)
        return
    close_expired_session(connection)
    if connection.connection is None:
        return
    if not connection.autocommit:
        is_connected = _end_read_transaction(connection)
        if not is_connected:
            return
    # A worker can be idle for hours, so check a persistent connection before its next use
    # regardless of CONN_HEALTH_CHECKS.
    install_health_check(connection)
    connection.health_check_enabled = True
    connection.close_if_unusable_or_obsolete()


def _end_read_transaction(connection: BaseDatabaseWrapper) -> bool:
    """Release the snapshot and locks that reads have taken. Return False if that disconnects."""
    session = connection.connection
    if connection.vendor == "postgresql" and session.info.transaction_status != POSTGRESQL_IDLE:
        # A rollback would also undo SET and RESET, and could restore the previous tenant.
        connection.close()
        closed_in_transaction.send(None, connection=connection)
        return False
    try:
        with query_timeouts.query_timeout(connection):
            connection.rollback()
    except Error:
        connection.close()
        return False
    return True


def _close_pool(connection: BaseDatabaseWrapper) -> None:
    """Close any pool created during Django setup. It is recreated on next use."""
    connection.close()
    if close_pool := getattr(connection, "close_pool", None):
        with contextlib.suppress(ImproperlyConfigured):  # The first query will raise it.
            close_pool()


def _end_transaction(connection: BaseDatabaseWrapper) -> None:
    log.warning(
        "A handler left a transaction open; rolling it back",
        extra={"action": "transaction_left_open", "database": connection.alias},
    )
    try:
        connection.close()
    finally:
        # A connection that was closed inside an atomic block can't reconnect.
        del connections[connection.alias]


# Account for connections that were opened before this module was imported.
_Usage.has_connected = any(
    connection.connection is not None for connection in connections.all(initialized_only=True)
)
