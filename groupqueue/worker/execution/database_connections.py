"""Keep database connections usable between messages, and detect transactions left open."""

from __future__ import annotations

import contextlib
import logging
import math
import select
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextvars import ContextVar
from functools import partial
from typing import Any

from asgiref.sync import sync_to_async
from django.core.exceptions import ImproperlyConfigured
from django.db import Error, connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.signals import connection_created
from django.db.transaction import TransactionManagementError

from groupqueue.common import fork_safety
from groupqueue.database import failover, query_timeouts
from groupqueue.database.connection_patches import install_execute_wrapper
from groupqueue.database.connection_reuse import closed_in_transaction
from groupqueue.database.uncommitted_work import TransactionTracker
from groupqueue.handlers.call import check_scope
from groupqueue.middleware import Call
from groupqueue.worker.board import Board
from groupqueue.worker.execution.database_sessions import SessionRecorder
from groupqueue.worker.execution.forks import detach_transactions

log = logging.getLogger("groupqueue.worker")

# For this long after a successful PostgreSQL query, a health check only polls the socket.
HEALTH_CHECK_INTERVAL_SECONDS = 0.1
_CAN_POLL = hasattr(select, "poll")  # not on Windows
_middleware_may_commit = ContextVar("middleware_may_commit", default=False)


def check_pooled_connections() -> None:
    """Enable health checks on connection pools, because a worker can be idle for hours."""
    for alias in connections:
        settings = connections.settings[alias]
        if settings["OPTIONS"].get("pool") and not settings["CONN_HEALTH_CHECKS"]:
            settings["CONN_HEALTH_CHECKS"] = True
            if _Usage.has_connected:
                _close_pool(connections[alias])


def watch_connections(board: Board) -> None:
    """Record this process's sessions, and watch for read-only errors and uncommitted writes."""
    install = partial(_install_wrappers, SessionRecorder(*board.sessions))
    _Usage.has_manual_commits = not all(
        settings["AUTOCOMMIT"] for settings in connections.settings.values()
    )
    fork_safety.after_fork(detach_transactions)
    connection_created.connect(install, weak=False)
    for connection in connections.all(initialized_only=True):
        if connection.connection is not None:
            install(connection, is_new=False)


def has_manual_commits() -> bool:
    """Return whether any database has AUTOCOMMIT = False."""
    return _Usage.has_manual_commits


def watch_query(execute: Callable[..., Any], *arguments: Any) -> Any:
    """Run a query unless its call has ended. Record any error, even if the handler catches it.

    This function is installed as a database execute wrapper.
    """
    check_scope()
    _thread.has_queried = True
    try:
        result = execute(*arguments)
    except Exception as error:
        failover.record_error(error)
        raise
    if isinstance(check := arguments[-1]["connection"].is_usable, _FastHealthCheck):
        check.answered_at = time.monotonic()
    return result


def clean_connections() -> None:
    """Prepare this thread's database connections for the next message.

    Close connections that are broken, obsolete or inside a transaction, and clear the DEBUG query
    log. Errors are only logged, because the next query will raise them.
    """
    if not _Usage.has_connected:
        return
    should_reconnect, _thread.has_queried = failover.should_reconnect(), False
    for connection in connections.all(initialized_only=True):
        connection.queries_log.clear()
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
    if _thread.has_queried or failover.has_failed_over():
        clean_connections()


def install_health_check(connection: BaseDatabaseWrapper) -> None:
    """Replace a connection's `is_usable` with a check that has a timeout."""
    if connection.vendor == "postgresql" and not isinstance(connection.is_usable, _FastHealthCheck):
        connection.is_usable = _FastHealthCheck(connection)  # type: ignore[method-assign]
    elif connection.vendor == "mysql":
        vars(connection)["is_usable"] = partial(query_timeouts.is_usable, connection)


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
        if tracker := _get_tracker(connection):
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
        _middleware_may_commit.set(True)  # Each call has its own context.
        yield
        for connection in connections.all(initialized_only=True):
            if call.done and (tracker := _get_tracker(connection)) and tracker.awaits_commit:
                raise _uncommitted_error(connection) if call.error is None else call.error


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


class _ThreadUsage(threading.local):
    has_queried = False


_thread = _ThreadUsage()


def _record_connection(**_: object) -> None:
    _Usage.has_connected = _thread.has_queried = True


connection_created.connect(_record_connection)


def _install_wrappers(
    sessions: SessionRecorder, connection: BaseDatabaseWrapper, *, is_new: bool = True, **_: object
) -> None:
    query_timeouts.limit_pool_checks(connection)
    if watch_query not in connection.execute_wrappers:
        install_execute_wrapper(connection, watch_query)
        if not connection.settings_dict["AUTOCOMMIT"]:
            install_execute_wrapper(connection, TransactionTracker(connection))
    is_identified = sessions.record(connection, is_new=is_new)
    if not is_identified:
        install_execute_wrapper(connection, sessions.add_comment, inside=watch_query)


def _get_tracker(connection: BaseDatabaseWrapper) -> TransactionTracker | None:
    return (
        None
        if connection.settings_dict["AUTOCOMMIT"]
        else TransactionTracker.for_connection(connection)
    )


def _is_left_open(connection: BaseDatabaseWrapper) -> bool:
    if connection.in_atomic_block:
        return True
    is_manual = connection.connection is not None and not connection.autocommit
    return is_manual and bool(connection.settings_dict["AUTOCOMMIT"])


def _clean(connection: BaseDatabaseWrapper, *, should_reconnect: bool) -> None:
    is_left_open = _is_left_open(connection)
    if tracker := _get_tracker(connection):
        is_left_open |= tracker.has_written or bool(connection.run_on_commit)
    if should_reconnect:
        failover.discard(connection)
    if is_left_open:
        _end_transaction(connection)
        return
    if connection.connection is None:
        return
    if not connection.autocommit:
        if connection.vendor == "postgresql" and connection.connection.info.transaction_status:
            # A rollback would also undo SET and RESET, and could restore the previous tenant.
            connection.close()
            closed_in_transaction.send(None, connection=connection)
            return
        try:
            with query_timeouts.query_timeout(connection):
                connection.rollback()  # Release the snapshot and locks of a handler that only read.
        except Error:
            connection.close()
            return
    # A worker can be idle for hours, so check a persistent connection before its next use
    # regardless of CONN_HEALTH_CHECKS.
    install_health_check(connection)
    connection.health_check_enabled = True
    connection.close_if_unusable_or_obsolete()


class _FastHealthCheck:
    """A cheaper `is_usable` for PostgreSQL connections.

    Django's health check runs a query, which makes a short transaction about one-sixth more
    expensive. This class usually polls the socket instead, which becomes readable when the server
    closes the session.
    """

    def __init__(self, connection: BaseDatabaseWrapper) -> None:
        self._connection = connection
        self.answered_at = -math.inf
        """The monotonic time of the last successful query."""
        self._may_trust = _CAN_POLL and not connection.settings_dict["CONN_HEALTH_CHECKS"]

    def __call__(self) -> bool:
        now = time.monotonic()
        is_recent = now < self.answered_at + HEALTH_CHECK_INTERVAL_SECONDS
        if self._may_trust and is_recent and self._is_idle():
            return True
        session = self._connection.connection
        # Without autocommit the query would open a transaction, in which set_autocommit() fails.
        is_manual = session and not (session.autocommit or session.info.transaction_status)
        if is_manual:
            session.autocommit = True
        is_usable = query_timeouts.is_usable(self._connection)
        if is_manual and not session.closed:
            session.autocommit = False
        self.answered_at = now if is_usable else -math.inf
        return is_usable

    def _is_idle(self) -> bool:
        """Return whether the session is idle, with no errors and no data to read."""
        session = self._connection.connection
        if session is None or self._connection.errors_occurred or session.info.transaction_status:
            return False
        events = select.poll()
        events.register(session, select.POLLIN)
        return not events.poll(0)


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
