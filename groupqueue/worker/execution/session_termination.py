"""End the SQL statements that a dead worker process has left running."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Sequence
from functools import partial
from typing import Any

from django.db import connections
from django.db.utils import load_backend

from groupqueue.database.query_timeouts import interrupt, separate_connection
from groupqueue.worker.background_threads import ThreadGroup
from groupqueue.worker.board import Board
from groupqueue.worker.execution.database_sessions import ADDRESS_SETTINGS, Session, read_sessions

log = logging.getLogger("groupqueue.worker")

TIMEOUT_SECONDS = 5.0
POLL_SECONDS, RECONNECT_SECONDS = 0.01, 0.25
# The error allowed in a session's age, for network delays and for the drift between two clocks.
AGE_TOLERANCE_SECONDS, MAX_CLOCK_DRIFT = 1.0, 0.001
# Pgpool-II answers this statement itself, and PostgreSQL rejects it.
_DETECT_PGPOOL = "SHOW pool_version"


class SessionTerminator:
    """Ends a dead process's database sessions in background threads.

    Create it once the process and its subprocesses are dead, and before the board is closed. That
    doesn't block. Then call `wait()` in each thread that releases the process's groups.
    """

    def __init__(self, board: Board, worker_id: str) -> None:
        self._worker_id = worker_id
        self._deadline = time.monotonic() + TIMEOUT_SECONDS
        self._threads = ThreadGroup()
        self._lock = threading.Lock()
        self._unconfirmed: dict[tuple[str, ...], str] = {}
        """The reason for each database whose sessions aren't known to have ended."""
        databases: dict[tuple[str, ...], list[Session]] = {}
        for session in read_sessions(*board.sessions):
            databases.setdefault((session.alias, *session.address), []).append(session)
        for key, sessions in databases.items():
            self._unconfirmed[key] = "the database did not respond"
            if not self._threads.start(
                key, partial(self._run, key, sessions), name="groupqueue-sql"
            ):
                self._unconfirmed[key] = "the thread limit has been reached"

    def wait(self) -> None:
        """Wait until the sessions have ended, or log a warning `TIMEOUT_SECONDS` after creation."""
        self._threads.join(self._deadline - time.monotonic())
        if self._lock.acquire(blocking=False):  # Only the first caller logs.
            for (alias, *_), reason in self._unconfirmed.copy().items():
                log.warning(
                    "Could not confirm that the statements of dead worker %s have ended in"
                    " database %r; releasing its groups anyway: %s",
                    self._worker_id,
                    alias,
                    reason,
                    extra={"action": "statements_not_ended", "database": alias},
                )

    def _run(self, key: tuple[str, ...], sessions: Sequence[Session]) -> None:
        alias, *address = key
        while time.monotonic() < self._deadline:
            try:
                settings = connections.settings[alias] | dict(
                    zip(ADDRESS_SETTINGS, address, strict=True)
                )
                connection = load_backend(settings["ENGINE"]).DatabaseWrapper(settings, alias)
                with separate_connection(connection) as driver:
                    if connection.vendor == "postgresql" and _is_pgpool(driver):
                        self._unconfirmed[key] = "sessions can't be ended safely behind Pgpool-II"
                        return
                    while _terminate(driver, connection.vendor, sessions):
                        self._unconfirmed[key] = "a statement is still running or rolling back"
                        if time.monotonic() >= self._deadline:
                            return
                        time.sleep(POLL_SECONDS)
                    del self._unconfirmed[key]
                    return
            except Exception as error:
                self._unconfirmed[key] = f"{type(error).__name__}: {error}"
                time.sleep(RECONNECT_SECONDS)


def _is_pgpool(driver: Any) -> bool:
    """Detect Pgpool-II, which reuses a session for other clients and fails over if one is ended."""
    try:
        with driver.cursor() as cursor:
            cursor.execute(_DETECT_PGPOOL)
    except driver.ProgrammingError:
        return False
    finally:
        driver.rollback()
    return True


def _terminate(driver: Any, vendor: str, sessions: Sequence[Session]) -> bool:
    """Tell the server to end the sessions, and return whether any still exists."""
    identities = [session.identity for session in sessions if session.identity]
    # The comment is split, so that these statements don't match each other.
    comment = f"CONCAT('%/* groupqueue ', '{sessions[0].tag} */%')"
    if vendor == "postgresql":
        conditions, now = [f"state = 'active' AND query LIKE {comment}"], time.monotonic()
        for pid, earliest, latest in identities:
            error = AGE_TOLERANCE_SECONDS + (now - earliest) * MAX_CLOCK_DRIFT
            conditions.append(
                f"pid = {pid} AND extract(epoch FROM clock_timestamp() - backend_start)"
                f" BETWEEN {now - latest - error} AND {now - earliest + error}"
            )
    else:
        conditions = [f"info LIKE {comment}"]
        conditions += [f"id = {id_} AND host LIKE '%:{port:.0f}'" for id_, port, _ in identities]
    return interrupt(driver, vendor, " OR ".join(conditions), end_sessions=True)
