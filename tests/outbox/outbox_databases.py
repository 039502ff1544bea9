"""Give a test an outbox on each database server, and behind PgBouncer."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from groupqueue.outbox import queries
from tests.worker.databases import (
    Database,
    MariaDB,
    MySQL,
    PgBouncer,
    PostgreSQL,
    as_default,
    migrate_outbox,
    requires_mariadb,
    requires_mysql,
    requires_pgbouncer,
    requires_postgresql,
)

SERVERS = [
    pytest.param(PostgreSQL, marks=requires_postgresql, id="postgresql"),
    pytest.param(MariaDB, marks=[requires_mariadb, pytest.mark.long], id="mariadb"),
    pytest.param(MySQL, marks=[requires_mysql, pytest.mark.long], id="mysql"),
    pytest.param(
        PgBouncer, marks=[requires_postgresql, requires_pgbouncer, pytest.mark.long], id="pgbouncer"
    ),
]


@pytest.fixture(params=SERVERS)
def database(
    request: pytest.FixtureRequest, django_db_setup: None, django_db_blocker: Any
) -> Iterator[Database]:
    """A database on a server, with the outbox tables."""
    database: Database = request.param()
    queries._database_names.clear()
    try:
        with django_db_blocker.unblock(), as_default(database):
            migrate_outbox()
            yield database
    finally:
        queries._database_names.clear()
        database.drop()
