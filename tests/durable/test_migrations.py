"""Tests that migrating doesn't block publishing, and can be repeated and reversed."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest
from django.db import connection, connections

from groupqueue import publish
from groupqueue.outbox import indexes
from tests.durable.conftest import ALL_DATABASES, ALL_SERVERS, payloads
from tests.durable.sql_helpers import TABLE, list_indexes, migrate, other_session, run
from tests.worker.traces import wait_until

pytestmark = pytest.mark.long


@ALL_DATABASES
def test_indexes_can_be_reversed_and_built_again(configure) -> None:
    expected = list_indexes()
    migrate("0003")
    assert list_indexes() == expected - {"gq_outgoing_rejected"}
    configure(DURABLE=False)
    publish("t", 0, group="group")  # A deployment may come before its migration.

    migrate("0005")
    migrate("0004", fake=True)  # As if it had been interrupted at the very end.
    migrate()

    assert (list_indexes(), payloads()) == (expected, [0])


@ALL_SERVERS
def test_publishing_continues_while_the_migration_waits_for_a_backup(monkeypatch) -> None:
    monkeypatch.setattr(indexes, "LOCK_RETRY_SECONDS", 0.1)
    migrate("0004")
    is_waiting = (
        "SELECT 1 FROM information_schema.processlist WHERE state LIKE '%metadata lock'"
        if connection.vendor == "mysql"
        else "SELECT 1 FROM pg_locks WHERE NOT granted"
    )

    def migrate_and_close() -> None:
        try:
            migrate()
        finally:
            connections.close_all()

    with ThreadPoolExecutor() as pool, other_session() as backup:
        backup.execute(
            "BEGIN" if connection.vendor == "mysql" else "BEGIN ISOLATION LEVEL REPEATABLE READ"
        )
        backup.execute(f"SELECT count(*) FROM {TABLE}")
        migration = pool.submit(migrate_and_close)
        wait_until(lambda: run(is_waiting), "the migration to wait")

        publish("t", 0, group="group")

        assert not migration.done()
    migration.result()
    assert "gq_outgoing_rejected" in list_indexes()
