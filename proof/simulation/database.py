"""Track the database's sessions and commits, and simulate its crashes."""

from __future__ import annotations

import itertools
import json
from collections.abc import Callable, Set
from typing import Any, NamedTuple, Protocol

import psycopg

from proof.simulation.scheduler import Actor, Scheduler

# ruff: noqa: S608 - only the names below are interpolated

TABLES = {
    "outgoing": "groupqueue_outbox_outgoingmessage",
    "kept": "groupqueue_outbox_keptmessage",
    "checkpoint": "groupqueue_outbox_keptcheckpoint",
    "state": "groupqueue_outbox_queuestate",
    "inbox": "groupqueue_outbox_inboxrecord",
    "fence": "groupqueue_outbox_handledmessages",
    "effect": "effect",
}
"""By the short names that sites use."""
NAME = "db"
"""The name by which Redis knows the database."""
WAL_DELAY_SECONDS = 0.6
"""How long an asynchronous commit can stay unflushed: three times `wal_writer_delay`."""
RUNS_PER_VACUUM = 25

_runs = itertools.count(1)


class Session(Protocol):
    """An actor's connection."""

    actor: Actor
    has_locks: bool
    written_tables: set[str]

    def disconnect(self) -> None:
        """Do what the server does when the connection breaks."""


class Result(NamedTuple):
    """What a statement has returned."""

    rows: list[Any]
    row_count: int


class CachedResult(NamedTuple):
    result: Result
    tables: frozenset[str]


class _FlushedState(NamedTuple):
    at: float
    rows: list[str]
    """Each table's rows as JSON."""
    next_keys: list[int]


class Database:
    """The state of PostgreSQL in one run."""

    def __init__(
        self, admin: psycopg.Connection[Any], scheduler: Scheduler, *, may_crash: bool
    ) -> None:
        self.sessions: list[Session] = []
        self.lock_waiters: list[Actor] = []
        self.cache: dict[tuple[str, str], CachedResult] = {}
        """By query and parameters. Most queries read tables that haven't changed since."""
        self._admin = admin
        self._scheduler = scheduler
        self._may_crash = may_crash
        self._flushed: _FlushedState | None = None
        """What a crash returns to, if there are commits that haven't been flushed."""

    def reset(self) -> None:
        """Delete the last run's rows."""
        statements = [
            f"DELETE FROM {table}; SELECT setval('{table}_id_seq', 1, false)"
            for table in TABLES.values()
        ]
        self._admin.execute("; ".join(statements))
        if next(_runs) % RUNS_PER_VACUUM == 0:
            self._admin.execute(f"VACUUM {', '.join(TABLES.values())}")

    def select(self, query: str) -> list[Any]:
        """Read committed rows, without being an event of the run."""
        return self._admin.execute(query).fetchall()

    def select_cached(self, query: str) -> list[Any]:
        """Like `select`, but reuse the result until the next write."""
        key = query, ""
        if key not in self.cache:
            rows = self.select(query)
            self.cache[key] = CachedResult(Result(rows, len(rows)), frozenset(TABLES))
        return self.cache[key].result.rows

    def list_message_ids(self) -> set[str]:
        """Return the ids that have a pending or a kept row."""
        parts = [f"SELECT message_id FROM {TABLES[name]}" for name in ("outgoing", "kept")]
        return {message_id for (message_id,) in self.select(" UNION ".join(parts))}

    def replace_provenance(self) -> bool:
        """Make the rows belong to another database and Redis. Return whether any had one."""
        self.cache.clear()
        self._admin.execute(f"UPDATE {TABLES['checkpoint']} SET tokens = '{{}}'")
        provenance = json.dumps({"redis": "other", "database": "other"})
        query = f"UPDATE {TABLES['state']} SET value = %s WHERE name = 'O'"
        return self._admin.execute(query, [provenance]).rowcount > 0

    def disconnect(self, matches: Callable[[Actor], bool]) -> None:
        """Break the connections of some actors."""
        for session in list(self.sessions):
            if matches(session.actor):
                session.disconnect()

    def prepare_unflushed_commit(self) -> None:
        """Remember the state before a commit that doesn't wait for the disk."""
        if not self._may_crash or self._has_unflushed_commits():
            return
        tables = TABLES.values()
        rows = [f"(SELECT coalesce(json_agg(t), '[]')::text FROM {table} t)" for table in tables]
        keys = [f"(SELECT last_value + is_called::int FROM {table}_id_seq)" for table in tables]
        [values] = self.select(f"SELECT {', '.join(rows + keys)}")
        self._flushed = _FlushedState(self._scheduler.now, values[: len(rows)], values[len(rows) :])

    def record_write(self, tables: Set[str]) -> None:
        """Discard the cached results that a commit may have changed."""
        self.cache = {
            key: cached for key, cached in self.cache.items() if cached.tables.isdisjoint(tables)
        }

    def record_flush(self) -> None:
        """Note a commit that has waited for the disk, and so has flushed all earlier commits."""
        self._flushed = None

    def crash(self) -> bool:
        """End all sessions and undo the unflushed commits. Return whether there were any."""
        self.disconnect(lambda _actor: True)
        if self._flushed is None or not self._has_unflushed_commits():
            return False
        flushed, self._flushed = self._flushed, None
        self.cache.clear()
        for table, rows, key in zip(TABLES.values(), flushed.rows, flushed.next_keys, strict=True):
            self._admin.execute(f"DELETE FROM {table}")
            source = f"json_populate_recordset(NULL::{table}, %s)"
            self._admin.execute(f"INSERT INTO {table} SELECT * FROM {source}", [rows])
            # The keys of the undone rows are drawn again.
            self._admin.execute(f"SELECT setval('{table}_id_seq', %s, false)", [key])
        return True

    def _has_unflushed_commits(self) -> bool:
        if self._flushed is None:
            return False
        return self._scheduler.now - self._flushed.at < WAL_DELAY_SECONDS
