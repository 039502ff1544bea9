"""Tests for queries inside `time_limit()`, and for cancelling overdue queries on the server."""

from __future__ import annotations

import contextlib
import sqlite3
import threading
from collections.abc import Iterator
from typing import Any

import pytest
from django.db import OperationalError, connection, connections, transaction

from groupqueue.database import query_timeouts
from groupqueue.database.connection_recovery import discard_if_broken
from groupqueue.database.query_timeouts import is_usable, query_timeout
from groupqueue.outbox.sql import execute
from groupqueue.transport.deadlines import time_limit
from support.proxy import Proxy
from support.servers import wait_until
from tests.outbox.inbox_helpers import database  # noqa: F401 - a fixture
from tests.outbox.silent_connections import (
    in_thread,
    proxy,  # noqa: F401 - a fixture
    select_value,
)
from tests.worker.databases import (
    PGBOUNCER,
    SERVERS,
    SQLite,
)

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database", "django_db_setup")]
on_servers = pytest.mark.parametrize("database", SERVERS, indirect=True)
on_postgresql = pytest.mark.parametrize("database", SERVERS[:1], indirect=True)
on_sqlite = pytest.mark.parametrize("database", [SQLite], indirect=True)

HOUR_SECONDS = 3600
UPDATE = "UPDATE notes SET n = 2"
COUNT_UPDATES = {
    "postgresql": "SELECT count(*) FROM pg_locks WHERE NOT granted",
    "mysql": "SELECT count(*) FROM information_schema.processlist"
    " WHERE info LIKE '%%UPDATE notes%%' AND id <> CONNECTION_ID() AND db = DATABASE()",
}


@pytest.fixture(autouse=True)
def _only_deadlines(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Make a test hang if it depends on any timeout other than its deadline."""
    for name in ("TIMEOUT_SECONDS", "CANCEL_TIMEOUT_SECONDS", "TICK_SECONDS"):
        monkeypatch.setattr(query_timeouts, name, HOUR_SECONDS)
    yield
    monkeypatch.undo()
    query_timeouts._Monitor._wakeup.set()


@contextlib.contextmanager
def sqlite_lock(mode: str) -> Iterator[None]:
    connection.close()
    connection.settings_dict["OPTIONS"]["timeout"] = HOUR_SECONDS
    with contextlib.closing(sqlite3.connect(connection.settings_dict["NAME"])) as other:
        other.execute(f"BEGIN {mode}")
        other.execute("SELECT * FROM notes")
        yield


def test_passed_deadline_fails_without_touching_the_connection() -> None:
    connection.ensure_connection()
    session = connection.connection
    with time_limit(0):
        with (
            pytest.raises(OperationalError, match="deadline") as error,
            query_timeout(connections["default"]),
        ):
            pytest.fail("The block was entered")
        assert is_usable(connections["default"])
        assert not discard_if_broken("default", error.value)

    assert (select_value("SELECT 1"), connection.connection) == (1, session)


@on_servers
def test_silent_query_ends_by_the_deadline(proxy: Proxy) -> None:  # noqa: F811
    select_value("SELECT 1")
    proxy.block("replies")  # The attempt to cancel gets no reply either.
    with time_limit(0.3):
        with pytest.raises(OperationalError, match="deadline") as error:
            select_value("SELECT 1")
        assert discard_if_broken("default", error.value)
    proxy.heal()

    assert select_value("SELECT 1") == 1


@on_servers
def test_connecting_ends_by_the_deadline_and_a_late_connection_is_closed(
    proxy: Proxy,  # noqa: F811
) -> None:
    proxy.block("replies")
    with time_limit(0.3), pytest.raises(OperationalError, match="deadline"):
        select_value("SELECT 1")
    wait_until(lambda: proxy.blocked_connections, "the connection attempt")
    proxy.release("replies", late=True)

    wait_until(lambda: not proxy.connections, "the connection to be closed")
    with time_limit(HOUR_SECONDS):
        assert select_value("SELECT 1") == 1


@on_postgresql
def test_wait_for_a_pool_ends_by_the_deadline_and_leaks_no_connection() -> None:
    if connection.Database.__name__ == "psycopg2":
        pytest.skip("Pools require psycopg 3")
    connection.close()
    pool = {"min_size": 1, "max_size": 1, "timeout": HOUR_SECONDS}
    connection.settings_dict["OPTIONS"]["pool"] = pool
    connection.settings_dict["CONN_HEALTH_CHECKS"] = True

    def select_in_time() -> None:
        with time_limit(0.3), pytest.raises(OperationalError, match="deadline"):
            select_value("SELECT 1")

    try:
        pid = select_value("SELECT pg_backend_pid()")
        in_thread(select_in_time)
        wait_until(lambda: connection.pool.get_stats()["requests_waiting"], "the request")
        connection.close()
        assert select_value("SELECT pg_backend_pid()") == pid
    finally:
        connection.close()
        connection.close_pool()


@on_sqlite
@pytest.mark.parametrize("mode", ["EXCLUSIVE", "IMMEDIATE", "DEFERRED"])
def test_sqlite_lock_wait_ends_by_the_deadline(mode: str) -> None:
    """The three modes block connecting, writing and committing."""
    with sqlite_lock(mode), time_limit(0.3), pytest.raises(OperationalError):  # noqa: SIM117
        with query_timeout(connections["default"]), transaction.atomic():
            execute("default", "INSERT INTO notes VALUES (1)", [])

    assert select_value("PRAGMA busy_timeout") == HOUR_SECONDS * 1000
    assert not connection.execute_wrappers


@on_sqlite
def test_sqlite_statement_ends_by_the_deadline() -> None:
    count = "WITH RECURSIVE numbers(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers LIMIT {})"
    count += " SELECT count(*) FROM numbers"
    with time_limit(0.3):
        with pytest.raises(OperationalError):
            select_value(count.format(-1))
        with connection.cursor() as cursor:  # The project's queries have no limit.
            cursor.execute(count.format(100_000))


@pytest.mark.parametrize("database", [*SERVERS, PGBOUNCER], indirect=True)
@pytest.mark.parametrize("has_cancel_safe", [True, False])
def test_overdue_statement_is_cancelled_and_others_are_not(
    monkeypatch: pytest.MonkeyPatch, *, has_cancel_safe: bool
) -> None:
    if not has_cancel_safe:
        if not hasattr(connection.Database, "capabilities"):
            pytest.skip("The driver has only one way to cancel")
        monkeypatch.setattr(connection.Database.capabilities, "has_cancel_safe", bool)
    results: dict[str, Any] = {}

    def update(name: str) -> None:
        if connection.vendor == "mysql":
            execute("default", f"SET innodb_lock_wait_timeout = {HOUR_SECONDS}", [])
        results[f"{name} timeout"] = query_timeout(connections["default"])
        try:
            results[name] = execute("default", f"{UPDATE} -- {'x' * 100_000}", [])
        except OperationalError as error:
            results[name] = error

    def count_updates() -> Any:
        return select_value(COUNT_UPDATES[connection.vendor])

    execute("default", "INSERT INTO notes VALUES (1)", [])
    threads = [
        threading.Thread(target=in_thread, args=[lambda name=name: update(name)])
        for name in ("overdue", "other")
    ]
    with transaction.atomic():
        execute("default", "UPDATE notes SET n = 3", [])
        for thread in threads:
            thread.start()
        wait_until(lambda: count_updates() == 2, "both statements to wait")
        results["overdue timeout"].deadline = 0
        query_timeouts._Monitor._wakeup.set()
        threads[0].join()
        wait_until(lambda: count_updates() == 1, "the statement to be cancelled")
    threads[1].join()

    assert isinstance(results["overdue"], OperationalError)
    assert results["other"] == 1


@on_postgresql
def test_overdue_statement_is_cancelled_if_sessions_start_in_another_role(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    connection.ensure_connection()  # This session keeps its role, so that it can see the others.
    options = connection.settings_dict["OPTIONS"]
    monkeypatch.setitem(options, "options", f"{options['options']} -c role=pg_write_all_data")

    test_overdue_statement_is_cancelled_and_others_are_not(monkeypatch, has_cancel_safe=False)
