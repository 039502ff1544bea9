"""Limit how long groupqueue's own queries wait for a database. Doesn't need the outbox app.

A server-side timeout can't end the wait for a server that is silent, and the drivers' timeouts
would also apply to the project's queries. Instead, a thread shuts down the socket of an overdue
query, which makes every driver raise an error.
"""

from __future__ import annotations

import contextlib
import math
import socket
import threading
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

from django.db import OperationalError
from django.db.backends.base.base import BaseDatabaseWrapper

from groupqueue.common import fork_safety
from groupqueue.common.service_threads import mark_progress

TIMEOUT_SECONDS = 15.0
TICK_SECONDS = 0.5
CANCEL_TIMEOUT_SECONDS = 1.0

_ATTRIBUTE = "groupqueue_query_timeout"


def query_timeout(connection: BaseDatabaseWrapper) -> AbstractContextManager[None]:
    """Return a context manager for a block that only connects to a database and queries it.

    If the block takes too long, it raises OperationalError and leaves the connection unusable. The
    time limit restarts after connecting, and whenever a nested block begins or ends.
    """
    timeout: AbstractContextManager[None] | None = vars(connection).get(_ATTRIBUTE)
    if timeout is None:
        timeout = contextlib.nullcontext()  # SQLite has its own timeout.
        if connection.vendor in ("postgresql", "mysql"):
            timeout = _Timeout(lambda: connection.connection)
            connect = partial(_connect, connection, connection.get_new_connection, timeout)
            vars(connection)["get_new_connection"] = connect
        vars(connection)[_ATTRIBUTE] = timeout
    return timeout


def is_usable(connection: BaseDatabaseWrapper) -> bool:
    """Run Django's health check with a timeout."""
    try:
        with query_timeout(connection):
            return type(connection).is_usable(connection)
    except OperationalError:
        return False


def limit_pool_checks(connection: BaseDatabaseWrapper) -> None:
    """Add a timeout to the health checks of a connection's pool, if it has one."""
    pool: Any = getattr(connection, "pool", None)
    check = getattr(pool, "_check", None)
    if check and getattr(check, "func", None) is not _check_pooled:
        pool._check = partial(_check_pooled, check)


class _Timeout:
    """A reentrant time limit for the driver's connection that `get_session` returns."""

    def __init__(self, get_session: Callable[[], Any]) -> None:
        self.depth = 0
        self.deadline = math.inf
        self._get_session = get_session
        self._session: Any = None
        self._descriptor = -1
        self._is_aborted = False
        self._lock = threading.Lock()
        """Keeps the block from ending while it is being aborted."""

    def __enter__(self) -> None:
        self.deadline = time.monotonic() + TIMEOUT_SECONDS
        if (session := self._get_session()) is not self._session:
            self.watch(session)
        self.depth += 1
        _Monitor.add(self)

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        is_aborted = self.restart()
        self.depth -= 1
        if not self.depth:
            _Monitor.timeouts.discard(self)
        if is_aborted and (error is None or isinstance(error, Exception)):
            mark_progress()
            text = f"the database did not respond within {TIMEOUT_SECONDS:g} seconds"
            raise OperationalError(text) from error

    def watch(self, session: Any) -> None:
        """Note a new connection's socket, which mysqlclient doesn't reveal during a query."""
        self._session, self._descriptor = session, -1
        with contextlib.suppress(Exception):
            self._descriptor = session.fileno()

    def restart(self) -> bool:
        """Restart the time limit, and return whether it had been exceeded."""
        with self._lock:
            self.deadline = time.monotonic() + TIMEOUT_SECONDS
            is_aborted, self._is_aborted = self._is_aborted, False
        return is_aborted

    def abort(self) -> None:
        """Break the connection if the block is still overdue."""
        with self._lock, contextlib.suppress(Exception):  # The connection may not be open.
            if not self.depth or time.monotonic() < self.deadline:
                return
            # After a failed health check, the block continues with a new connection.
            self.deadline = time.monotonic() + TIMEOUT_SECONDS
            session = self._get_session()
            try:
                descriptor = getattr(session, "_sock", session).fileno()  # PyMySQL has no fileno().
            except session.ProgrammingError:
                descriptor = self._descriptor
            with socket.socket(fileno=socket.dup(descriptor)) as duplicate:
                self._is_aborted = True
                _cancel(session)
                duplicate.shutdown(socket.SHUT_RDWR)


class _Monitor:
    """Aborts overdue blocks from a thread, which ends when no more queries are made."""

    timeouts: set[_Timeout]
    _lock: threading.Lock
    _is_running: bool
    _needed_until = 0.0

    @classmethod
    def reset(cls) -> None:
        cls.timeouts, cls._lock, cls._is_running = set(), threading.Lock(), False

    @classmethod
    def add(cls, timeout: _Timeout) -> None:
        fork_safety.check()
        with cls._lock:
            cls.timeouts.add(timeout)
            cls._needed_until = timeout.deadline
            cls._is_running = cls._is_running or _start_thread(cls._run)

    @classmethod
    def _run(cls) -> None:
        # Avoid time.sleep(), which a project's tests may have replaced.
        while not threading.Event().wait(TICK_SECONDS):
            with cls._lock:
                now, timeouts = time.monotonic(), cls.timeouts.copy()
                if not timeouts and now > cls._needed_until:
                    cls._is_running = False
                    return
            for timeout in timeouts:
                if now >= timeout.deadline:
                    _start_thread(timeout.abort)  # Cancelling waits for the server.


_Monitor.reset()
fork_safety.after_fork(_Monitor.reset)


def _start_thread(target: Callable[[], None]) -> bool:
    try:
        threading.Thread(target=target, name="groupqueue-query-timeout", daemon=True).start()
    except RuntimeError:  # The thread limit has been reached, or the interpreter is exiting.
        return False
    return True


def _connect(
    connection: BaseDatabaseWrapper,
    connect: Callable[[dict[str, Any]], Any],
    timeout: _Timeout,
    params: dict[str, Any],
) -> Any:
    """Open a connection. Within a block, use the driver's timeout, since there is no socket yet."""
    if not timeout.depth:
        return connect(params)
    mark_progress()
    limit_pool_checks(connection)
    limits = {"connect_timeout": math.ceil(TIMEOUT_SECONDS)}
    # PyMySQL's connect_timeout doesn't cover the handshake.
    is_pymysql = connection.Database.connect.__module__.startswith("pymysql")  # type: ignore[attr-defined]
    if is_pymysql:
        limits["read_timeout"] = limits["connect_timeout"]
    session = connect(limits | params)
    if is_pymysql:
        session._read_timeout = params.get("read_timeout")
    timeout.watch(session)
    timeout.restart()
    return session


def _check_pooled(check: Callable[[Any], None], session: Any) -> None:
    with _Timeout(lambda: session):
        check(session)


def _cancel(session: Any) -> None:
    """Cancel a PostgreSQL query, whose session would otherwise keep waiting for a lock.

    Older drivers can only cancel without a timeout.
    """
    if hasattr(session, "cancel_safe"):
        from psycopg import capabilities  # noqa: PLC0415 - optional dependency

        with contextlib.suppress(Exception):
            if capabilities.has_cancel_safe():
                session.cancel_safe(timeout=CANCEL_TIMEOUT_SECONDS)
