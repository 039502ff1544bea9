"""Use the outbox's databases outside the caller's transactions and Django's pool."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

from django.db import Error, connections

T = TypeVar("T")


def run(function: Callable[[], T], databases: Sequence[str]) -> T:
    """Call a function in a temporary thread, because Django gives each its own connections."""

    def call() -> T:
        for using in databases:
            configure(using)
        try:
            return function()
        finally:
            connections.close_all()

    with ThreadPoolExecutor(1, "groupqueue-action") as pool:
        return pool.submit(call).result()


def run_with_new_snapshot(function: Callable[[], T], databases: Sequence[str]) -> T:
    """Call a function that must see the latest commits, even under REPEATABLE READ."""
    can_connect = can_bypass_transactions(databases) and all(map(are_supported, databases))
    if can_connect and any(map(_may_have_old_snapshot, databases)):
        return run(function, databases)
    return function()


def configure(using: str) -> None:
    """Make this thread's next connection commit each statement, and bypass Django's pool.

    Requests may be holding, or waiting for, the pool's last connection.
    """
    connection = connections[using]
    if connection.connection is None:
        # Copy the settings, because other threads share the original dictionaries.
        settings = connections.settings[using]
        options = {name: value for name, value in settings["OPTIONS"].items() if name != "pool"}
        connection.settings_dict = {**settings, "AUTOCOMMIT": True, "OPTIONS": options}


def are_supported(using: str) -> bool:
    """Return whether a connection from `configure` can work alongside the project's."""
    connection = connections[using]
    pool = connection.settings_dict["OPTIONS"].get("pool")
    # These options can supply credentials that only the pool has, such as an expiring token.
    if isinstance(pool, dict) and ("connection_class" in pool or "conninfo" in pool):
        return False
    return connection.vendor != "sqlite"  # SQLite allows one writer at a time.


def has_manual_commits(using: str) -> bool:
    """Return whether the project has turned autocommit off, without opening a connection."""
    connection = connections[using]
    if connection.in_atomic_block:  # atomic() only commits if autocommit was on when it began.
        return not connection.commit_on_exit
    if connection.connection is None:
        return not connection.settings_dict["AUTOCOMMIT"]
    return not connection.autocommit


def can_bypass_transactions(databases: Sequence[str]) -> bool:
    """Return whether transactions are open, and other connections can write in spite of them."""
    busy = [connections[using] for using in databases if connections[using].in_atomic_block]
    for connection in busy:
        if connection.vendor == "sqlite":  # SQLite allows one writer at a time.
            return False
        # A TestCase never commits, so other connections can't see its rows.
        if getattr(connection.atomic_blocks[0], "_from_testcase", False):
            return False
    return bool(busy)


def _may_have_old_snapshot(using: str) -> bool:
    connection = connections[using]
    # With autocommit off, the caller's own rows aren't tracked. Only its connection can find them.
    if not connection.in_atomic_block or has_manual_commits(using):
        return False
    if connection.vendor == "mysql":  # None stands for the server's default.
        return getattr(connection, "isolation_level", None) != "read committed"
    # The level may come from the server, or have been set for this transaction only.
    try:
        with connection.cursor() as cursor:
            cursor.execute("SHOW transaction_isolation")
            (level,) = cursor.fetchone()
    except Error:  # The caller's own query will report this.
        return False
    return bool(level != "read committed")
