"""Detect uncommitted work on connections that are configured with AUTOCOMMIT = False.

On these connections even a SELECT opens a transaction, so an open transaction doesn't necessarily
mean that a handler made a mistake.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

from django.db.backends.base.base import BaseDatabaseWrapper

from groupqueue.database.connection_patches import replace_transaction_methods
from groupqueue.database.query_timeouts import query_timeout

_STATEMENT = re.compile(
    r"(?:\s|/\*.*?\*/|--[^\n]*)*+"
    r"(?:(?P<write>INSERT|UPDATE|DELETE|REPLACE|MERGE)\b"
    r"|SAVEPOINT\s+(?P<savepoint>\S+)"
    r"|ROLLBACK\s+TO\s+(?:SAVEPOINT\s+)?(?P<rollback_to>\S+)"
    r"|(?:(?P<commit>COMMIT)|ROLLBACK)\b)",
    re.IGNORECASE | re.DOTALL,
)
_POSTGRESQL_IDLE = 0
_POSTGRESQL_IN_TRANSACTION = 2
# A transaction id alone proves nothing: SELECT FOR UPDATE and rolled-back savepoints assign one.
_POSTGRESQL_HAS_WRITES = """
    SELECT txid_current_if_assigned() IS NOT NULL AND EXISTS (
        SELECT FROM pg_locks JOIN pg_class ON pg_class.oid = relation
        WHERE pid = pg_backend_pid() AND relkind = 'r' AND relpersistence <> 't'
        AND mode IN ('RowExclusiveLock', 'AccessExclusiveLock')
    )
"""


class TransactionTracker:
    """An execute wrapper that tracks whether a connection has written since its last commit."""

    def __init__(self, connection: BaseDatabaseWrapper) -> None:
        self._connection = connection
        self.has_written = False
        self.awaits_commit = False
        """Whether the handler left uncommitted changes for a middleware to commit."""
        self._has_lost_writes = False
        """Whether the connection was closed with uncommitted writes, which no commit can save."""
        self._had_written_at: dict[str, bool] = {}
        """The value of `has_written` when each savepoint was created."""
        self._last_committed_hook: object = None
        """The last `on_commit` hook at the latest commit. Any hook after it is uncommitted."""
        # Django has no signal for the end of a transaction.
        self._commit = connection.commit
        self._rollback = connection.rollback
        self._close = connection.close
        replace_transaction_methods(
            connection,
            commit=self._track_commit,
            rollback=self._track_rollback,
            close=self._track_close,
        )

    @classmethod
    def for_connection(cls, connection: BaseDatabaseWrapper) -> TransactionTracker | None:
        """Return the tracker that is installed on a connection, if any."""
        return next((item for item in connection.execute_wrappers if isinstance(item, cls)), None)

    def __call__(
        self, execute: Callable[..., Any], sql: Any, params: Any, many: object, context: Any
    ) -> Any:
        """Execute a statement and record its effect on the transaction."""
        self._sync_with_driver()
        result = execute(sql, params, many, context)
        connection = self._connection
        # On SQLite, releasing the outermost savepoint commits.
        if connection.autocommit or not getattr(connection.connection, "in_transaction", True):
            self._record_commit()
            return result
        match = _STATEMENT.match(sql) if isinstance(sql, str) else None
        if match is None:
            return result
        if match["write"]:
            cursor = context["cursor"]
            # SQLite counts the rows of a RETURNING statement only as they are fetched.
            if cursor.rowcount or cursor.description:
                self.has_written = True
            self._has_lost_writes = False
        elif match["savepoint"]:
            self._had_written_at[match["savepoint"]] = self.has_written
        elif match["rollback_to"]:
            had_written = self._had_written_at.get(match["rollback_to"], True)
            if not had_written:
                self.has_written = False
        elif match["commit"]:
            self._record_commit()
        else:  # ROLLBACK
            self._reset()
        return result

    def has_uncommitted_work(self) -> bool:
        """Return whether a rollback would discard any writes or any unsent messages."""
        self._sync_with_driver()
        connection = self._connection
        hooks = connection.run_on_commit
        session = connection.connection
        has_uncommitted_hook = hooks and hooks[-1] is not self._last_committed_hook
        if self.has_written or has_uncommitted_hook:
            return True
        if connection.vendor != "postgresql" or session is None:
            return False
        if session.info.transaction_status != _POSTGRESQL_IN_TRANSACTION:
            return False
        # The server also knows about writes by functions, CTEs and COPY.
        with query_timeout(connection), connection.wrap_database_errors, session.cursor() as cursor:
            cursor.execute(_POSTGRESQL_HAS_WRITES)
            return bool(cursor.fetchone()[0])

    def run_commit_hooks(self) -> None:
        """Run the hooks of committed transactions, which Django defers until autocommit is on."""
        connection = self._connection
        if hooks := connection.run_on_commit:
            connection.rollback()  # A read may have opened another transaction.
            connection.set_autocommit(True)
            connection.run_on_commit = hooks  # The rollback has dropped them.
            try:
                connection.run_and_clear_commit_hooks()
            finally:
                connection.set_autocommit(False)

    def _sync_with_driver(self) -> None:
        """Detect a transaction that was ended through the database driver, bypassing Django."""
        session = self._connection.connection
        if session is None or self._has_lost_writes or not self.has_written:
            return
        if self._connection.vendor == "postgresql":
            is_open = session.info.transaction_status != _POSTGRESQL_IDLE
        else:
            is_open = getattr(session, "in_transaction", True)
        if not is_open:
            self._reset()

    def _reset(self) -> None:
        self.has_written = False
        self._has_lost_writes = False
        self._had_written_at.clear()

    def _record_commit(self) -> None:
        if not self._has_lost_writes:
            self._reset()
            self.awaits_commit = False
        hooks = self._connection.run_on_commit
        self._last_committed_hook = hooks[-1] if hooks else None

    def _track_commit(self) -> None:
        self._commit()
        self._record_commit()
        # Run them now, because a later rollback() or close() would drop them. An atomic() block
        # that commits runs them itself.
        if not self._connection.commit_on_exit:
            self.run_commit_hooks()

    def _track_close(self) -> None:
        self._sync_with_driver()
        self._has_lost_writes = self.has_written
        self._close()

    def _track_rollback(self) -> None:
        self._rollback()
        self._reset()
