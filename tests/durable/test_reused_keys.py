"""Tests that a kept row isn't mistaken for an earlier row that had the same primary key."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
from django.db import connection

from benchmarks.workloads.servers import running_database
from groupqueue import get_queue, publish
from groupqueue.exceptions import ServerUnavailable
from groupqueue.outbox import queries
from groupqueue.outbox.durable.restoring import Restorer
from groupqueue.outbox.durable.rows import KeptRows
from groupqueue.outbox.models import KeptMessage
from groupqueue.testing import run_until_empty
from groupqueue.transport.redis import RedisTransport
from support.databases import PostgreSQL, find_program
from tests.durable.conftest import ALL_DATABASES, Snapshots, new_relay, payloads, record, relay
from tests.durable.sql_helpers import run
from tests.platforms import requires_linux
from tests.worker.databases import as_default, migrate_outbox

pytestmark = pytest.mark.usefixtures("kept_at_once")


@pytest.fixture
def server() -> Iterator[PostgreSQL]:
    """Use a server of the test's own, which doesn't write its log in the background."""
    options = {"wal_writer_delay": "10s", "bgwriter_delay": "10s", "autovacuum": "off"}
    with running_database(**options) as server:
        database: Any = SimpleNamespace(settings=server.settings)
        with as_default(database):
            queries._database_names.clear()
            migrate_outbox()
            yield server


@contextlib.contextmanager
def after_listing_unchecked_rows(interrupt: Any) -> Iterator[None]:
    """Call a function once, when the relay has listed a page of rows and has yet to check them."""
    list_unchecked = KeptRows.list_unchecked
    interrupts = [interrupt]

    def list_and_interrupt(rows: KeptRows, number: int, after: Any, *limit: int) -> Any:
        listed = list_unchecked(rows, number, after, *limit)
        if listed and not limit and interrupts:
            interrupts.pop()()
        return listed

    with mock.patch.object(KeptRows, "list_unchecked", list_and_interrupt):
        yield
    assert not interrupts


def assert_next_message_survives_a_failover(snapshots: Snapshots) -> None:
    replica = snapshots.save()
    publish("t", "lost", group="other")
    snapshots.restore(replica)

    relay()

    assert payloads("other") == ["lost"]


@pytest.mark.long
@pytest.mark.skipif(not find_program("initdb"), reason="requires the PostgreSQL server")
@requires_linux("finding PostgreSQL's processes in /proc")
def test_key_of_a_row_that_a_crash_undoes_does_not_count_as_checked(
    server: PostgreSQL, snapshots: Snapshots
) -> None:
    def crash() -> None:
        server.crash()
        connection.close()
        server.start()
        # If the row is pending again, it finishes before anyone keeps it.
        with mock.patch("groupqueue.testing.simulated_commits.flush_outbox", return_value=0):
            run_until_empty()

    record()
    relay()
    publish("t", "undone", group="group")
    with after_listing_unchecked_rows(crash):
        table = new_relay()
        table.poll(leader_only=False)
        while table.is_busy:
            table.poll(leader_only=False)

    assert_next_message_survives_a_failover(snapshots)


@pytest.mark.long
@pytest.mark.skipif(not find_program("initdb"), reason="requires the PostgreSQL server")
@requires_linux("finding PostgreSQL's processes in /proc")
def test_rows_that_a_crash_makes_pending_again_are_not_overtaken(
    server: PostgreSQL, default_client: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    relay()
    with mock.patch.object(RedisTransport, "perform", side_effect=ServerUnavailable("down")):
        for number, group in enumerate(["group", "group", "other", "group"]):
            publish("t", number, group=group)
    monkeypatch.setattr(queries, "MAX_BATCH_ROWS", 2)
    keep = KeptRows.keep

    def keep_and_crash(rows: KeptRows, accepted: Any) -> set[str]:
        monkeypatch.setattr(KeptRows, "keep", keep)
        kept_ids = keep(rows, accepted)
        server.crash()
        server.start()
        default_client.flushall()
        return kept_ids

    monkeypatch.setattr(KeptRows, "keep", keep_and_crash)
    new_relay().poll(leader_only=False)
    relay()

    assert payloads() == [0, 1, 3]


@ALL_DATABASES
def test_key_of_a_checked_row_can_be_reused(snapshots: Snapshots) -> None:
    record()
    publish("t", "finished", group="group")
    relay()
    key = KeptMessage.objects.get().pk
    run_until_empty()
    relay()
    table = KeptMessage._meta.db_table
    resets = {
        "postgresql": f"TRUNCATE {table} RESTART IDENTITY",
        "mysql": f"TRUNCATE {table}",
        "sqlite": f"DELETE FROM sqlite_sequence WHERE name = '{table}'",
    }
    run(resets[connection.vendor])

    assert_next_message_survives_a_failover(snapshots)

    assert KeptMessage.objects.get().pk == key


@ALL_DATABASES
def test_restore_does_not_send_another_row_that_has_a_listed_key(snapshots: Snapshots) -> None:
    def list_and_reuse_key(*arguments: Any) -> Any:
        listed = list_groups(*arguments)
        if KeptMessage.objects.filter(message_id=undone_id).delete()[0]:
            KeptMessage.objects.filter(message_id=second_id).update(id=listed[0].key)
        return listed

    undone_id = publish("t", "undone", group="group")
    _, second_id = (publish("t", name, group="other") for name in ("first", "second"))
    snapshots.flush()
    list_groups = KeptRows.list_groups

    with mock.patch.object(KeptRows, "list_groups", list_and_reuse_key):
        Restorer(KeptRows("default", "default")).restore_now(["group"], get_queue().perform)

    relay()
    assert payloads("other") == ["first", "second"]
