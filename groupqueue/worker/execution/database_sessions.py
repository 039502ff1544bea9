"""Record a worker process's database sessions, so that they can be ended after it has died.

A server only notices a dead client once its statement has finished. An id alone doesn't identify a
session: a proxy invents ids, and another server reuses them. So the id is recorded together with
the session's start time on PostgreSQL, or the client's port on MySQL. If the server doesn't see
the same values as the driver, statements carry a comment instead.

Each record is a `Session` as JSON, padded with spaces to `RECORD_BYTES`, in the process's
scoreboard. `session_termination` reads the records. Here, `connection` is Django's connection, and
`driver` is the database driver's.
"""

from __future__ import annotations

import contextlib
import json
import mmap
import os
import re
import secrets
import socket
import time
import weakref
from collections.abc import Callable
from typing import Any, NamedTuple

from groupqueue.database.query_timeouts import query_timeout

RECORD_BYTES = 512
ADDRESS_SETTINGS = ("HOST", "PORT", "NAME", "USER")
"""Middleware can change these settings, to point an alias at a tenant's database."""

_IDENTIFY = {
    "postgresql": "SELECT pid, extract(epoch FROM clock_timestamp() - backend_start)"
    " FROM pg_stat_activity WHERE pid = pg_backend_pid()",
    "mysql": "SELECT id, SUBSTRING_INDEX(host, ':', -1) FROM information_schema.processlist"
    " WHERE id = CONNECTION_ID()",
}
# Drivers and proxies look for the first keyword, and optimizer hints must be the first comment.
_STATEMENT_START = re.compile(r"(?:\s*/\*\+.*?\*/)?(?:\s*[A-Za-z]+\b(?:\s*/\*\+.*?\*/)?)?", re.S)
# A reading of the clock can be this far behind, which is 16 ms on Windows before Python 3.13.
TICK_SECONDS = time.get_clock_info("monotonic").resolution


class Identity(NamedTuple):
    """A session's id, and a range of values that tells it from other sessions with that id.

    On PostgreSQL, the range contains the monotonic time at which the session started. On MySQL,
    both ends are the client's port.
    """

    id: int
    low: float
    high: float

    def overlaps(self, other: Identity) -> bool:
        """Return whether the two ranges have a value in common."""
        return self.low <= other.high + TICK_SECONDS and other.low <= self.high + TICK_SECONDS


class Session(NamedTuple):
    """The latest session of one Django connection."""

    alias: str
    address: tuple[str, ...]
    """The values of `ADDRESS_SETTINGS`."""
    tag: str
    """Identifies the process in statement comments."""
    identity: Identity | None
    """None if the session can only be found by the tag in its statements."""


def read_sessions(memory: mmap.mmap, offsets: range) -> list[Session]:
    """Return the sessions that a process has recorded."""
    sessions = []
    for offset in offsets[::RECORD_BYTES]:
        if memory[offset] == 0:  # This record and the later ones have never been used.
            break
        with contextlib.suppress(ValueError, TypeError):  # The process died while writing.
            alias, address, tag, identity = json.loads(memory[offset : offset + RECORD_BYTES])
            if identity is not None:
                identity = Identity(*identity)
            sessions.append(Session(alias, tuple(address), tag, identity))
    return sessions


class SessionRecorder:
    """Writes a record for each Django connection to shared memory. Thread-safe."""

    def __init__(self, memory: mmap.mmap, offsets: range) -> None:
        self._memory = memory
        self._pid = os.getpid()
        self._tag = secrets.token_hex(8)
        self._free_offsets = list(reversed(offsets[::RECORD_BYTES]))
        """A stack with the lowest offset on top, since readers stop at the first unused record."""
        self._offsets: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()
        """The offset of each Django connection's record."""
        self._reused: weakref.WeakKeyDictionary[Any, Identity | None] = weakref.WeakKeyDictionary()
        """The identities of the driver's connections that outlast a message."""
        self._is_direct: dict[tuple[str, ...], bool] = {}
        """For each address, whether the server sees the same identity as the driver."""

    def record(self, connection: Any, *, is_new: bool) -> bool:
        """Record a connection's session. Return False if its statements need `add_comment`.

        `is_new` says whether Django has connected just now, rather than during its setup.
        """
        if connection.vendor not in _IDENTIFY:
            return True  # Sessions are only ended on PostgreSQL and MySQL.
        if os.getpid() != self._pid:  # A forked child must not overwrite its parent's records.
            return False
        address = tuple(str(connection.settings_dict[name] or "") for name in ADDRESS_SETTINGS)
        identity = self._identify(connection, address, is_new=is_new)
        record = json.dumps(Session(connection.alias, address, self._tag, identity)).encode()
        try:
            offset = self._reserve_offset(connection)
            self._memory[offset : offset + RECORD_BYTES] = record.ljust(RECORD_BYTES)
        except IndexError:  # No offset is free, or the record is too long.
            return False
        return identity is not None

    def add_comment(
        self, execute: Callable[..., Any], sql: Any, params: Any, many: object, context: Any
    ) -> Any:
        """Run a statement with this process's comment. A database execute wrapper."""
        if hasattr(sql, "as_string"):  # From psycopg's `sql` module.
            sql = sql.as_string(context["cursor"].cursor)
        start = _STATEMENT_START.match(sql) if isinstance(sql, str) else None
        if start:
            # Put the comment after the first keyword: servers only show a long statement's start.
            rest = sql[start.end() :]
            sql = f"{start.group()} /* groupqueue {self._tag} */{rest}"
        return execute(sql, params, many, context)

    def _reserve_offset(self, connection: Any) -> int:
        """Return the offset of a connection's record, which is freed with the connection."""
        if connection not in self._offsets:
            offset = self._free_offsets.pop()
            self._offsets[connection] = offset
            weakref.finalize(connection, self._free_offsets.append, offset)
        return self._offsets[connection]

    def _identify(
        self, connection: Any, address: tuple[str, ...], *, is_new: bool
    ) -> Identity | None:
        """Return a session's identity, or None if the server wouldn't recognise it."""
        session = connection.connection
        settings = connection.settings_dict
        driver = getattr(session, "driver_connection", session)  # From a SQLAlchemy pool.
        is_pooled = driver is not session or settings["OPTIONS"].get("pool")
        is_persistent = settings["CONN_MAX_AGE"] != 0
        # `_ask_driver` only knows the start time of a session that was opened for one message.
        if is_pooled or is_persistent or not is_new:
            return self._identify_reused(connection, driver)
        return self._identify_short_lived(connection, driver, address)

    def _identify_reused(self, connection: Any, driver: Any) -> Identity | None:
        """Ask the server, once for each session."""
        try:
            if driver not in self._reused:
                self._reused[driver] = _ask_server(connection, driver)
            return self._reused[driver]
        except Exception:  # For example, the driver's connection doesn't allow weak references.
            return None

    def _identify_short_lived(
        self, connection: Any, driver: Any, address: tuple[str, ...]
    ) -> Identity | None:
        """Ask the driver, to save a query per message. The server confirms it once per address."""
        try:
            expected = _ask_driver(connection, driver)
        except Exception:  # For example, a Unix socket has no port.
            return None
        if address not in self._is_direct:
            seen = _ask_server(connection, driver)
            self._is_direct[address] = seen is not None and seen.overlaps(expected)
        return expected if self._is_direct[address] else None


def _get_id(connection: Any, driver: Any) -> int:
    if connection.vendor == "mysql":
        return int(driver.thread_id())
    return int(driver.info.backend_pid)


def _ask_driver(connection: Any, driver: Any) -> Identity:
    """Return the identity of a session that has just been opened, without a query."""
    if connection.vendor == "postgresql":
        # With CONN_MAX_AGE = 0, `close_at` is the time at which Django began to connect.
        return Identity(_get_id(connection, driver), connection.close_at, time.monotonic())
    descriptor = getattr(driver, "_sock", driver).fileno()  # PyMySQL has no fileno().
    with socket.socket(fileno=socket.dup(descriptor)) as duplicate:
        port = int(duplicate.getsockname()[1])  # The address starts with (host, port).
    return Identity(_get_id(connection, driver), port, port)


def _ask_server(connection: Any, driver: Any) -> Identity | None:
    """Return the identity that the server sees, or None behind a proxy or after an error."""
    try:
        if connection.vendor == "mysql" or driver.autocommit:
            return _query_identity(connection, driver)
        # The query must not begin a transaction. If a transaction is already open, this assignment
        # raises, which is intended: an error in the query would abort that transaction.
        driver.autocommit = True
        try:
            return _query_identity(connection, driver)
        finally:
            driver.autocommit = False
    except Exception:
        return None


def _query_identity(connection: Any, driver: Any) -> Identity | None:
    with query_timeout(connection), driver.cursor() as cursor:
        sent_at = time.monotonic()
        cursor.execute(_IDENTIFY[connection.vendor])
        session_id, age_or_port = cursor.fetchone()
    if session_id != _get_id(connection, driver):
        return None  # A proxy has invented the id that the driver knows.
    if connection.vendor == "postgresql":
        # The server measured the age at some point between `sent_at` and now.
        age_seconds = float(age_or_port)
        return Identity(session_id, sent_at - age_seconds, time.monotonic() - age_seconds)
    port = int(age_or_port)
    return Identity(session_id, port, port)
