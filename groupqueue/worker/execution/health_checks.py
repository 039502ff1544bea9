"""Check that a worker's database connection still works, cheaply and with a timeout.

Here, a *connection* is Django's and a *session* is the driver's.
"""

from __future__ import annotations

import math
import time
from functools import partial
from typing import Any

from django.db.backends.base.base import BaseDatabaseWrapper

from groupqueue.common.system import system
from groupqueue.database import query_timeouts
from groupqueue.database.connection_patches import replace_health_check

# For this long after a successful PostgreSQL query, a health check only polls the socket.
HEALTH_CHECK_INTERVAL_SECONDS = 0.1
POSTGRESQL_IDLE = 0
"""The `transaction_status` of a working session that has no open transaction."""


def install_health_check(connection: BaseDatabaseWrapper) -> None:
    """Replace a connection's `is_usable` with a check that has a timeout."""
    if connection.vendor == "postgresql" and not isinstance(connection.is_usable, FastHealthCheck):
        replace_health_check(connection, FastHealthCheck(connection))
    elif connection.vendor == "mysql":
        replace_health_check(connection, partial(query_timeouts.is_usable, connection))


class FastHealthCheck:
    """A cheaper `is_usable` for PostgreSQL connections.

    Django's health check runs a query, which makes a short transaction about one-sixth more
    expensive. This class usually polls the socket instead, which becomes readable when the server
    closes the session.
    """

    def __init__(self, connection: BaseDatabaseWrapper) -> None:
        self._connection = connection
        self._answered_at = -math.inf
        """The monotonic time of the last successful query."""
        # A project that sets CONN_HEALTH_CHECKS has asked for the query.
        self._may_skip_query = not connection.settings_dict["CONN_HEALTH_CHECKS"]

    def __call__(self) -> bool:
        """Return whether the connection is usable."""
        now = time.monotonic()
        is_recent = now < self._answered_at + HEALTH_CHECK_INTERVAL_SECONDS
        if self._may_skip_query and is_recent and self._is_idle():
            return True
        is_usable = self._query_server()
        self._answered_at = now if is_usable else -math.inf
        return is_usable

    def record_answer(self) -> None:
        """Record that a query has just succeeded."""
        self._answered_at = time.monotonic()

    def _query_server(self) -> bool:
        session = self._connection.connection
        # The query must not begin a transaction, in which Django's set_autocommit() would fail.
        needs_autocommit = _would_begin_transaction(session)
        if needs_autocommit:
            session.autocommit = True
        is_usable = query_timeouts.is_usable(self._connection)
        if needs_autocommit and not session.closed:
            session.autocommit = False
        return is_usable

    def _is_idle(self) -> bool:
        """Return whether the session is idle, with no errors and no data to read."""
        session = self._connection.connection
        if session is None or self._connection.errors_occurred:
            return False
        if session.info.transaction_status != POSTGRESQL_IDLE:
            return False
        return not system.is_socket_readable(session.fileno())


def _would_begin_transaction(session: Any) -> bool:
    if session is None or session.autocommit:
        return False
    return bool(session.info.transaction_status == POSTGRESQL_IDLE)
