"""Tests for the database connections of asgiref's global thread."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
from django.db import InternalError, OperationalError, connection, transaction

from groupqueue.database import failover
from groupqueue.worker.execution.shared_thread import close_broken_connections
from tests.worker.databases import PostgreSQL, as_default, requires_postgresql

pytestmark = requires_postgresql


@pytest.fixture
def database(django_db_blocker: Any) -> Iterator[PostgreSQL]:
    database = PostgreSQL()
    with django_db_blocker.unblock(), as_default(database):
        yield database
    database.drop()


def get_next_session() -> int:
    close_broken_connections()
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_backend_pid()")
        return int(cursor.fetchone()[0])


def test_working_connection_is_kept_until_a_failover(database: PostgreSQL) -> None:
    session = get_next_session()
    assert get_next_session() == session

    with connection.cursor() as cursor:
        cursor.execute("SET default_transaction_read_only = on")
        with pytest.raises(InternalError) as raised:
            cursor.execute("INSERT INTO notes VALUES (1)")
    failover.record_error(raised.value)

    assert get_next_session() != session


def test_lost_transaction_raises_an_error_before_reconnecting(database: PostgreSQL) -> None:
    transaction.set_autocommit(False)
    session = get_next_session()
    database.terminate_session(session)

    with pytest.raises(OperationalError):
        get_next_session()

    assert get_next_session() != session
