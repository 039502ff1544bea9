"""Limit how long groupqueue's own queries wait for a database. Doesn't need the outbox app.

A server-side timeout can't end the wait for a server that is silent, and the drivers' timeouts
would also apply to the project's queries. Instead, a thread shuts down the socket of an overdue
query, which makes every driver raise an error.

Here, a *connection* is Django's and a *session* is the driver's. `connection_patches` gives the
order of the wrappers.
"""

# ruff: noqa: S608 - the statements only contain numbers and a random tag

from __future__ import annotations

import contextlib
import logging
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

from django.db import Error, OperationalError
from django.db.backends.base.base import BaseDatabaseWrapper

from groupqueue.common import fork_safety
from groupqueue.common.service_threads import mark_progress, try_start
from groupqueue.database.connection_patches import (
    Connect,
    add_temporary_wrapper,
    get_connect_wrappers,
    remove_temporary_wrapper,
)
from groupqueue.transport import deadlines

log = logging.getLogger("groupqueue")

TIMEOUT_SECONDS = 15.0
TICK_SECONDS = 0.5
CANCEL_TIMEOUT_SECONDS = 1.0
GRACE_SECONDS = 0.05
"""How long cancelling a statement may continue after a `time_limit()` deadline."""
SQLITE_INSTRUCTIONS_PER_CHECK = 100_000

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
    return _get_timeout(connection) or contextlib.nullcontext()


def is_usable(connection: BaseDatabaseWrapper) -> bool:
    """Run Django's health check with a timeout. Near a deadline, only report known failures."""
    if deadlines.is_past_deadline(2 * GRACE_SECONDS):
        return not _is_known_to_be_broken(connection)
    try:
        with query_timeout(connection):
            return type(connection).is_usable(connection)
    except OperationalError:
        return False


def limit_pool_checks(connection: BaseDatabaseWrapper) -> None:
    """Add a timeout to the health checks of a connection's pool, if it has one."""
    pool: Any = getattr(connection, "pool", None)
    check = getattr(pool, "_check", None)
    is_limited = isinstance(check, partial) and check.func is _check_pooled
    if check and not is_limited:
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
        # KILL takes a single id, so build it on the server. "DO 0" does nothing.
        verb = "KILL" if end_sessions else "KILL QUERY"
        rows = f"information_schema.processlist WHERE ({condition})"
        kill = f"SELECT CONCAT('{verb} ', id) FROM {rows} AND command <> 'Killed' LIMIT 1"
        statements = [
            f"SET @kill = COALESCE(({kill}), 'DO 0')",
            "PREPARE k FROM @kill",
            "EXECUTE k",
            f"SELECT id FROM {rows}",
        ]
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
        """The monotonic time at which the monitor aborts the block."""
        self.aborted_session: Any = None
        """The last session whose socket was shut down. Its driver may not have noticed yet."""
        self._get_session = get_session
        self._connection = connection
        self._tag = _new_tag(connection) if connection else ""
        """An SQL comment by which another session can find the statement. See `_new_tag`."""
        self._session: Any = None
        self._descriptor = -1
        self._is_aborted = False
        self._lock = threading.Lock()
        """Keeps the block from ending while it is being aborted."""

    def __enter__(self) -> None:
        limit = _check_deadline()
        self.deadline = min(time.monotonic() + TIMEOUT_SECONDS, limit, *self.limits)
        session = self._get_session()
        if session is not self._session:
            self.watch(session)
        is_outermost = not self.limits
        if is_outermost and self._tag and self._connection:
            add_temporary_wrapper(self._connection, self._add_tag)
        self.limits.append(limit)
        _Monitor.add(self)

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        limit = self.limits.pop()
        was_aborted = self.restart()
        is_outermost = not self.limits
        if is_outermost:
            _Monitor.timeouts.discard(self)
            if self._tag and self._connection:
                remove_temporary_wrapper(self._connection, self._add_tag)
        if not was_aborted:
            return
        if error is not None and not isinstance(error, Exception):
            return  # Don't replace KeyboardInterrupt or SystemExit.
        mark_progress()
        if time.monotonic() >= limit:
            raise OperationalError(_OUT_OF_TIME) from error
        raise OperationalError(
            f"the database did not respond within {TIMEOUT_SECONDS:g} seconds"
        ) from error

    def watch(self, session: Any) -> None:
        """Note a new connection's socket, which mysqlclient doesn't reveal during a query."""
        self._session = session
        self._descriptor = -1
        with contextlib.suppress(Exception):
            self._descriptor = session.fileno()

    def restart(self) -> bool:
        """Restart the time limit, and return whether it had been exceeded."""
        with self._lock:
            self.deadline = min([time.monotonic() + TIMEOUT_SECONDS, *self.limits])
            was_aborted = self._is_aborted
            self._is_aborted = False
        if was_aborted and self._connection:
            _report_closed(self._connection.alias)
        return was_aborted

    def abort(self) -> None:
        """Break the connection if the block is still overdue."""
        with self._lock, contextlib.suppress(Exception):  # The connection may not be open.
            if not self.limits or time.monotonic() < self.deadline:
                return
            cancel_seconds = min(self.limits) + GRACE_SECONDS - time.monotonic()
            # After a failed health check, the block continues with a new connection.
            self.deadline = time.monotonic() + TIMEOUT_SECONDS
            session = self._get_session()
            with self._duplicate_socket(session) as duplicate:
                self._is_aborted = True
                self.aborted_session = session
                # PgBouncer only passes on a cancel request while the client is connected.
                self._cancel_statement(session, min(CANCEL_TIMEOUT_SECONDS, cancel_seconds))
                duplicate.shutdown(socket.SHUT_RDWR)

    def _duplicate_socket(self, session: Any) -> socket.socket:
        try:
            descriptor = getattr(session, "_sock", session).fileno()  # PyMySQL has no fileno().
        except session.ProgrammingError:  # See `watch`.
            descriptor = self._descriptor
        return socket.socket(fileno=socket.dup(descriptor))

    def _cancel_statement(self, session: Any, wait_seconds: float) -> None:
        if self._connection is None:
            return
        cancel = partial(_cancel, self._connection, session, self._tag)
        self._tag = _new_tag(self._connection)  # A late cancel must match nothing.
        thread = _start_thread(cancel)
        if thread:
            thread.join(wait_seconds)

    def _add_tag(self, execute: Callable[..., Any], sql: Any, *arguments: Any) -> Any:
        # The tag comes first, because servers only show the start of a long statement.
        if isinstance(sql, str):
            sql = self._tag + sql
        return execute(sql, *arguments)


class _SQLiteLockTimeout:
    """An execute wrapper that gives the next statement, or the commit, only the remaining time."""

    def __init__(self, session: Any) -> None:
        self._session = session
        [self._usual_ms] = session.execute("PRAGMA busy_timeout").fetchone()

    def __call__(self, execute: Callable[..., Any], *arguments: Any) -> Any:
        try:
            return execute(*arguments)
        finally:
            self.shorten()

    def shorten(self) -> None:
        seconds = deadlines.limit_timeout(self._usual_ms / 1000)
        self._session.execute(f"PRAGMA busy_timeout = {math.ceil(seconds * 1000)}")

    def restore(self) -> None:
        self._session.execute(f"PRAGMA busy_timeout = {self._usual_ms}")


class _Monitor:
    """Aborts overdue blocks from a thread, which ends when no more queries are made."""

    timeouts: set[_Timeout]
    _lock: threading.Lock
    _is_running: bool
    _wakeup: threading.Event
    _needed_until = 0.0
    """An idle thread stays until this time, so that each query needn't start a new thread."""
    _wake_at = 0.0
    """When the thread next checks for overdue blocks, unless `_wakeup` is set."""

    @classmethod
    def reset(cls) -> None:
        cls.timeouts = set()
        cls._lock = threading.Lock()
        cls._is_running = False
        cls._wakeup = threading.Event()

    @classmethod
    def add(cls, timeout: _Timeout) -> None:
        fork_safety.check()
        with cls._lock:
            cls.timeouts.add(timeout)
            cls._needed_until = timeout.deadline
            if not cls._is_running:
                cls._is_running = _start_thread(cls._run) is not None
            if timeout.deadline < cls._wake_at:
                cls._wakeup.set()

    @classmethod
    def _run(cls) -> None:
        cls._wakeup.wait(cls._wake_at - time.monotonic())
        # This is a separate method so that its variables don't keep connections alive in the wait.
        while cls._abort_overdue():
            cls._wakeup.wait(cls._wake_at - time.monotonic())

    @classmethod
    def _abort_overdue(cls) -> bool:
        """Abort the overdue blocks, and return whether the thread is still needed."""
        with cls._lock:
            cls._wakeup.clear()
            now = time.monotonic()
            timeouts = cls.timeouts.copy()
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


def _get_timeout(connection: BaseDatabaseWrapper) -> _Timeout | None:
    if connection.vendor not in ("postgresql", "mysql"):
        return None  # SQLite has its own timeout.
    timeout: _Timeout | None = vars(connection).get(_ATTRIBUTE)
    if timeout is None:
        timeout = _Timeout(lambda: connection.connection, connection)
        vars(connection)[_ATTRIBUTE] = timeout
        get_connect_wrappers(connection).timeout = partial(_connect, connection, timeout)
    return timeout


def _is_known_to_be_broken(connection: BaseDatabaseWrapper) -> bool:
    session = connection.connection
    if session is None or getattr(session, "closed", False):
        return True
    timeout = _get_timeout(connection)
    return timeout is not None and timeout.aborted_session is session


def _report_closed(alias: str) -> None:
    # The project's log handler may write to the connection that has just been closed.
    with contextlib.suppress(Error):
        log.warning(
            "Closed a connection to database %r because a query exceeded groupqueue's time limit."
            " Its session state, such as advisory locks and temporary tables, is lost",
            alias,
            extra={"action": "database_connection_closed", "database": alias},
        )


def _start_thread(target: Callable[[], None]) -> threading.Thread | None:
    return try_start(threading.Thread(target=target, name="groupqueue-query-timeout", daemon=True))


def _check_deadline() -> float:
    """Return the deadline of `time_limit()`, or raise an error if it has passed."""
    limit = deadlines.current_deadline.get() or math.inf
    if time.monotonic() >= limit:
        raise OperationalError(_OUT_OF_TIME)
    return limit


def _connect(
    connection: BaseDatabaseWrapper, timeout: _Timeout, connect: Connect, params: dict[str, Any]
) -> Any:
    """Open a connection. Within a block, use the driver's timeout, since there is no socket yet."""
    if not timeout.limits:
        return connect(params)
    mark_progress()
    limit_pool_checks(connection)
    limits = _get_connect_limits(connection)
    is_builtin = type(connection).get_new_connection.__module__.startswith("django.")
    if "read_timeout" not in limits:
        session = _connect_by_deadline(connect, limits | params)
    elif is_builtin:
        session = _connect_by_deadline(connect, limits | params)
        session._read_timeout = params.get("read_timeout")  # Ours was only for the handshake.
    else:
        # A third-party pool would reuse the read timeout for the project's connections.
        del limits["read_timeout"]
        with deadlines.time_limit(deadlines.limit_timeout(TIMEOUT_SECONDS)):
            session = _connect_by_deadline(connect, limits | params)
    timeout.watch(session)
    timeout.restart()
    return session


def _get_connect_limits(connection: Any) -> dict[str, int]:
    limits = {"connect_timeout": math.ceil(TIMEOUT_SECONDS)}
    # PyMySQL's connect_timeout doesn't cover the handshake.
    if connection.Database.connect.__module__.startswith("pymysql"):
        limits["read_timeout"] = limits["connect_timeout"]
    return limits


def _connect_by_deadline(connect: Connect, params: dict[str, Any]) -> Any:
    """Wait for a connection from another thread, as drivers and pools can't meet a deadline."""
    future: Future[Any] = Future()

    def run() -> None:
        try:
            future.set_result(connect(params))
        except Exception as error:
            future.set_exception(error)

    def discard(_: object) -> None:
        """Dispose of a connection that was opened after the caller stopped waiting."""
        with contextlib.suppress(Exception):
            session = future.result()
            pool: Any = getattr(session, "_pool", None)
            if hasattr(pool, "putconn"):
                pool.putconn(session)
            else:
                session.close()

    if _check_deadline() == math.inf:
        return connect(params)
    thread = _start_thread(partial(copy_context().run, run))
    if thread is None:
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
        connect_wrappers = get_connect_wrappers(connection)
        connect_wrappers.timeout = _connect_by_deadline
        try:
            connection.ensure_connection()
        finally:
            connect_wrappers.timeout = None
    wrappers = connection.execute_wrappers
    if any(isinstance(wrapper, _SQLiteLockTimeout) for wrapper in wrappers):
        yield  # An enclosing block has set the limits.
        return
    session = connection.connection
    lock_timeout = _SQLiteLockTimeout(session)
    lock_timeout.shorten()
    session.set_progress_handler(deadlines.is_past_deadline, SQLITE_INSTRUCTIONS_PER_CHECK)
    add_temporary_wrapper(connection, lock_timeout)
    try:
        yield
    finally:
        remove_temporary_wrapper(connection, lock_timeout)
        is_open = connection.connection is session and not connection.closed_in_transaction
        if is_open:
            session.set_progress_handler(None, 0)
            lock_timeout.restore()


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
