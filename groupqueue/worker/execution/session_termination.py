"""End the SQL statements that a dead worker process has left running."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Sequence
from functools import partial
from typing import Any, NamedTuple

from django.db import connections
from django.db.utils import load_backend

from groupqueue.database.query_timeouts import interrupt, separate_connection
from groupqueue.worker.background_threads import ThreadGroup
from groupqueue.worker.execution.database_sessions import (
    ADDRESS_SETTINGS,
    Identity,
    Session,
    read_sessions,
)
from groupqueue.worker.scoreboard import Scoreboard

log = logging.getLogger("groupqueue.worker")

TIMEOUT_SECONDS = 5.0
POLL_SECONDS = 0.01
RECONNECT_SECONDS = 0.25
AGE_TOLERANCE_SECONDS = 1.0
"""The error allowed in a session's age, for network delays."""
MAX_CLOCK_DRIFT = 0.001
"""The further error allowed per second of age, since the server measures it on another clock."""
# Pgpool-II answers this statement itself, and PostgreSQL rejects it.
_DETECT_PGPOOL = "SHOW pool_version"


class _Database(NamedTuple):
    alias: str
    address: tuple[str, ...]
    """The values of `ADDRESS_SETTINGS`."""


class SessionTerminator:
    """Ends a dead process's database sessions in background threads.

    Create it once the process and its subprocesses are dead, and before the scoreboard is closed.
    That doesn't block. Then call `wait()` in each thread that releases the process's groups.
    """

    def __init__(self, scoreboard: Scoreboard, worker_id: str) -> None:
        self._worker_id = worker_id
        self._deadline = time.monotonic() + TIMEOUT_SECONDS
        self._threads = ThreadGroup()
        self._log_once = threading.Lock()
        """Never released, so that only the first caller of `wait` acquires it."""
        self._unconfirmed: dict[_Database, str] = {}
        """The databases whose sessions aren't known to have ended, each with the reason to log."""
        for database, sessions in _read_sessions_by_database(scoreboard).items():
            self._unconfirmed[database] = "the database did not respond"
            run = partial(self._run, database, sessions)
            if not self._threads.start(database, run, name="groupqueue-sql"):
                self._unconfirmed[database] = "the thread limit has been reached"

    def wait(self) -> None:
        """Wait until the sessions have ended, or log a warning `TIMEOUT_SECONDS` after creation."""
        self._threads.join(self._deadline - time.monotonic())
        if not self._log_once.acquire(blocking=False):
            return
        for database, reason in self._unconfirmed.copy().items():  # Threads may still change it.
            log.warning(
                "Could not confirm that the statements of dead worker %s have ended in"
                " database %r; releasing its groups anyway: %s",
                self._worker_id,
                database.alias,
                reason,
                extra={"action": "statements_not_ended", "database": database.alias},
            )

    def _run(self, database: _Database, sessions: Sequence[Session]) -> None:
        """End one database's sessions, reconnecting after errors until the deadline."""
        while time.monotonic() < self._deadline:
            try:
                self._end_sessions(database, sessions)
                return
            except Exception as error:
                self._unconfirmed[database] = f"{type(error).__name__}: {error}"
                time.sleep(RECONNECT_SECONDS)

    def _end_sessions(self, database: _Database, sessions: Sequence[Session]) -> None:
        """Connect, and repeat the request until the sessions are gone or the deadline passes."""
        connection = _create_connection(database)
        with separate_connection(connection) as driver:
            if connection.vendor == "postgresql" and _is_pgpool(driver):
                self._unconfirmed[database] = "sessions can't be ended safely behind Pgpool-II"
                return
            while _terminate(driver, connection.vendor, sessions):
                self._unconfirmed[database] = "a statement is still running or rolling back"
                if time.monotonic() >= self._deadline:
                    return
                time.sleep(POLL_SECONDS)
            del self._unconfirmed[database]


def _read_sessions_by_database(scoreboard: Scoreboard) -> dict[_Database, list[Session]]:
    sessions: dict[_Database, list[Session]] = {}
    for session in read_sessions(*scoreboard.sessions):
        database = _Database(session.alias, session.address)
        sessions.setdefault(database, []).append(session)
    return sessions


def _create_connection(database: _Database) -> Any:
    """Return an unopened Django connection with the address that the dead process used."""
    address = dict(zip(ADDRESS_SETTINGS, database.address, strict=True))
    settings = connections.settings[database.alias] | address
    return load_backend(settings["ENGINE"]).DatabaseWrapper(settings, database.alias)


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
    # A session without an identity is found by the process's tag, in its statement's comment.
    # CONCAT splits the comment, because this statement would otherwise match the pattern too.
    pattern = f"CONCAT('%/* groupqueue ', '{sessions[0].tag} */%')"
    if vendor == "postgresql":
        conditions = [f"state = 'active' AND query LIKE {pattern}"]
        conditions += [_get_postgresql_condition(identity) for identity in identities]
    else:
        conditions = [f"info LIKE {pattern}"]
        conditions += [_get_mysql_condition(identity) for identity in identities]
    return interrupt(driver, vendor, " OR ".join(conditions), end_sessions=True)


def _get_postgresql_condition(identity: Identity) -> str:
    """Return SQL that matches a session in pg_stat_activity by its process id and its age."""
    pid, earliest_start, latest_start = identity
    now = time.monotonic()
    min_age = now - latest_start
    max_age = now - earliest_start
    tolerance = AGE_TOLERANCE_SECONDS + max_age * MAX_CLOCK_DRIFT
    return (
        f"pid = {pid} AND extract(epoch FROM clock_timestamp() - backend_start)"
        f" BETWEEN {min_age - tolerance} AND {max_age + tolerance}"
    )


def _get_mysql_condition(identity: Identity) -> str:
    """Return SQL that matches a session in the process list by its id and its client's port."""
    port = int(identity.low)  # On MySQL, both ends of the range are the port.
    return f"id = {identity.id} AND host LIKE '%:{port}'"
