"""Run SQL and migrations, in the test's session or in another one."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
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
