"""Tasks that end in every way, and write a note before and after whatever they do."""

from __future__ import annotations

import contextlib
import sys

from asgiref.sync import sync_to_async
from django.db import IntegrityError, close_old_connections, connection, models, transaction

from groupqueue.tasks import task

TAKEN = 0
"""The number of a note that already exists."""


class Note(models.Model):
    n = models.IntegerField(primary_key=True)

    class Meta:
        app_label = "endings"
        db_table = "notes"

    def __str__(self) -> str:
        return str(self.n)


class Refused(Exception):
    pass


def returns() -> None:
    pass


def raises() -> None:
    raise ValueError


def raises_database_error() -> None:
    Note.objects.create(n=TAKEN)


def catches_database_error() -> None:
    with contextlib.suppress(IntegrityError):
        raises_database_error()


def catches_error_of_raw_sql() -> None:
    with contextlib.suppress(IntegrityError), connection.cursor() as cursor:
        cursor.execute("INSERT INTO notes VALUES (%s)", [TAKEN])


def catches_error_with_savepoint() -> None:
    with contextlib.suppress(IntegrityError), transaction.atomic():
        raises_database_error()


def declines() -> None:
    raise Refused


def declines_after_database_error() -> None:
    catches_database_error()
    raise Refused


def exits() -> None:
    sys.exit(0)


def exits_with_error() -> None:
    sys.exit(1)


def exits_in_atomic() -> None:
    with transaction.atomic():
        sys.exit(0)


def closes_old_connections() -> None:
    close_old_connections()


def work(name: str, number: int, *, writes_after: bool) -> None:
    Note.objects.create(n=number)
    globals()[name]()
    if writes_after:
        Note.objects.create(n=number + 1)


declare = {"max_attempts": 1, "on_error": {Refused: "fail"}}


@task(**declare)
def plain(name: str, number: int, *, writes_after: bool) -> None:
    work(name, number, writes_after=writes_after)


@task(**declare)
async def async_plain(name: str, number: int, *, writes_after: bool) -> None:
    await sync_to_async(work)(name, number, writes_after=writes_after)


@task(once=True, **declare)
def once(name: str, number: int, *, writes_after: bool) -> None:
    work(name, number, writes_after=writes_after)


@task(once=True, **declare)
async def async_once(name: str, number: int, *, writes_after: bool) -> None:
    await sync_to_async(work)(name, number, writes_after=writes_after)
