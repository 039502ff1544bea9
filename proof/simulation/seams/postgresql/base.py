"""The backend's connections and cursors.

A statement that waits for a lock would block all actors. Sessions therefore have a lock timeout of
1 ms, after which the statement is undone. It's repeated when a transaction has ended.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, ClassVar

import psycopg
from django.db.backends.postgresql import base
from psycopg.pq import ExecStatus, TransactionStatus

from groupqueue.database import query_timeouts
from groupqueue.outbox.durable import checkpoints
from groupqueue.transport.deadlines import is_past_deadline, limit_timeout
from proof.simulation import observers
from proof.simulation.database import CachedResult, Result
from proof.simulation.scheduler import get_actor
from proof.simulation.seams.postgresql.statements import Statement, classify
from proof.simulation.world import Call, World

LOCK_TIMEOUT = "1ms"
_HELPER_MODULES = ("sql.py", "query_timeouts.py", "connection_patches.py")


class DatabaseWrapper(base.DatabaseWrapper):
    """An actor's connection. Connecting is slow, so the driver's connections are reused."""

    idle: ClassVar[list[psycopg.Connection[Any]]] = []
    closed: ClassVar[psycopg.Connection[Any]]
    """Stands in for a connection that has broken."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.actor = get_actor()
        self.has_locks = False
        self.written_tables: set[str] = set()
        self.lock_timeout_seconds: float | None = None
        """The lock timeout that the product has set for this transaction."""
        self.on_insert: Callable[[Any], Callable[[], None]] | None = None
        """Takes the next inserted row's values, and returns a function to call at its commit."""
        self.uncommitted: list[Callable[[], None]] = []
        self._previous: psycopg.Connection[Any] | None = None
        self._savepoints: dict[str, int] = {}

    def get_new_connection(self, conn_params: dict[str, Any]) -> Any:
        self.isolation_level = psycopg.IsolationLevel.READ_COMMITTED
        World.current.database.sessions.append(self)
        # The product can tell that it has reconnected by the identity of the connection.
        for session in reversed(self.idle):
            if session is not self._previous:
                self.idle.remove(session)
                return session
        options = f"-c lock_timeout={LOCK_TIMEOUT}"
        return super().get_new_connection(conn_params | {"options": options})

    def create_cursor(self, name: str | None = None) -> Any:
        assert name is None, "server-side cursors aren't simulated"
        if self.connection is self.closed:
            raise psycopg.OperationalError("the connection is closed")
        return Cursor(self)

    def is_usable(self) -> bool:
        return self.connection is not None and self.connection is not self.closed

    def disconnect(self) -> None:
        """Do what the server does when the connection breaks."""
        if self.is_usable():
            self.connection.rollback()
            self.idle.append(self.connection)
            self._previous = self.connection
            self.connection = self.closed
            World.current.database.sessions.remove(self)
            self.end_transaction()

    def fail(self) -> Exception:
        """Break the connection, and return the driver's error."""
        self.disconnect()
        return psycopg.OperationalError("server closed the connection unexpectedly")

    def record_commit(self, *, is_flushed: bool) -> None:
        """Record the effects of the transaction that has just been committed."""
        world = World.current
        for record in self.uncommitted:
            record()
        if self.written_tables:
            world.database.record_write(self.written_tables)
            observers.record_commit(world)
            if is_flushed:
                world.database.record_flush()
        self.end_transaction()

    def end_transaction(self) -> None:
        world = World.current
        if self.has_locks:
            world.scheduler.notify(world.database.lock_waiters)
        self.has_locks = False
        self.written_tables = set()
        self.lock_timeout_seconds = None
        self.uncommitted = []

    def _close(self) -> None:
        self.disconnect()

    def _commit(self) -> None:
        def run() -> None:
            if not self.is_usable():
                raise self.fail()
            has_failed = self.connection.info.transaction_status == TransactionStatus.INERROR
            self.connection.commit()
            World.current.note("COMMIT")
            if has_failed:  # PostgreSQL has rolled back instead.
                self.end_transaction()
            else:
                self.record_commit(is_flushed=True)

        with self.wrap_database_errors:
            World.current.perform(Call("COMMIT", [], self.fail), run)

    def _rollback(self) -> None:
        World.current.note("ROLLBACK")
        super()._rollback()  # type: ignore[misc]
        self.end_transaction()

    def _savepoint(self, sid: str) -> None:
        super()._savepoint(sid)  # type: ignore[misc]
        self._savepoints[sid] = len(self.uncommitted)

    def _savepoint_rollback(self, sid: str) -> None:
        super()._savepoint_rollback(sid)  # type: ignore[misc]
        del self.uncommitted[self._savepoints[sid] :]


class Cursor:
    """Runs each statement as a call, and holds the result of the last one."""

    def __init__(self, wrapper: DatabaseWrapper) -> None:
        self.connection = wrapper.connection
        self.rowcount = -1
        self._wrapper = wrapper
        self._rows: list[Any] = []

    def execute(self, query: str, params: Any = None) -> None:
        world = World.current
        statement = classify(query)
        call = Call(statement.site, world.find_messages(str(params)), self._wrapper.fail)
        result = world.perform(call, lambda: self._run(statement, params, call))
        self.rowcount = result.row_count
        self._rows = list(result.rows)

    def fetchmany(self, size: int) -> list[Any]:
        rows, self._rows = self._rows[:size], self._rows[size:]
        return rows

    def fetchall(self) -> list[Any]:
        return self.fetchmany(len(self._rows))

    def fetchone(self) -> Any:
        return self._rows.pop(0) if self._rows else None

    def nextset(self) -> None:
        pass

    def close(self) -> None:
        pass

    def _run(self, statement: Statement, params: Any, call: Call) -> Result:
        world = World.current
        wrapper = self._wrapper
        if statement.lock_timeout_seconds:
            wrapper.lock_timeout_seconds = statement.lock_timeout_seconds
        try:
            result = self._wait_for_result(statement, params)
        except psycopg.Error as error:
            world.note(f"{call.site} -> {type(error).__name__} ({_find_caller()})")
            if self.connection.autocommit:
                wrapper.end_transaction()
            raise

        now = world.scheduler.tick()
        if world.trace is not None:
            words = [call.site, *(message.name for message in call.messages)]
            world.note(f"{' '.join(words)} -> {result.row_count} rows ({_find_caller()})")
        if result.rows:
            for message in world.find_messages(str(result.rows)):
                wrapper.actor.read_at[message.id] = now
        wrapper.has_locks |= statement.may_lock
        if statement.may_lock and result.row_count:
            wrapper.written_tables |= statement.tables
        if wrapper.on_insert and call.site in ("INSERT outgoing", "INSERT effect"):
            wrapper.uncommitted.append(wrapper.on_insert(params))
            wrapper.on_insert = None
        if self.connection.autocommit:
            wrapper.record_commit(is_flushed=statement.is_flushed)
        return result

    def _wait_for_result(self, statement: Statement, params: Any) -> Result:
        """Repeat a statement until it gets its locks, or one of the product's timeouts ends it."""
        world = World.current
        wrapper = self._wrapper
        began_at = world.scheduler.now
        while True:
            if wrapper.connection is not self.connection:
                raise psycopg.OperationalError("server closed the connection unexpectedly")
            waited_seconds = world.scheduler.now - began_at
            lock_seconds = (wrapper.lock_timeout_seconds or math.inf) - waited_seconds
            if result := self._attempt(statement, params, may_wait=lock_seconds > 0):
                return result
            query_seconds = limit_timeout(query_timeouts.TIMEOUT_SECONDS - waited_seconds)
            if query_seconds <= 0 or is_past_deadline():
                raise wrapper.fail()
            world.counts["lock waits"] += 1
            world.note(f"{statement.site} waits for a lock")
            world.database.lock_waiters.append(wrapper.actor)
            world.scheduler.sleep(min(lock_seconds, query_seconds))
            world.database.lock_waiters.remove(wrapper.actor)

    def _attempt(self, statement: Statement, params: Any, *, may_wait: bool) -> Result | None:
        """Run a statement once. Return None if it has to wait for a lock."""
        database = World.current.database
        session = self.connection
        if statement.is_cacheable and session.autocommit:
            key = statement.query, repr(params)
            if key not in database.cache:
                database.cache[key] = CachedResult(self._send(statement, params), statement.tables)
            return database.cache[key].result

        others = (other for other in database.sessions if other is not self._wrapper)
        may_block = statement.may_lock and any(other.has_locks for other in others)
        if may_block and not session.autocommit:
            session.execute("SAVEPOINT lock_wait")
        if not statement.is_flushed:
            database.prepare_unflushed_commit()
        try:
            return self._send(statement, params)
        except psycopg.errors.LockNotAvailable:
            if not (may_block and may_wait) or "NOWAIT" in statement.query:
                raise
        if not session.autocommit:
            session.execute("ROLLBACK TO lock_wait")
        return None

    def _send(self, statement: Statement, params: Any) -> Result:
        cursor = self.connection.execute(statement.query, params)
        while cursor.nextset():  # Skip the results of SET LOCAL.
            pass
        if cursor.pgresult.status != ExecStatus.TUPLES_OK:
            return Result([], cursor.rowcount)
        return Result(cursor.fetchall(), cursor.rowcount)


def install(connection: Any) -> None:
    """Close a connection of Django's own backend, and use this backend for all later ones."""
    connection.ensure_connection()
    DatabaseWrapper.closed = connection.connection
    connection.close()
    connection.settings_dict["ENGINE"] = __package__
    # Only a wait for a lock can time out, and `Cursor` handles that without the monitor's thread.
    query_timeouts._Monitor.add = lambda _timeout: None  # type: ignore[method-assign, assignment]

    get_final_key = checkpoints.get_final_key
    checkpoints.get_final_key = lambda rows: (
        get_final_key(rows) if World.current.setup.checking == "cover" else 0
    )


def _find_caller() -> str:
    """Return the product's function that has issued the current statement."""
    frame: Any = sys._getframe()
    while frame:
        path = Path(frame.f_code.co_filename)
        is_product = frame.f_globals["__name__"].startswith("groupqueue.")
        if is_product and path.name not in _HELPER_MODULES:
            return f"{path.stem}.{frame.f_code.co_name}"
        frame = frame.f_back
    return "application"
