"""Tests for telling permanent database errors from transient ones, on each database."""

from __future__ import annotations

import datetime
import random
import select
import uuid
from collections.abc import Callable
from typing import Any

import pytest
from asgiref.sync import sync_to_async
from django.db import Error, OperationalError, connection, models, transaction
from django.db.migrations.recorder import MigrationRecorder
from django.utils import timezone

from groupqueue import handler, publish
from groupqueue.core.transient_errors import is_outage
from groupqueue.database import pending_migrations, schema_changes
from groupqueue.outbox import sql as statements
from groupqueue.outbox.models import KeptCheckpoint
from groupqueue.testing import run_until_empty
from support.servers import wait_until
from tests.outbox.inbox_helpers import (
    database,  # noqa: F401 - a fixture
)
from tests.table_rows import row
from tests.worker.databases import SERVERS, Database, SQLite

pytestmark = [
    pytest.mark.slow,
    pytest.mark.usefixtures("default_client", "database", "django_db_setup"),
]

INVALID = [
    *(f"SELECT n, notes.{column} FROM notes" for column in ("title", "rank", "count")),
    "INSERT INTO notes (title) VALUES (1)",
    "SELECT 1 FROM gone",
    "INSERT INTO groupqueue_outbox_databasename (id) VALUES (1)",
]
INSERT = "INSERT INTO notes VALUES (1)"
TRIGGER = "CREATE TRIGGER refuse BEFORE INSERT ON notes FOR EACH ROW"
# The last statement of each list fails.
PERMANENT = {
    "sqlite": [
        ["SELEC 1"],
        [f"{TRIGGER} BEGIN SELECT RAISE(ABORT, 'refused'); END", INSERT],
    ],
    "postgresql": [
        [
            "CREATE TABLE names (name text PRIMARY KEY)",
            f"INSERT INTO names VALUES ('{random.Random(0).randbytes(5000).hex()}')",
        ],
        [
            "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql"
            " AS 'BEGIN RAISE triggered_data_change_violation; END'",
            f"{TRIGGER} EXECUTE FUNCTION refuse()",
            INSERT,
        ],
    ],
    "mysql": [
        ["CREATE TABLE names (name varchar(5000) PRIMARY KEY)"],
        [f"{TRIGGER} SIGNAL SQLSTATE '45000'", INSERT],
    ],
}


def execute(sql: str) -> None:
    statements.execute("default", sql, [])


def test_known_permanent_errors_are_not_transient() -> None:
    for *setup, statement in [*([sql] for sql in INVALID), *PERMANENT[connection.vendor]]:
        with row(statement):
            for sql in setup:
                execute(sql)
            with pytest.raises(Error) as raised:
                execute(statement)

            assert not is_outage(raised.value)
            assert not is_outage(raised.value.__cause__)
            assert is_outage(raised.value, is_migrating=True) is (statement in INVALID)
            assert is_outage(raised.value, (OperationalError, type(raised.value.__cause__)))


@pytest.mark.parametrize("database", SERVERS[:1], indirect=True)
def test_idle_in_transaction_disconnect_is_transient() -> None:
    def sit_idle() -> None:
        with transaction.atomic():
            execute("SET LOCAL idle_in_transaction_session_timeout = 1")
            wait_until(lambda: select.select([connection.connection], [], [], 0)[0], "the error")
            execute(INSERT)

    with pytest.raises(Error) as raised:
        sit_idle()

    assert is_outage(raised.value)


@pytest.fixture
def finish_migrating(
    database: Database,  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
    settings: Any,
) -> Callable[[], None]:
    """Leave one migration unapplied, and return a function that records it as applied."""
    monkeypatch.setattr(pending_migrations, "_states", {})
    monkeypatch.setattr(pending_migrations, "MAX_WAIT_SECONDS", 60)
    settings.MIGRATION_MODULES = dict.fromkeys(("admin", "auth", "contenttypes", "sessions"))
    settings.MIGRATION_MODULES["groupqueue"] = None
    recorder, name = MigrationRecorder(connection), ("groupqueue_outbox", "0007_inbox_endings")
    recorder.record_unapplied(*name)
    return lambda: recorder.record_applied(*name)


def is_retried(
    query: Callable[[], object] = lambda: execute(INVALID[0]),
    *,
    is_async: bool = False,
    after_error: Callable[[], None] = lambda: None,
    **options: Any,
) -> bool:
    """Return whether a failed query is retried although only one attempt is allowed."""

    def read(_: object) -> None:
        try:
            query()
        finally:
            after_error()

    topic = uuid.uuid4().hex
    handler(topic, **options)(sync_to_async(read) if is_async else read)
    publish(topic, None, group=topic)
    [failure] = run_until_empty(raise_errors=False).failures
    # Without a cache, an async call leaves a check running, whose result the next call would share.
    for state in pending_migrations._states.values():
        for check in state._checks.values():
            check.result(timeout=60)
    return failure.outcome == "retry"


@pytest.fixture(autouse=True)
def _allow_one_attempt(settings: Any) -> None:
    limits = {"MAX_ATTEMPTS": 1, "TRANSIENT_RETRY_FOR": 3600, "BACKOFF": (600, 600)}
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | limits}


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.failure_mode(row=43)
def test_missing_column_is_transient_until_migrate_ends(
    finish_migrating: Callable[[], None],
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    *,
    is_async: bool,
) -> None:
    monkeypatch.setattr(pending_migrations, "CACHE_SECONDS", 0)

    assert is_retried(is_async=is_async)
    assert is_retried(is_async=is_async, after_error=finish_migrating)
    assert not is_retried(is_async=is_async)
    assert caplog.text.count("groupqueue_outbox.0007_inbox_endings") == 1


@pytest.mark.parametrize("database", [SQLite], indirect=True)
@pytest.mark.usefixtures("finish_migrating")
def test_backoff_is_capped_while_migrations_are_pending(settings: Any) -> None:
    limits = {"BACKOFF": (10, 300), "TRANSIENT_RETRY_FOR": 100}
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | limits}
    handler("read")(lambda _: execute(INVALID[0]))
    publish("read", None, group="group")

    *retries, last = run_until_empty(advance_parked=True, raise_errors=False).failures

    assert max(failure.parked_seconds for failure in retries) <= 15
    assert last.outcome == "halt"


def test_missing_column_is_transient_if_migrate_ends_before_the_first_check(
    finish_migrating: Callable[[], None],
) -> None:
    assert is_retried(after_error=finish_migrating)


@pytest.mark.parametrize("is_async", [False, True])
def test_missing_column_is_permanent_without_pending_migrations(
    finish_migrating: Callable[[], None], monkeypatch: pytest.MonkeyPatch, *, is_async: bool
) -> None:
    monkeypatch.setattr(pending_migrations, "CACHE_SECONDS", 3600)
    finish_migrating()
    records = MigrationRecorder(connection).migration_qs
    records.update(applied=timezone.now() - datetime.timedelta(hours=1))

    assert not is_retried(is_async=is_async)
    records.delete()
    assert not is_retried(is_async=is_async)  # The result is cached.


TABLE = KeptCheckpoint._meta.db_table


@pytest.fixture
def migrated(finish_migrating: Callable[[], None]) -> None:
    """Apply all migrations long ago, followed by some that the code no longer has."""
    finish_migrating()
    recorder = MigrationRecorder(connection)
    recorder.record_applied("groupqueue_outbox", "0006_squashed_since")
    recorder.record_applied("removed_app", "0001_initial")
    recorder.migration_qs.update(applied=timezone.now() - datetime.timedelta(hours=1))


def read_rows() -> None:
    list(KeptCheckpoint.objects.all())


def create_row() -> None:
    KeptCheckpoint.objects.create(queue_key=uuid.uuid4().hex, number=1, tokens="")


def add_required_column() -> None:
    field: Any = models.BooleanField(default=False)
    field.set_attributes_from_name("is_gift")
    field.model = KeptCheckpoint
    with connection.schema_editor() as editor:
        editor.add_field(KeptCheckpoint, field)


@pytest.mark.parametrize(
    ("change", "query", "options"),
    [
        ("DROP COLUMN tokens", read_rows, {"once": True}),
        ("RENAME COLUMN tokens TO proofs", create_row, {"batch": 10}),
        ("RENAME TO checkpoints", read_rows, {"is_async": True}),
    ],
)
@pytest.mark.usefixtures("migrated")
def test_newer_schema_is_transient_before_its_migration_is_recorded(
    change: str,
    query: Callable[[], None],
    options: dict[str, Any],
    caplog: pytest.LogCaptureFixture,
) -> None:
    assert not is_retried(**options)  # This result must not be reused.
    execute(f"ALTER TABLE {TABLE} {change}")

    assert is_retried(query, **options)
    assert not is_retried(lambda: execute("SELECT 1 FROM gone"), **options)
    assert caplog.text.count("is ahead of this worker's code") == 1


@pytest.mark.usefixtures("migrated")
def test_null_is_transient_only_in_a_column_of_another_release() -> None:
    create_row()
    add_required_column()

    assert is_retried(create_row, is_async=True, once=True)
    assert not is_retried(lambda: KeptCheckpoint.objects.update(tokens=None))


@pytest.mark.parametrize("database", [SQLite], indirect=True)
@pytest.mark.usefixtures("migrated")
def test_migration_that_was_deployed_in_place_belongs_to_the_next_release(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    files = schema_changes._list_migration_files()
    newer = {("groupqueue_outbox", "0004_queue_state")}
    monkeypatch.setattr(schema_changes, "_startup_files", files - newer)
    execute("DROP TABLE groupqueue_outbox_queuestate")
    execute(f"DROP TABLE {TABLE}")

    assert is_retried(read_rows)
    assert not is_retried(lambda: execute("SELECT 1 FROM groupqueue_outbox_queuestate"))


@pytest.mark.parametrize("database", [SQLite], indirect=True)
@pytest.mark.parametrize("is_new", [False, True])
@pytest.mark.usefixtures("migrated")
def test_unloadable_migration_excuses_errors_only_if_it_is_new(
    monkeypatch: pytest.MonkeyPatch, *, is_new: bool
) -> None:
    def fail(_: object) -> None:
        raise AttributeError("module 'shop.models' has no attribute 'new_token'")

    files = sorted(schema_changes._list_migration_files())
    monkeypatch.setattr(schema_changes, "_startup_files", set(files[is_new:]))
    monkeypatch.setattr("django.db.migrations.loader.MigrationLoader.load_disk", fail)
    execute(f"DROP TABLE {TABLE}")

    assert is_retried(read_rows) is is_new


class ExcludingRouter:
    def allow_migrate(self, db: str, app_label: str, **hints: Any) -> bool:
        return False


@pytest.mark.parametrize("database", [SQLite], indirect=True)
@pytest.mark.parametrize("is_replica", [False, True])
@pytest.mark.usefixtures("finish_migrating")
def test_database_that_a_router_excludes_only_waits_for_migrations_if_it_is_a_replica(
    settings: Any, *, is_replica: bool
) -> None:
    settings.DATABASE_ROUTERS = [ExcludingRouter()]
    if not is_replica:
        execute("DROP TABLE django_migrations")

    assert is_retried() is is_replica
