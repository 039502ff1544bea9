"""Run SQL and migrations, in the test's session or in another one."""

from __future__ import annotations

import contextlib
import sqlite3
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from django.core.management import call_command
from django.db import connection, connections

from groupqueue.outbox.models import OutgoingMessage

TABLE = OutgoingMessage._meta.db_table


def migrate(*target: str, fake: bool = False) -> None:
    call_command("migrate", "groupqueue_outbox", *target, fake=fake, verbosity=0)


def list_indexes() -> set[str]:
    with connection.cursor() as cursor:
        names = connection.introspection.get_constraints(cursor, TABLE)
    return {name for name in names if name.startswith("gq_")}


def run(statement: str) -> list[Any]:
    with connection.cursor() as cursor:
        cursor.execute(statement)
        return list(cursor.fetchall()) if cursor.description else []


@contextlib.contextmanager
def other_session() -> Iterator[Any]:
    other = connections.create_connection("default")
    with contextlib.closing(other), other.cursor() as cursor:
        yield cursor


def in_other_thread(function: Callable[[], Any]) -> Any:
    """Call a function with other database connections, as another process would."""
    with ThreadPoolExecutor(1) as pool:
        future = pool.submit(function)
        pool.submit(connections.close_all)
    return future.result()


@contextlib.contextmanager
def before_statement(text: str, interrupt: Callable[[], object]) -> Iterator[None]:
    """Call a function just before the first write whose SQL or parameters contain a text."""
    is_due = True

    def execute_later(execute: Any, statement: str, values: Any, *rest: Any) -> Any:
        nonlocal is_due
        is_write = any(word in statement for word in ("INSERT", "UPDATE ", "DELETE"))
        if is_due and is_write and text in f"{statement} {values}":
            is_due = False
            interrupt()
        return execute(statement, values, *rest)

    with connection.execute_wrapper(execute_later):
        yield
    assert not is_due, f"no statement contained {text!r}"


@contextlib.contextmanager
def sqlite_locked(mode: str = "IMMEDIATE") -> Iterator[None]:
    """Hold the lock, as a running `once` task does, and don't let this thread wait for it."""
    with connection.cursor() as cursor:
        cursor.execute("PRAGMA journal_mode = DELETE")
        cursor.execute("PRAGMA busy_timeout = 0")
    with contextlib.closing(sqlite3.connect(connection.settings_dict["NAME"])) as other:
        other.execute(f"BEGIN {mode}")
        yield


FUNCTION, TABLE = "groupqueue_outbox_list_groups", OutgoingMessage._meta.db_table


@contextlib.contextmanager
def connected_with(**options: Any) -> Iterator[None]:
    settings, original = connection.settings_dict, connections["default"]
    changed = {"OPTIONS": settings["OPTIONS"] | options, "CONN_MAX_AGE": 0}
    other = connections["default"] = type(original)(settings | changed)
    try:
        yield
    finally:
        other.close()
        other.close_pool()
        connections["default"] = original
