"""Does every message find a clean database connection, whatever the one before it did?"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest
from django.db import DataError, connection

from groupqueue.worker.execution.databases import clean_connections
from tests.worker.databases import (
    DATABASE_PARAMS,
    Database,
    PostgreSQL,
    SQLite,
    as_default,
    requires_postgresql,
)
from tests.worker.harness import WorkerHarness

BOTH = pytest.mark.parametrize("suffix", ["", ".async"])
PERSISTENT = {"CONN_MAX_AGE": None}


@pytest.fixture(params=DATABASE_PARAMS)
def database(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Database]:
    """Each database that this machine has."""
    database: Database = SQLite(tmp_path) if request.param == "sqlite" else PostgreSQL()
    try:
        yield database
    finally:
        database.drop()


# The database first: it goes when the workers have gone.
@pytest.fixture
def its_stage(database: Database, harness: WorkerHarness) -> WorkerHarness:
    """A stage whose workers keep their connections for ever, and use that database."""
    harness.config.databases["default"] = database.settings(**PERSISTENT)
    return harness


def test_failure_34_a_transaction_that_a_handler_left_open_is_rolled_back(
    its_stage: WorkerHarness, database: Database
) -> None:
    its_stage.configure(MAX_ATTEMPTS=1, ON_EXHAUSTED="dead_letter")
    for mess in ("leave_open", "autocommit_off", "break"):
        for suffix in ("", ".async"):
            its_stage.publish(f"database.{mess}{suffix}", f"g{suffix}")
            its_stage.publish(f"database.look{suffix}", f"g{suffix}")
    # One hand, and one event loop: what is looked at is the connection that was left.
    worker = its_stage.start_worker()

    looks = its_stage.wait_for_ended(3, topic="database.look")
    looks += its_stage.wait_for_ended(3, topic="database.look.async")

    for look in looks:
        assert (look.in_transaction, look.autocommit, look.rows) == (False, True, 0)
    assert database.count_notes() == 0
    assert worker.log.count("a handler left a transaction open; it is rolled back") == 6


@pytest.mark.parametrize(
    ("options", "was_connected"),
    [(PERSISTENT, [False, True, True]), ({}, [False, False, False])],
    ids=["kept", "not kept"],
)
def test_a_connection_is_kept_where_the_settings_say_so(
    database: Database, harness: WorkerHarness, options: dict[str, None], was_connected: list[bool]
) -> None:
    harness.config.databases["default"] = database.settings(**options)
    for _ in was_connected:
        harness.publish("database.connections")
    harness.start_worker()

    ended = harness.wait_for_ended(len(was_connected))

    assert [trace.was_connected for trace in ended] == was_connected


@pytest.fixture
def postgresql() -> Iterator[PostgreSQL]:
    """A schema of the test's own; it goes when the workers have gone."""
    postgresql = PostgreSQL()
    try:
        yield postgresql
    finally:
        postgresql.drop()


@pytest.fixture
def cut_stage(postgresql: PostgreSQL, harness: WorkerHarness) -> WorkerHarness:
    """A stage whose workers keep connections that the test may cut."""
    harness.config.databases["default"] = postgresql.settings(**PERSISTENT)
    return harness


@requires_postgresql
@BOTH
def test_failure_34_a_connection_that_died_between_messages_is_replaced(
    cut_stage: WorkerHarness, postgresql: PostgreSQL, suffix: str
) -> None:
    cut_stage.publish(f"database.identify{suffix}", "before")
    cut_stage.start_worker("--concurrency", 2)
    [before] = cut_stage.wait_for_ended(group="before")
    cut_stage.wait_until_drained()

    postgresql.cut(before.session)
    # With two threads, each has a connection: reach the one that was cut as well.
    for number in range(2):
        cut_stage.publish(f"database.identify{suffix}", f"after{number}")

    after = cut_stage.wait_for_ended(3)[1:]
    assert {trace.attempt for trace in after} == {1}
    assert before.session not in {trace.session for trace in after}


def session_of_next_message() -> int:
    clean_connections()
    with connection.cursor() as cursor:
        return int(cursor.execute("SELECT pg_backend_pid()").fetchone()[0])


@requires_postgresql
def test_a_busy_connection_is_checked_without_a_query_and_still_replaced_when_broken(
    postgresql: PostgreSQL, django_db_blocker, monkeypatch: pytest.MonkeyPatch
) -> None:
    for trusted_seconds, always, queries in ((3600, False, 1), (0, False, 3), (3600, True, 3)):
        monkeypatch.setattr(
            "groupqueue.worker.execution.databases.TRUSTED_SECONDS", trusted_seconds
        )
        with django_db_blocker.unblock(), as_default(postgresql):
            connection.settings_dict.update(PERSISTENT, CONN_HEALTH_CHECKS=always)
            with mock.patch("django.db.backends.postgresql.base.DatabaseWrapper.is_usable") as ask:
                [first] = {session_of_next_message() for _ in range(4)}
            assert ask.call_count == queries

            postgresql.cut(first)
            [second] = {session_of_next_message() for _ in range(2)}
            with pytest.raises(DataError), connection.cursor() as cursor:
                cursor.execute("BEGIN; SELECT 1 / 0")

            assert len({first, second, session_of_next_message()}) == 3


@requires_postgresql
@BOTH
def test_a_pooled_connection_that_died_between_messages_costs_no_attempt(
    postgresql: PostgreSQL, harness: WorkerHarness, suffix: str
) -> None:
    database = harness.config.databases["default"] = postgresql.settings()
    database["OPTIONS"] |= {"pool": {"min_size": 1, "max_size": 2}}
    harness.publish(f"database.identify{suffix}", "before")
    harness.start_worker()
    [before] = harness.wait_for_ended(group="before")
    harness.wait_until_drained()

    postgresql.cut(before.session)
    harness.publish(f"database.identify{suffix}", "after")

    [after] = harness.wait_for_ended(group="after")
    assert after.attempt == 1
    assert after.session != before.session


@requires_postgresql
@BOTH
def test_a_connection_that_dies_under_a_handler_costs_its_attempt_and_nothing_else(
    cut_stage: WorkerHarness, postgresql: PostgreSQL, suffix: str
) -> None:
    cut_stage.publish(f"database.write_at_gate{suffix}", "cut")
    cut_stage.start_worker("--concurrency", 2)
    [started] = cut_stage.wait_for_started(group="cut")

    postgresql.cut(started.session)
    cut_stage.open_gate()

    [ended] = cut_stage.wait_for_ended(group="cut")
    assert (ended.attempt, ended.deliveries, ended.crashes) == (2, 2, 0)
    assert ended.session != started.session
    # What the first attempt had written is rolled back with its connection.
    assert postgresql.count_notes() == 1
    cut_stage.publish(f"database.look{suffix}", "after")
    [look] = cut_stage.wait_for_ended(group="after")
    assert (look.in_transaction, look.autocommit, look.rows) == (False, True, 1)
