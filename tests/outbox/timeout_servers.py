"""The database servers and poolers on which query timeouts are tested."""

from __future__ import annotations

import pytest

from support.databases import find_program
from tests.worker.databases import (
    MariaDB,
    MySQL,
    PgBouncer,
    PostgreSQL,
    requires_mariadb,
    requires_mysql,
    requires_postgresql,
)

SERVERS = [
    pytest.param(PostgreSQL, marks=requires_postgresql),
    pytest.param(MariaDB, marks=[requires_mariadb, pytest.mark.long]),
    pytest.param(MySQL, marks=[requires_mysql, pytest.mark.long]),
]


requires_pgbouncer = pytest.mark.skipif(not find_program("pgbouncer"), reason="No PgBouncer")


PGBOUNCER = pytest.param(
    PgBouncer, marks=[requires_postgresql, requires_pgbouncer, pytest.mark.long]
)
