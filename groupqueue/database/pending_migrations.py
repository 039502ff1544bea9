"""Find out whether a table or column is missing because `migrate` hasn't finished yet.

The check runs in its own thread and connection, because the handler's thread may be running an
event loop, and its connection may be in a failed transaction.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import threading
import time
import traceback
from concurrent import futures

from django.apps import apps
from django.db import connections, router
from django.db.models import Max
from django.db.utils import DatabaseErrorWrapper
from django.utils import timezone

from groupqueue.common.service_threads import ServiceThread, mark_busy
from groupqueue.core.database_errors import ErrorKind, classify
from groupqueue.core.exception_chains import get_traceback, walk
from groupqueue.core.transient_errors import is_outage
from groupqueue.database.query_timeouts import query_timeout

log = logging.getLogger("groupqueue.worker")

CACHE_SECONDS = 5.0
MAX_WAIT_SECONDS = 5.0
# A migration's timestamp comes from another host's clock, and precedes its commit.
CLOCK_TOLERANCE_SECONDS = 2.0
MAX_LOGGED_MIGRATIONS = 10


def may_fix(error: BaseException, started_at: float) -> bool:
    """Return whether a call failed on a missing table or column while migrations were unapplied.

    `started_at` is the call's monotonic start time. In an event loop, await `refresh()` first.
    """
    if (state := _get_state(error)) is None:
        return False
    check = state.start_check()
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        futures.wait([check], MAX_WAIT_SECONDS)
    # Compare with the start of the call, since `migrate` may have finished after the error.
    return started_at < state.migrated_at


async def refresh(error: BaseException) -> None:
    """Run the check that `may_fix()` needs for an error, without blocking the event loop."""
    if state := _get_state(error):
        await asyncio.wait([asyncio.wrap_future(state.start_check())], timeout=MAX_WAIT_SECONDS)


class _MigrationState:
    """What is known about one database's migrations."""

    def __init__(self, using: str) -> None:
        self.migrated_at = math.inf
        """The monotonic time since which all migrations are known to have been applied."""
        self._using = using
        self._pending: list[str] = []
        self._check: futures.Future[None] = futures.Future()
        self._expires_at = 0.0
        self._lock = threading.Lock()

    def start_check(self) -> futures.Future[None]:
        """Start a check, unless one is running or has ended recently."""
        with self._lock, contextlib.suppress(RuntimeError):  # The thread limit has been reached.
            if time.monotonic() >= self._expires_at:
                self._check = futures.Future()
                ServiceThread("groupqueue-migrations", self._run, is_replaceable=True).start()
                self._expires_at = math.inf
        return self._check

    def _run(self) -> None:
        mark_busy()
        try:
            connection = connections[self._using]
            with contextlib.closing(connection), query_timeout(connection):
                self._update()
        except Exception as error:
            fields = {"action": "migration_check_failed", "database": self._using}
            text = "Could not check the migrations of database %r: %s"
            log.warning(text, self._using, error, extra=fields)
            if not is_outage(error):  # `migrate` would fail too.
                self.migrated_at = -math.inf
        finally:
            with self._lock:
                self._expires_at = time.monotonic() + CACHE_SECONDS
                self._check.set_result(None)

    def _update(self) -> None:
        from django.db.migrations.executor import MigrationExecutor  # noqa: PLC0415 - slow import

        executor = MigrationExecutor(connections[self._using])
        plan = executor.migration_plan(executor.loader.graph.leaf_nodes())
        # A replica is excluded from migrations, but receives them and their records.
        labels = {label for label, _ in executor.loader.applied_migrations}
        labels |= _get_migratable_apps(self._using)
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
                "A handler needs a table or column that is missing, and database %r has unapplied"
                " migrations: %s%s",
                self._using,
                ", ".join(pending[:MAX_LOGGED_MIGRATIONS]),
                ", …" if len(pending) > MAX_LOGGED_MIGRATIONS else "",
                extra={"action": "migrations_pending", "database": self._using},
            )
        self._pending = pending


_states: dict[str, _MigrationState] = {}


def _get_state(error: BaseException) -> _MigrationState | None:
    """Return the state of the database that reported a missing table or column, if any."""
    for related in walk(error):
        if classify(related) is ErrorKind.MISSING_SCHEMA:
            # Only the traceback shows which of Django's connections raised an error.
            for frame, _ in traceback.walk_tb(get_traceback(related)):
                if frame.f_code is DatabaseErrorWrapper.__exit__.__code__:
                    using = frame.f_locals["self"].wrapper.alias
                    return _states.setdefault(using, _MigrationState(using))
    return None


def _get_migratable_apps(using: str) -> set[str]:
    """Return the labels of the apps that the routers allow to migrate a database."""
    return {
        app.label
        for app in apps.get_app_configs()
        if router.get_migratable_models(app, using)
        or (not app.models and router.allow_migrate(using, app.label))
    }
