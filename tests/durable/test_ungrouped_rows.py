"""Tests for sending an ungrouped message without listing its group."""

from __future__ import annotations

import contextlib

import pytest
from django.db import DataError, connection, transaction
from django.test.utils import CaptureQueriesContext

from groupqueue import get_queue, publish
from groupqueue.outbox import ungrouped_rows
from groupqueue.outbox.models import DatabaseName
from groupqueue.testing import run_until_empty
from tests.durable.conftest import (
    ON_POSTGRESQL,
    count_rows,
    logged_actions,
    payloads,
    record,
    relay,
)
from tests.durable.database_copies import copy_database  # noqa: F401 - a fixture
from tests.durable.sql_helpers import connected_with, other_session, run

pytestmark = ON_POSTGRESQL


@pytest.mark.parametrize("options", [{}, {"server_side_binding": True}])
def test_message_takes_one_statement_and_survives_a_loss(options, snapshots) -> None:
    publish("t", "records the provenance", group=None)

    with connected_with(**options), CaptureQueriesContext(connection) as captured:
        message_id = publish("t", 0, group=None)
        assert len(captured) == 1

    assert payloads(message_id) == [0]
    snapshots.flush()
    relay()
    assert payloads(message_id) == [0]


def test_message_of_a_rolled_back_savepoint_is_not_sent() -> None:
    with transaction.atomic():
        savepoint = connection.savepoint()
        message_id = publish("t", 0, group=None)
        transaction.savepoint_rollback(savepoint)

    assert payloads(message_id) == []


def test_message_of_a_transaction_with_an_ignored_error_is_not_sent() -> None:
    with transaction.atomic():
        message_id = publish("t", 0, group=None)
        with contextlib.suppress(DataError):
            run("SELECT 1 / 0")

    assert payloads(message_id) == []


def test_row_of_a_stopped_queue_is_kept_at_once() -> None:
    get_queue().stop()

    publish("t", 0, group=None)

    assert count_rows() == (0, 1)


def test_copy_is_noticed_and_only_runs_its_own_message(configure, request, caplog) -> None:
    handled = record()
    publish("t", "inherited", group=None)
    request.getfixturevalue("copy_database")()
    configure(PREFIX="staging")

    publish("t", "own", group=None)

    assert "rows_inherited" in logged_actions(caplog)
    run_until_empty()
    assert handled == ["own"]


def test_new_name_of_the_database_is_used(default_client) -> None:
    publish("t", 0, group=None)
    DatabaseName.objects.update(name="restored")

    publish("t", 1, group=None)

    assert default_client.keys("*:kept:restored")


def test_message_that_finishes_before_its_publisher_sends_it_runs_once(monkeypatch) -> None:
    handled = record()
    write = ungrouped_rows.write

    def write_and_finish(*arguments):
        inserted = write(*arguments)
        run_until_empty()
        assert handled == [0]
        return inserted

    monkeypatch.setattr(ungrouped_rows, "write", write_and_finish)
    publish("t", 0, group=None)
    run_until_empty()

    assert (handled, count_rows()) == ([0], (0, 0))


def test_insert_is_repeated_on_a_new_connection() -> None:
    [(pid,)] = run("SELECT pg_backend_pid()")
    with other_session() as other:
        other.execute("SELECT pg_terminate_backend(%s, 60000)", [pid])

    assert payloads(publish("t", 0, group=None)) == [0]
