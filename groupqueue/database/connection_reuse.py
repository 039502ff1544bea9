"""Limit how long connections are reused, and detect handlers that reconnect for every message."""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Callable

from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.signals import connection_created
from django.dispatch import Signal

from groupqueue.database.pools import has_pooling_backend, is_pooled

REPORT_AFTER_CONNECTIONS = 3
# Other threads, such as the outbox relay's, connect on a timer rather than for each message.
_HANDLER_THREADS = ("MainThread", "groupqueue-handler", "groupqueue-sync")
_EXPIRED_SESSION = "groupqueue_expired_session"

closed_in_transaction = Signal()
"""A signal for a `connection` that can't be reused because a read-only transaction is open."""


def set_conn_max_age(seconds: float) -> None:
    """Override CONN_MAX_AGE in this process, except for databases with a connection pool."""
    for settings in connections.settings.values():
        if not settings["OPTIONS"].get("pool"):
            settings["CONN_MAX_AGE"] = seconds
    for connection in connections.all(initialized_only=True):  # Opened during Django setup.
        if not connection.settings_dict["OPTIONS"].get("pool"):
            connection.close_at = time.monotonic() + seconds


def expire_session(connection: BaseDatabaseWrapper) -> None:
    """Mark a connection's session, so that its pool or `close_expired_session()` ends it.

    A third-party pool is left alone, because it would only pass the session to another thread.
    """
    session = connection.connection
    if session is None or connection.vendor == "sqlite":
        return
    if connection.vendor == "postgresql" and connection.settings_dict["OPTIONS"].get("pool"):
        # Tell psycopg's pool now, because the handler may return the session to it by itself.
        session._expire_at = time.monotonic()
    elif not has_pooling_backend(connection):
        # Don't set `close_at`, or the handler's close_old_connections() would end it too early.
        vars(connection)[_EXPIRED_SESSION] = session


def close_expired_session(connection: BaseDatabaseWrapper) -> None:
    """Close a connection if it still has the session that `expire_session()` marked."""
    session = vars(connection).pop(_EXPIRED_SESSION, None)
    if session is not None and session is connection.connection:
        connection.close()


class ReconnectDetector:
    """Reports why handlers reconnect to a database, once per database and cause.

    The caller must keep a reference to the detector.
    """

    def __init__(self, report: Callable[[str, str], None]) -> None:
        """Initialise the detector.

        `report` is called from a handler's thread with the database alias and a suggested fix.
        """
        self._report = report
        self._counts: Counter[tuple[str, str]] = Counter()

    def start(self) -> None:
        """Start counting connections."""
        connection_created.connect(self._on_created)
        closed_in_transaction.connect(self._on_closed_in_transaction)

    def _on_created(self, connection: BaseDatabaseWrapper, **_: object) -> None:
        if connection.settings_dict["CONN_MAX_AGE"] == 0:
            self._count(
                connection,
                "CONN_MAX_AGE is 0. To reuse connections, start the worker with --conn-max-age 600."
                " Temporary tables, session settings and locks then outlast their call",
            )

    def _on_closed_in_transaction(self, connection: BaseDatabaseWrapper, **_: object) -> None:
        if connection.settings_dict["CONN_MAX_AGE"] != 0:
            self._count(
                connection,
                "AUTOCOMMIT is False, so even a read opens a transaction. Connections with an"
                " open transaction are not reused, so call transaction.commit() after reads too",
            )

    def _count(self, connection: BaseDatabaseWrapper, fix: str) -> None:
        is_cheap = connection.vendor == "sqlite" or is_pooled(connection)
        if is_cheap or not threading.current_thread().name.startswith(_HANDLER_THREADS):
            return
        key = connection.alias, fix
        # Avoid a lock, because a forked process could inherit it while it is held. The supervisor
        # ignores duplicate reports.
        count = self._counts[key] + 1
        self._counts[key] = count
        if count == REPORT_AFTER_CONNECTIONS:
            self._report(connection.alias, fix)
