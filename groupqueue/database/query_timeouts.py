"""Limit how long groupqueue's own queries wait for a database. Doesn't need the outbox app.

A server-side timeout can't end the wait for a server that is silent, and the drivers' timeouts
would also apply to the project's queries. Instead, a thread shuts down the socket of an overdue
query, which makes every driver raise an error.
"""

# ruff: noqa: S608 - the statements only contain numbers and a random tag

from __future__ import annotations

import contextlib
import math
import secrets
import socket
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import AbstractContextManager
from contextvars import copy_context
from functools import partial
from typing import Any

from django.db import OperationalError
from django.db.backends.base.base import BaseDatabaseWrapper

from groupqueue.common import fork_safety
from groupqueue.common.service_threads import mark_progress, try_start
from groupqueue.transport import deadlines

TIMEOUT_SECONDS = 15.0
TICK_SECONDS = 0.5
CANCEL_TIMEOUT_SECONDS = 1.0
GRACE_SECONDS = 0.05

_ATTRIBUTE = "groupqueue_query_timeout"
_OUT_OF_TIME = "the database did not respond before the operation's deadline"


def query_timeout(connection: BaseDatabaseWrapper) -> AbstractContextManager[None]:
    """Return a context manager for a block that only connects to a database and queries it.

    If the block takes too long, it raises OperationalError and leaves the connection unusable. The
    time limit restarts after connecting, and whenever a nested block begins or ends. Inside
    `time_limit()`, the block also ends by that deadline, and isn't entered if it has passed.
    """
    if connection.vendor == "sqlite" and deadlines.current_deadline.get() is not None:
        return _limit_sqlite(connection)
    timeout: AbstractContextManager[None] | None = vars(connection).get(_ATTRIBUTE)
    if timeout is None:
        timeout = contextlib.nullcontext()  # SQLite has its own timeout.
        if connection.vendor in ("postgresql", "mysql"):
            timeout = _Timeout(lambda: connection.connection, connection)
            connect = partial(_connect, connection, connection.get_new_connection, timeout)
            vars(connection)["get_new_connection"] = connect
        vars(connection)[_ATTRIBUTE] = timeout
    return timeout


def get_tag(connection: BaseDatabaseWrapper) -> str:
    """Return the prefix that lets a timeout cancel a statement that bypasses Django's cursor."""
    return getattr(query_timeout(connection), "_tag", "")


def is_usable(connection: BaseDatabaseWrapper) -> bool:
    """Run Django's health check with a timeout. Near a deadline, only report known failures."""
    if deadlines.is_past_deadline(2 * GRACE_SECONDS):
        session = connection.connection
        aborted = getattr(query_timeout(connection), "aborted_session", None)
        return session not in (None, aborted) and not getattr(session, "closed", False)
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


@contextlib.contextmanager
def separate_connection(connection: Any) -> Iterator[Any]:
    """Open a driver's connection to the same database, with a timeout and outside any pool."""
    params = _get_connect_limits(connection) | connection.get_connection_params()
    other = connection.Database.connect(**params)
    with contextlib.closing(other), _Timeout(lambda: other):
        yield other


def interrupt(driver: Any, vendor: str, condition: str, *, end_sessions: bool) -> bool:
    """End the statements or sessions that match an SQL condition. Return whether any still exists.

    The server finds and ends them in one step, since a proxy could send an id to another server.
    """
    if vendor == "postgresql":
        function = "pg_terminate_backend" if end_sessions else "pg_cancel_backend"
        rows = f"pg_stat_activity WHERE usename = session_user AND ({condition})"
        # If the user has a default role, that role can't see the user's sessions.
        statements = ["SET LOCAL ROLE NONE", f"SELECT {function}(pid) FROM {rows}"]
    else:
        verb = "KILL" if end_sessions else "KILL QUERY"
        rows = f"information_schema.processlist WHERE ({condition})"
        kill = f"SELECT CONCAT('{verb} ', id) FROM {rows} AND command <> 'Killed' LIMIT 1"
        statements = [f"SET @kill = COALESCE(({kill}), 'DO 0')", "PREPARE k FROM @kill"]
        statements += ["EXECUTE k", f"SELECT id FROM {rows}"]
    with driver.cursor() as cursor:
        for sql in statements:
            cursor.execute(sql)
        remaining = cursor.fetchall()
    driver.rollback()  # PostgreSQL caches pg_stat_activity until the transaction ends.
    return bool(remaining)


class _Timeout:
    """A reentrant time limit for the driver's connection that `get_session` returns."""

    def __init__(
        self, get_session: Callable[[], Any], connection: BaseDatabaseWrapper | None = None
    ) -> None:
        self.limits: list[float] = []
        """The `time_limit()` deadline of each open block."""
        self.deadline = math.inf
        self.aborted_session: Any = None
        self._get_session = get_session
        self._connection = connection
        self._tag = _new_tag(connection) if connection else ""
        self._session: Any = None
        self._descriptor = -1
        self._is_aborted = False
        self._lock = threading.Lock()
        """Keeps the block from ending while it is being aborted."""

    def __enter__(self) -> None:
        limit = _check_deadline()
        self.deadline = min(time.monotonic() + TIMEOUT_SECONDS, limit, *self.limits)
        if (session := self._get_session()) is not self._session:
            self.watch(session)
        if self._tag and self._connection and not self.limits:
            self._connection.execute_wrappers.append(self._add_tag)
        self.limits.append(limit)
        _Monitor.add(self)

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        limit = self.limits.pop()
        is_aborted = self.restart()
        if not self.limits:
            _Monitor.timeouts.discard(self)
            if self._tag and self._connection:
                self._connection.execute_wrappers.remove(self._add_tag)
        if is_aborted and (error is None or isinstance(error, Exception)):
            mark_progress()
            text = f"the database did not respond within {TIMEOUT_SECONDS:g} seconds"
            raise OperationalError(text if time.monotonic() < limit else _OUT_OF_TIME) from error

    def watch(self, session: Any) -> None:
        """Note a new connection's socket, which mysqlclient doesn't reveal during a query."""
        self._session, self._descriptor = session, -1
        with contextlib.suppress(Exception):
            self._descriptor = session.fileno()

    def restart(self) -> bool:
        """Restart the time limit, and return whether it had been exceeded."""
        with self._lock:
            self.deadline = min([time.monotonic() + TIMEOUT_SECONDS, *self.limits])
            is_aborted, self._is_aborted = self._is_aborted, False
        return is_aborted

    def abort(self) -> None:
        """Break the connection if the block is still overdue."""
        with self._lock, contextlib.suppress(Exception):  # The connection may not be open.
            if not self.limits or time.monotonic() < self.deadline:
                return
            cancel_seconds = min(self.limits) + GRACE_SECONDS - time.monotonic()
            # After a failed health check, the block continues with a new connection.
            self.deadline = time.monotonic() + TIMEOUT_SECONDS
            session = self._get_session()
            try:
                descriptor = getattr(session, "_sock", session).fileno()  # PyMySQL has no fileno().
            except session.ProgrammingError:
                descriptor = self._descriptor
            with socket.socket(fileno=socket.dup(descriptor)) as duplicate:
                self._is_aborted, self.aborted_session = True, session
                if self._connection:
                    cancel = partial(_cancel, self._connection, session, self._tag)
                    self._tag = _new_tag(self._connection)  # A late cancel must match nothing.
                    # PgBouncer only passes on a cancel request while the client is connected.
                    if thread := _start_thread(cancel):
                        thread.join(min(CANCEL_TIMEOUT_SECONDS, cancel_seconds))
                duplicate.shutdown(socket.SHUT_RDWR)

    def _add_tag(self, execute: Callable[..., Any], sql: Any, *arguments: Any) -> Any:
        # The tag comes first, because servers only show the start of a long statement.
        return execute(self._tag + sql if isinstance(sql, str) else sql, *arguments)


class _Monitor:
    """Aborts overdue blocks from a thread, which ends when no more queries are made."""

    timeouts: set[_Timeout]
    _lock: threading.Lock
    _is_running: bool
    _wakeup: threading.Event
    _needed_until = _wake_at = 0.0

    @classmethod
    def reset(cls) -> None:
        cls.timeouts, cls._lock, cls._is_running = set(), threading.Lock(), False
        cls._wakeup = threading.Event()

    @classmethod
    def add(cls, timeout: _Timeout) -> None:
        fork_safety.check()
        with cls._lock:
            cls.timeouts.add(timeout)
            cls._needed_until = timeout.deadline
            cls._is_running = cls._is_running or bool(_start_thread(cls._run))
            if timeout.deadline < cls._wake_at:
                cls._wakeup.set()

    @classmethod
    def _run(cls) -> None:
        cls._wakeup.wait(cls._wake_at - time.monotonic())
        while cls._abort_overdue():  # Its variables mustn't keep connections alive during the wait.
            cls._wakeup.wait(cls._wake_at - time.monotonic())

    @classmethod
    def _abort_overdue(cls) -> bool:
        """Return whether the thread is still needed."""
        with cls._lock:
            cls._wakeup.clear()
            now, timeouts = time.monotonic(), cls.timeouts.copy()
            if not timeouts and now > cls._needed_until:
                cls._is_running = False
                return False
            upcoming = [timeout.deadline for timeout in timeouts if timeout.deadline > now]
            cls._wake_at = min([now + TICK_SECONDS, *upcoming])
        for timeout in timeouts:
            if now >= timeout.deadline:
                _start_thread(timeout.abort)  # Cancelling waits for the server.
        return True


_Monitor.reset()
fork_safety.after_fork(_Monitor.reset)


def _start_thread(target: Callable[[], None]) -> threading.Thread | None:
    return try_start(threading.Thread(target=target, name="groupqueue-query-timeout", daemon=True))


def _check_deadline() -> float:
    """Return the deadline of `time_limit()`, or raise an error if it has passed."""
    limit = deadlines.current_deadline.get() or math.inf
    if time.monotonic() >= limit:
        raise OperationalError(_OUT_OF_TIME)
    return limit


def _connect(
    connection: BaseDatabaseWrapper,
    connect: Callable[[dict[str, Any]], Any],
    timeout: _Timeout,
    params: dict[str, Any],
) -> Any:
    """Open a connection. Within a block, use the driver's timeout, since there is no socket yet."""
    if not timeout.limits:
        return connect(params)
    mark_progress()
    limit_pool_checks(connection)
    limits = _get_connect_limits(connection)
    with contextlib.ExitStack() as stack:
        # A third-party pool would reuse the parameters for the project's connections.
        is_builtin = type(connection).get_new_connection.__module__.startswith("django.")
        if not is_builtin and limits.pop("read_timeout", 0):
            stack.enter_context(deadlines.time_limit(deadlines.limit_timeout(TIMEOUT_SECONDS)))
        session = _connect_by_deadline(connect, limits | params)
    if "read_timeout" in limits:
        session._read_timeout = params.get("read_timeout")
    timeout.watch(session)
    timeout.restart()
    return session


def _get_connect_limits(connection: Any) -> dict[str, int]:
    limits = {"connect_timeout": math.ceil(TIMEOUT_SECONDS)}
    # PyMySQL's connect_timeout doesn't cover the handshake.
    if connection.Database.connect.__module__.startswith("pymysql"):
        limits["read_timeout"] = limits["connect_timeout"]
    return limits


def _connect_by_deadline(connect: Callable[[dict[str, Any]], Any], params: dict[str, Any]) -> Any:
    """Wait for a connection from another thread, as drivers and pools can't meet a deadline."""
    future: Future[Any] = Future()

    def run() -> None:
        try:
            future.set_result(connect(params))
        except Exception as error:
            future.set_exception(error)

    def discard(_: object) -> None:
        with contextlib.suppress(Exception):
            session = future.result()
            putconn = getattr(getattr(session, "_pool", None), "putconn", None)
            putconn(session) if putconn else session.close()

    if _check_deadline() == math.inf or not _start_thread(partial(copy_context().run, run)):
        return connect(params)
    try:
        return future.result(deadlines.limit_timeout(math.inf))
    except TimeoutError:
        future.add_done_callback(discard)
        raise OperationalError(_OUT_OF_TIME) from None


@contextlib.contextmanager
def _limit_sqlite(connection: BaseDatabaseWrapper) -> Iterator[None]:
    """Make SQLite's statements, and its waits for locks, end by the deadline."""
    _check_deadline()
    if connection.connection is None:  # An init_command can wait for a lock.
        connect = partial(_connect_by_deadline, connection.get_new_connection)
        vars(connection)["get_new_connection"] = connect
        try:
            connection.ensure_connection()
        finally:
            del connection.get_new_connection
    session, wrappers = connection.connection, connection.execute_wrappers
    if any(getattr(wrapper, "__module__", "") == __name__ for wrapper in wrappers):
        yield  # An enclosing block has set the limits.
        return
    [usual_ms] = session.execute("PRAGMA busy_timeout").fetchone()

    def shorten_wait(execute: Callable[..., Any], *arguments: Any) -> Any:
        try:
            return execute(*arguments)
        finally:  # The next statement, or the commit, gets only the remaining time.
            seconds = deadlines.limit_timeout(usual_ms / 1000)
            session.execute(f"PRAGMA busy_timeout = {math.ceil(seconds * 1000)}")

    shorten_wait(lambda: None)
    session.set_progress_handler(deadlines.is_past_deadline, 100_000)
    wrappers.append(shorten_wait)
    try:
        yield
    finally:
        wrappers.remove(shorten_wait)
        if connection.connection is session and not connection.closed_in_transaction:
            session.set_progress_handler(None, 0)
            session.execute(f"PRAGMA busy_timeout = {usual_ms}")


def _check_pooled(check: Callable[[Any], None], session: Any) -> None:
    # After a deadline, the pool would discard all of its healthy connections.
    with deadlines.time_limit(math.inf), _Timeout(lambda: session):
        check(session)


def _new_tag(connection: Any) -> str:
    """Return a comment that identifies statements, unless the driver can cancel them itself."""
    # Before psycopg 3.2 and libpq 17, cancelling has no timeout and can block every thread.
    capabilities = getattr(connection.Database, "capabilities", None)
    if capabilities and capabilities.has_cancel_safe():
        return ""
    return f"/* groupqueue {secrets.token_hex(8)} */ "


def _cancel(connection: Any, session: Any, tag: str) -> None:
    """Cancel a statement, which would otherwise keep running or waiting for a lock."""
    with contextlib.suppress(Exception), deadlines.time_limit(math.inf):
        if not tag:
            session.cancel_safe(timeout=CANCEL_TIMEOUT_SECONDS)
            return
        column = "query" if connection.vendor == "postgresql" else "info"
        with separate_connection(connection) as other:
            interrupt(other, connection.vendor, f"{column} LIKE '{tag}%'", end_sessions=False)
