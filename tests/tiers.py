"""Divide the tests into the quick tier, which `make test` runs, and the slow tier.

A test is slow if it is marked `slow` or `long`, or needs a database server. Unless it is marked
`quick`, it is also slow if it uses one of `SLOW_FIXTURES` or is in one of `SLOW_PACKAGES`.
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


def is_slow(item: pytest.Item) -> bool:
    """Return whether a test belongs to the slow tier."""
    needs_server = any(mark in SERVER_MARKS for mark in item.iter_markers("skipif"))
    if needs_server or item.get_closest_marker("long") or item.get_closest_marker("slow"):
        return True
    if item.get_closest_marker("quick"):
        return False
    has_slow_fixture = not SLOW_FIXTURES.isdisjoint(getattr(item, "fixturenames", ()))
    return has_slow_fixture or item.nodeid.startswith(SLOW_PACKAGES)


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Mark the slow tests before `-m` is applied. If nothing was selected, leave them out."""
    for item in items:
        if is_slow(item):
            item.add_marker("slow")
    has_paths = config.args_source is pytest.Config.ArgsSource.ARGS
    if not (has_paths or config.option.markexpr or config.option.keyword or ALL):
        config.option.markexpr = "not slow"
