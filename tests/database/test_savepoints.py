"""With autocommit off, a call's savepoint is released, and a lost transaction is reported."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from django.db import Error, OperationalError, connection, connections, transaction
from django.db.transaction import TransactionManagementError

from groupqueue.database.savepoints import Savepoints
from tests.worker import databases

POSTGRESQL = pytest.param(databases.PostgreSQL, marks=databases.requires_postgresql)
MYSQL = [
    pytest.param(databases.MariaDB, marks=[databases.requires_mariadb, pytest.mark.long]),
    pytest.param(databases.MySQL, marks=[databases.requires_mysql, pytest.mark.long]),
]
ALL = pytest.mark.parametrize("manual", [databases.SQLite, POSTGRESQL, *MYSQL], indirect=True)


@pytest.fixture
def manual(request: Any, tmp_path: Path, django_db_blocker: Any) -> Iterator[None]:
    """Turn autocommit off, for a database with a table `counts`."""
    database = request.param(*([tmp_path] if request.param is databases.SQLite else []))
    with django_db_blocker.unblock(), databases.as_default(database):
        execute("CREATE TABLE counts (n integer PRIMARY KEY)")
        transaction.set_autocommit(False)
        yield
        transaction.rollback()
        transaction.set_autocommit(True)
    database.drop()


def execute(query: str) -> list[Any]:
    with connection.cursor() as cursor:
        cursor.execute(query)
        return [row[0] for row in cursor.fetchall()] if cursor.description else []


def insert(number: int) -> None:
    execute(f"INSERT INTO counts VALUES ({number:d})")


def read() -> list[int]:
    return execute("SELECT n FROM counts ORDER BY n")


@ALL
@pytest.mark.usefixtures("manual")
@pytest.mark.parametrize("is_broken", [False, True])
def test_savepoint_is_released(*, is_broken: bool) -> None:
    insert(1)
    queries: list[str] = []

    def record(run: Any, query: str, *arguments: Any) -> Any:
        queries.append(query)
        return run(query, *arguments)

    with connection.execute_wrapper(record), Savepoints():
        insert(2)
        connection.needs_rollback = is_broken

    assert read() == [1, 2][: 2 - is_broken]
    with pytest.raises(Error):
        execute(f"RELEASE {queries[0]}")


@ALL
@pytest.mark.usefixtures("manual")
def test_writes_roll_back_with_a_caller_that_has_not_written() -> None:
    for number in range(2):
        with Savepoints() as savepoints:
            insert(number)
            savepoints.release()

    transaction.rollback()

    assert read() == []


@ALL
@pytest.mark.usefixtures("manual")
def test_call_may_commit_and_write_again() -> None:
    insert(1)
    with Savepoints() as savepoints:
        transaction.commit()
        insert(2)
        savepoints.release()

    transaction.commit()

    assert read() == [1, 2]


@ALL
@pytest.mark.usefixtures("manual")
def test_no_transaction_is_open_after_a_call_that_ends_with_a_commit() -> None:
    with Savepoints() as savepoints:
        insert(1)
        transaction.commit()
        savepoints.release()

    transaction.set_autocommit(True)  # PostgreSQL's drivers refuse this in a transaction.

    assert read() == [1]


@pytest.mark.parametrize("manual", MYSQL, indirect=True)
@pytest.mark.usefixtures("manual")
def test_deadlock_on_mysql_is_raised_to_the_caller() -> None:
    insert(1)
    rival = connections.create_connection("default")
    rival.inc_thread_sharing()
    rival.set_autocommit(False)
    # MySQL rolls back the transaction that has written less.
    rival.cursor().executemany("INSERT INTO counts VALUES (%s)", [[n] for n in range(2, 50)])
    waiter = threading.Thread(target=rival.cursor().execute, args=["INSERT INTO counts VALUES (1)"])

    with Savepoints() as savepoints:
        waiter.start()
        with contextlib.suppress(OperationalError):
            insert(2)
        waiter.join()
        rival.close()
        with pytest.raises(TransactionManagementError, match="ended the transaction"):
            savepoints.release()

    assert not savepoints.is_intact()
