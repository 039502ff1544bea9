"""Tests for data migrations, the first `migrate`, `flush` and `loaddata`."""

from __future__ import annotations

from pathlib import Path

import pytest
from django.core.management import call_command, sql
from django.core.management.commands import flush
from django.db import Error, connection
from django.db.migrations.loader import MigrationLoader

from groupqueue import publish
from groupqueue.core.transient_errors import is_outage
from groupqueue.outbox import queries
from groupqueue.outbox.models import DatabaseName, KeptCheckpoint, OutgoingMessage, QueueState
from groupqueue.testing import run_until_empty
from tests.durable.conftest import ALL_DATABASES, ON_POSTGRESQL, record, relay
from tests.durable.sql_helpers import list_indexes, migrate, other_session, run


@ALL_DATABASES
def test_publishing_before_the_outbox_exists_names_the_dependency() -> None:
    [last] = MigrationLoader(None).graph.leaf_nodes("groupqueue_outbox")
    with connection.schema_editor() as editor:
        editor.delete_model(OutgoingMessage)

    with pytest.raises(Error) as raised:
        publish("t", 0, group="group")

    assert str(last) in str(raised.value)
    assert is_outage(raised.value, is_migrating=True)


@ON_POSTGRESQL
def test_first_migration_does_not_wait_for_older_snapshots() -> None:
    expected = list_indexes()
    migrate("zero")

    with other_session() as replica:
        replica.execute("BEGIN ISOLATION LEVEL REPEATABLE READ")
        replica.execute("SELECT 1")
        run("SELECT set_config('lock_timeout', '30s', false)")
        migrate()

    assert list_indexes() == expected
    assert not DatabaseName.objects.exists()  # It would collide with a dump's row.


def test_message_that_is_published_after_a_flush_runs_once(monkeypatch: pytest.MonkeyPatch) -> None:
    for app in ("contenttypes", "auth"):
        call_command("migrate", app, verbosity=0)
    handled = record()
    queries.get_database_name("default")
    with monkeypatch.context() as patch:  # Another process.
        patch.setattr(queries, "_database_names", {})
        patch.setattr(
            flush, "emit_post_migrate_signal", sql.emit_post_migrate_signal
        )  # Undo a speedup.
        call_command("flush", interactive=False, verbosity=0)
    publish("t", 0, group="group")
    monkeypatch.setattr(queries, "_database_names", {})  # A worker starts.

    for _ in range(2):
        run_until_empty()
        relay()

    assert handled == [0]


@ALL_DATABASES
def test_fixture_replaces_the_rows_that_a_worker_has_left(tmp_path: Path) -> None:
    relay()
    call_command("dumpdata", "groupqueue_outbox", output=tmp_path / "dump.json", verbosity=0)
    dumped = {model: list(model.objects.order_by("pk")) for model in (QueueState, KeptCheckpoint)}
    for model, rows in dumped.items():
        assert rows
        for row in rows:
            model.objects.filter(pk=row.pk).update(id=row.pk + 100)

    call_command("loaddata", tmp_path / "dump.json", verbosity=0)

    assert {model: list(model.objects.order_by("pk")) for model in dumped} == dumped
