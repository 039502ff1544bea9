"""Divide the tests into the quick tier, which `make test` runs, and the slow tier.

A test is slow if it is marked `slow` or `long`, or needs a database server. Unless it is marked
`quick`, it is also slow if it uses one of `SLOW_FIXTURES` or is in one of `SLOW_PACKAGES`.

If a long test also runs on another database, its cases for MySQL and MariaDB are `extended`, except
for `MYSQL_TESTS`. MariaDB runs the same code as MySQL, so its cases of those are `extended` too,
except for `MARIADB_TESTS`.
"""

from __future__ import annotations

import pytest

from support.servers import ALL
from tests.worker.databases import requires_mariadb, requires_mysql, requires_postgresql

SLOW_FIXTURES = {
    # Other processes
    "harness",
    "shared_harness",
    "project",
    # Private servers
    "own_server",
    "valkey",
    # Admin pages
    "admin_user",
    "sign_in",
}
SLOW_PACKAGES = (
    "tests/actions/",
    "tests/admin/",
    "tests/benchmarks/",
    "tests/demo/",
    "tests/durable/",
    "tests/fuzz/",
    "tests/management/",
    "tests/proof/",
    "tests/shards/",
    "tests/transport/driver/",
)
SERVER_MARKS = [requires_mariadb.mark, requires_mysql.mark, requires_postgresql.mark]
MYSQL_MARKS = [requires_mariadb.mark, requires_mysql.mark]
MYSQL_TESTS = (
    # The SQL of the outbox, the inbox and the kept rows
    "tests/durable/test_endings.py",
    "tests/durable/test_migrations.py",
    "tests/durable/test_restoring.py",
    "tests/outbox/test_databases.py",
    "tests/outbox/test_inbox.py",
    # Guarantees that have their own implementation for MySQL
    "tests/database/test_database_errors.py::test_missing_column_is_transient_until_migrate_ends",
    "tests/outbox/test_silent_connections.py::test_other_queries_time_out",
    (
        "tests/worker/execution/test_database_sessions.py"
        "::test_interrupted_statement_ends_before_its_group_continues"
    ),
)
"""Prefixes of test ids."""
MARIADB_TESTS = ("tests/outbox/test_databases.py",)


def is_slow(item: pytest.Item) -> bool:
    """Return whether a test belongs to the slow tier."""
    needs_server = any(mark in SERVER_MARKS for mark in item.iter_markers("skipif"))
    if needs_server or item.get_closest_marker("long") or item.get_closest_marker("slow"):
        return True
    if item.get_closest_marker("quick"):
        return False
    has_slow_fixture = not SLOW_FIXTURES.isdisjoint(getattr(item, "fixturenames", ()))
    return has_slow_fixture or item.nodeid.startswith(SLOW_PACKAGES)


def find_extended(items: list[pytest.Item]) -> list[pytest.Item]:
    """Return the cases for MySQL and MariaDB that only repeat another database's."""
    on_mysql = {item for item in items if _needs_mysql(item)}
    covered = {
        _get_function_id(item)
        for item in items
        if item not in on_mysql and not item.get_closest_marker("extended")
    }
    return [
        item
        for item in on_mysql
        if item.get_closest_marker("long")
        and _get_function_id(item) in covered
        and not _is_required(item)
    ]


def _is_required(item: pytest.Item) -> bool:
    is_mariadb = requires_mariadb.mark in item.iter_markers("skipif")
    return item.nodeid.startswith(MARIADB_TESTS if is_mariadb else MYSQL_TESTS)


def _needs_mysql(item: pytest.Item) -> bool:
    return any(mark in MYSQL_MARKS for mark in item.iter_markers("skipif"))


def _get_function_id(item: pytest.Item) -> str:
    return item.nodeid.partition("[")[0]


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Mark the slow tests before `-m` is applied. If nothing was selected, leave them out."""
    for item in find_extended(items):
        item.add_marker("extended")
    for item in items:
        if is_slow(item):
            item.add_marker("slow")
    has_paths = config.args_source is pytest.Config.ArgsSource.ARGS
    if not (has_paths or config.option.markexpr or config.option.keyword or ALL):
        config.option.markexpr = "not slow"
