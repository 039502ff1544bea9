"""Find out whether a call failed because the database is behind or ahead of the code.

The check runs in its own thread and connection, because the handler's thread may be running an
event loop, and its connection may be in a failed transaction.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import re
import threading
import time
from concurrent import futures
from typing import Any

from django.apps import apps
from django.db import connections, router
from django.db.models import Max
from django.db.utils import DatabaseErrorWrapper
from django.utils import timezone

from groupqueue.common.service_threads import ServiceThread, mark_busy
from groupqueue.core.database_errors import SCHEMA_ERRORS, ErrorKind, classify, describe
from groupqueue.core.exception_chains import get_frames, get_message, walk
from groupqueue.core.transient_errors import is_outage
from groupqueue.database import schema_changes
from groupqueue.database.query_timeouts import query_timeout

log = logging.getLogger("groupqueue.worker")

CACHE_SECONDS = 5.0
MAX_WAIT_SECONDS = 5.0
# A migration's timestamp comes from another host's clock, and precedes its commit.
CLOCK_TOLERANCE_SECONDS = 2.0
MAX_LOGGED_NAMES = 10


def may_fix(error: BaseException, started_at: float) -> bool:
    """Return whether a call failed on a schema that belongs to another release.

    `started_at` is the call's monotonic start time. In an event loop, await `refresh()` first.
    """
    if (found := _find_schema_error(error)) is None:
        return False
    state, kind, message = found
    check = state.start_check(message)
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        futures.wait([check], MAX_WAIT_SECONDS)
    # Compare with the start of the call, since `migrate` may have finished after the error.
    if kind is ErrorKind.MISSING_SCHEMA and started_at < state.migrated_at:
        return True
    return state.changed_until is None or any(
        cause is kind and started_at < until and re.search(rf"\b{re.escape(name)}\b", message)
        for (cause, name), until in state.changed_until.items()
    )


async def refresh(error: BaseException) -> None:
    """Run the check that `may_fix()` needs for an error, without blocking the event loop."""
    if found := _find_schema_error(error):
        state, _, message = found
        check = asyncio.wrap_future(state.start_check(message))
        await asyncio.wait([check], timeout=MAX_WAIT_SECONDS)


class _MigrationState:
    """What is known about one database's migrations."""

    def __init__(self, using: str) -> None:
        self.migrated_at = math.inf
        """The monotonic time since which all migrations are known to have been applied."""
        self.changed_until: dict[tuple[ErrorKind, str], float] | None = None
        """The monotonic time until which each schema change lasted, or None if that is unknown."""
        self._using = using
        self._models: list[Any] | None = None
        self._pending: list[str] = []
        self._checks: dict[str, futures.Future[None]] = {}
        self._next_check: futures.Future[None] | None = None
        self._expires_at = math.inf
        self._lock, self._run_lock = threading.Lock(), threading.Lock()

    def start_check(self, message: str) -> futures.Future[None]:
        """Return a recent check that began after an error with this message, or start one."""
        with self._lock, contextlib.suppress(RuntimeError):  # The thread limit has been reached.
            if time.monotonic() >= self._expires_at:
                self._checks, self._expires_at = {}, math.inf
            if message in self._checks:
                return self._checks[message]
            if self._next_check is None:
                ServiceThread("groupqueue-migrations", self._run, is_replaceable=True).start()
                self._next_check = futures.Future()
            return self._checks.setdefault(message, self._next_check)
        return futures.Future()

    def _run(self) -> None:
        with self._run_lock:
            with self._lock:
                check, self._next_check = self._next_check or futures.Future(), None
            try:
                self._check()
            finally:
                with self._lock:
                    self._expires_at = min(self._expires_at, time.monotonic() + CACHE_SECONDS)
                check.set_result(None)

    def _check(self) -> None:
        mark_busy()
        try:
            connection = connections[self._using]
            with contextlib.closing(connection), query_timeout(connection):
                self._update()
        except Exception as error:
            fields = {"action": "migration_check_failed", "database": self._using}
            text = "Could not check the migrations of database %r: %s"
            log.warning(text, self._using, describe(error), extra=fields)
            # A newer release's migration may refer to code that this process hasn't loaded.
            if is_outage(error) or schema_changes.get_added_files():
                self.changed_until = None
            else:  # `migrate` would fail too.
                self.migrated_at, self.changed_until = -math.inf, {}

    def _update(self) -> None:
        from django.db.migrations.executor import MigrationExecutor  # noqa: PLC0415 - slow import

        executor = MigrationExecutor(connections[self._using])
        plan = executor.migration_plan(executor.loader.graph.leaf_nodes())
        # A replica is excluded from migrations, but receives them and their records.
        labels = {label for label, _ in executor.loader.applied_migrations}
        labels |= (migratable := _get_migratable_apps(self._using))
        pending = [str(migration) for migration, _ in plan if migration.app_label in labels]
        if pending:
            self.migrated_at = math.inf
        elif self._pending:
            self.migrated_at = time.monotonic()
        elif self.migrated_at == math.inf and executor.loader.applied_migrations:
            latest = executor.recorder.migration_qs.aggregate(at=Max("applied"))["at"]
            age_seconds = (timezone.now() - latest).total_seconds() - CLOCK_TOLERANCE_SECONDS
            self.migrated_at = time.monotonic() - max(0.0, age_seconds)
        elif self.migrated_at == math.inf:
            self.migrated_at = -math.inf
        if pending and pending != self._pending:
            log.warning(
                "A query doesn't fit the schema of database %r, which has unapplied migrations: %s",
                self._using,
                _format_names(pending),
                extra={"action": "migrations_pending", "database": self._using},
            )
        self._pending = pending
        self._update_changes(executor, is_replica=bool(labels) and not migratable)

    def _update_changes(self, executor: Any, *, is_replica: bool) -> None:
        if self._models is None:
            self._models = schema_changes.get_migrated_models(executor)
        changes = set(schema_changes.find(executor.connection, self._models, is_replica=is_replica))
        known, now = self.changed_until or {}, time.monotonic()
        if changes - known.keys() and not self._pending:
            log.warning(
                "Database %r is ahead of this worker's code. These tables or columns differ: %s",
                self._using,
                _format_names(sorted({name for _, name in changes})),
                extra={"action": "schema_changed", "database": self._using},
            )
        ended = {change: min(until, now) for change, until in known.items()}
        self.changed_until = ended | dict.fromkeys(changes, math.inf)


_states: dict[str, _MigrationState] = {}


def _find_schema_error(error: BaseException) -> tuple[_MigrationState, ErrorKind, str] | None:
    """Return the database's state, the kind and the lowercase message of a schema error."""
    for related in walk(error):
        if (kind := classify(related)) and kind in SCHEMA_ERRORS:
            # Only the traceback shows which of Django's connections raised an error.
            for frame in get_frames(related):
                if frame.f_code is DatabaseErrorWrapper.__exit__.__code__:
                    using = frame.f_locals["self"].wrapper.alias
                    # Further lines quote the statement or the row.
                    message = get_message(related).partition("\n")[0].lower()
                    return _states.setdefault(using, _MigrationState(using)), kind, message
    return None


def _format_names(names: list[str]) -> str:
    return ", ".join(names[:MAX_LOGGED_NAMES]) + ", …" * (len(names) > MAX_LOGGED_NAMES)


def _get_migratable_apps(using: str) -> set[str]:
    """Return the labels of the apps that the routers allow to migrate a database."""
    return {
        app.label
        for app in apps.get_app_configs()
        if router.get_migratable_models(app, using)
        or (not app.models and router.allow_migrate(using, app.label))
    }
