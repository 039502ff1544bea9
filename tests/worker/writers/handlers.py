"""Handlers that run the steps listed in their payload."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable
from typing import Any

from asgiref.sync import sync_to_async
from django.conf import settings
from django.db import DatabaseError, connection, transaction
from django.db.backends.signals import connection_created
from django.dispatch import receiver

from groupqueue import Delivery, Retry, handler, publish
from tests.worker.project.handlers import CONFIG, traces

thread = threading.local()
[QUEUE] = CONFIG.queues
INSERT = "INSERT INTO notes VALUES (1)"
READ_ONLY = {
    "postgresql": "SET default_transaction_read_only = on",
    "mysql": "SET SESSION TRANSACTION READ ONLY",
}


@receiver(connection_created)
def record_connection(**_: object) -> None:
    if getattr(thread, "has_handled", False):
        traces.record("reconnected")


def execute(sql: str) -> None:
    with connection.cursor() as cursor:
        cursor.execute(sql)


def demote() -> None:
    """Make the existing database sessions read-only, without affecting new sessions."""
    execute(READ_ONLY[connection.vendor])
    if pool := getattr(connection, "pool", None):
        with pool.connection() as other:
            other.execute(READ_ONLY["postgresql"])


def write_wrapped() -> None:
    try:
        execute(INSERT)
    except DatabaseError as error:
        raise LookupError from error


def write_caught() -> None:
    with contextlib.suppress(DatabaseError), transaction.atomic():
        execute(INSERT)
        return
    raise Retry


def write_with_driver() -> None:
    connection.ensure_connection()
    connection.connection.cursor().execute(INSERT)


@transaction.atomic
def write_undone() -> None:
    execute(INSERT)
    transaction.set_rollback(True)


STEPS: dict[str, Callable[[], Any]] = {
    "write": lambda: execute(INSERT),
    "read": transaction.atomic(lambda: execute("SELECT * FROM notes")),
    "publish": transaction.atomic(lambda: publish("note", {}, group="child", queue=QUEUE)),
    "commit": transaction.commit,
    "rollback": transaction.rollback,
    "close": lambda: connection.close(),  # noqa: PLW0108 - the connection of the calling thread
    "toggle": lambda: (connection.set_autocommit(True), connection.set_autocommit(False)),
    "demote": demote,
    "wrapped": write_wrapped,
    "caught": write_caught,
    "driver": write_with_driver,
    "undone": write_undone,
    "driver_commit": lambda: connection.connection.commit(),  # noqa: PLW0108 - as above
}


def run_steps(names: list[str]) -> None:
    for step in names:
        if step in STEPS:
            STEPS[step]()
        else:
            execute(step)


@handler("steps")
def steps(delivery: Delivery) -> None:
    run_steps(delivery.payload["steps"])
    thread.has_handled = True


@handler("steps.async")
async def steps_async(delivery: Delivery) -> None:
    await sync_to_async(steps.function)(delivery)


@handler("steps.once", once=True)
def steps_once(delivery: Delivery) -> None:
    steps.function(delivery)


if settings.TASKS:
    from groupqueue.tasks import task

    @task(queue_name=QUEUE, group="g")
    def write_task() -> None:
        execute(INSERT)

    STEPS["enqueue"] = write_task.enqueue
