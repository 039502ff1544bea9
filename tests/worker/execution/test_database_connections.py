"""Tests for cleaning up database connections between messages."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from unittest import mock

import pytest
from django.db import DataError, connection, transaction

from groupqueue.worker.execution.database_connections import clean_connections, watch_query
from tests.worker.databases import (
    DATABASE_PARAMS,
    Database,
    PostgreSQL,
    SQLite,
    as_default,
    requires_postgresql,
)
from tests.worker.harness import WorkerHarness

sync_and_async = pytest.mark.parametrize("suffix", ["", ".async"])
PERSISTENT = {"CONN_MAX_AGE": None}


@pytest.fixture(params=DATABASE_PARAMS)
def database(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Database]:
    """Run the test on each available database backend."""
    database: Database = SQLite(tmp_path) if request.param == "sqlite" else PostgreSQL()
    try:
        yield database
    finally:
        database.drop()


# Request the database first so that it is dropped after the workers exit.
@pytest.fixture
def database_harness(database: Database, harness: WorkerHarness) -> WorkerHarness:
    """A harness whose workers use persistent connections to the database."""
    harness.config.databases["default"] = database.settings(**PERSISTENT)
    return harness


@pytest.mark.failure_mode(row=34)
def test_open_transaction_is_rolled_back(
    database_harness: WorkerHarness, database: Database
) -> None:
    database_harness.configure(MAX_ATTEMPTS=1, ON_EXHAUSTED="dead_letter")
    for mistake in ("leave_open", "autocommit_off", "break"):
        for suffix in ("", ".async"):
            database_harness.publish(f"database.{mistake}{suffix}", f"g{suffix}")
            database_harness.publish(f"database.state{suffix}", f"g{suffix}")
    # With a concurrency of 1, each check sees the connection that the previous handler used.
    worker = database_harness.start_worker()

    states = database_harness.wait_for_ended(3, topic="database.state")
    states += database_harness.wait_for_ended(3, topic="database.state.async")

    for state in states:
        assert (state.in_transaction, state.autocommit, state.rows) == (False, True, 0)
    assert database.count_notes() == 0
    assert worker.stop().log.count("rolling it back") == 6


@pytest.mark.parametrize(
    ("options", "was_connected"),
    [(PERSISTENT, [False, True, True]), ({}, [False, False, False])],
    ids=["persistent", "per-message"],
)
def test_conn_max_age_is_respected(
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
    """A temporary schema, dropped after the workers exit."""
    postgresql = PostgreSQL()
    try:
        yield postgresql
    finally:
        postgresql.drop()


@pytest.fixture
def postgresql_harness(postgresql: PostgreSQL, harness: WorkerHarness) -> WorkerHarness:
    """A harness whose workers use persistent PostgreSQL connections."""
    harness.config.databases["default"] = postgresql.settings(**PERSISTENT)
    return harness


@requires_postgresql
@sync_and_async
@pytest.mark.failure_mode(row=34)
def test_dead_connection_is_replaced(
    postgresql_harness: WorkerHarness, postgresql: PostgreSQL, suffix: str
) -> None:
    postgresql_harness.publish(f"database.identify{suffix}", "before")
    postgresql_harness.start_worker("--concurrency", 2)
    [before] = postgresql_harness.wait_for_ended(group="before")
    postgresql_harness.wait_until_drained()

    postgresql.terminate_session(before.session)
    # Each thread has its own connection. Publish twice to reach the terminated one.
    for number in range(2):
        postgresql_harness.publish(f"database.identify{suffix}", f"after{number}")

    after = postgresql_harness.wait_for_ended(3)[1:]
    assert {trace.attempt for trace in after} == {1}
    assert before.session not in {trace.session for trace in after}


def session_of_next_message() -> int:
    clean_connections()
    with connection.cursor() as cursor:
        return int(cursor.execute("SELECT pg_backend_pid()").fetchone()[0])


@requires_postgresql
def test_fast_health_check_skips_query_and_detects_broken_connection(
    postgresql: PostgreSQL, django_db_blocker, monkeypatch: pytest.MonkeyPatch
) -> None:
    for trusted_seconds, always, queries in ((3600, False, 1), (0, False, 3), (3600, True, 3)):
        monkeypatch.setattr(
            "groupqueue.worker.execution.health_checks.HEALTH_CHECK_INTERVAL_SECONDS",
            trusted_seconds,
        )
        with django_db_blocker.unblock(), as_default(postgresql):
            connection.settings_dict.update(PERSISTENT, CONN_HEALTH_CHECKS=always)
            with mock.patch(
                "django.db.backends.postgresql.base.DatabaseWrapper.is_usable"
            ) as is_usable:
                [first] = {session_of_next_message() for _ in range(4)}
            assert is_usable.call_count == queries

            postgresql.terminate_session(first)
            [second] = {session_of_next_message() for _ in range(2)}
            with pytest.raises(DataError), connection.cursor() as cursor:
                cursor.execute("BEGIN; SELECT 1 / 0")

            assert len({first, second, session_of_next_message()}) == 3


@requires_postgresql
def test_health_check_only_queries_a_connection_that_has_been_idle(
    postgresql: PostgreSQL, django_db_blocker, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = mock.Mock()
    clock.monotonic.return_value = 0.0
    monkeypatch.setattr("groupqueue.worker.execution.health_checks.time", clock)

    def count_checks(seconds: float, handler: Callable[[], object]) -> int:
        with mock.patch("django.db.backends.postgresql.base.DatabaseWrapper.is_usable") as query:
            for _ in range(4):
                clock.monotonic.return_value += seconds
                clean_connections()
                handler()
        return query.call_count

    with django_db_blocker.unblock(), as_default(postgresql):
        connection.settings_dict.update(PERSISTENT)
        with connection.execute_wrapper(watch_query):
            count_checks(0, session_of_next_message)

            assert count_checks(0.06, session_of_next_message) == 0
            assert count_checks(0.11, session_of_next_message) == 4
            assert count_checks(0.06, transaction.atomic(lambda: None)) == 2  # It sends nothing.


@requires_postgresql
@sync_and_async
def test_dead_pooled_connection_does_not_cause_a_failed_attempt(
    postgresql: PostgreSQL, harness: WorkerHarness, suffix: str
) -> None:
    database = harness.config.databases["default"] = postgresql.settings()
    database["OPTIONS"] |= {"pool": {"min_size": 1, "max_size": 2}}
    harness.publish(f"database.identify{suffix}", "before")
    harness.start_worker()
    [before] = harness.wait_for_ended(group="before")
    harness.wait_until_drained()

    postgresql.terminate_session(before.session)
    harness.publish(f"database.identify{suffix}", "after")

    [after] = harness.wait_for_ended(group="after")
    assert after.attempt == 1
    assert after.session != before.session


@requires_postgresql
@sync_and_async
def test_losing_the_connection_in_a_handler_causes_one_failed_attempt(
    postgresql_harness: WorkerHarness, postgresql: PostgreSQL, suffix: str
) -> None:
    postgresql_harness.publish(f"database.write_at_gate{suffix}", "cut")
    postgresql_harness.start_worker("--concurrency", 2)
    [started] = postgresql_harness.wait_for_started(group="cut")

    postgresql.terminate_session(started.session)
    postgresql_harness.open_gate()

    [ended] = postgresql_harness.wait_for_ended(group="cut")
    assert (ended.attempt, ended.deliveries, ended.crashes) == (2, 2, 0)
    assert ended.session != started.session
    # The first attempt's write was rolled back.
    assert postgresql.count_notes() == 1
    postgresql_harness.publish(f"database.state{suffix}", "after")
    [state] = postgresql_harness.wait_for_ended(group="after")
    assert (state.in_transaction, state.autocommit, state.rows) == (False, True, 1)
