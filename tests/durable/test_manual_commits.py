"""With autocommit off, a command that finishes a job leaves the transaction to its caller."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import pytest
from django.db import connection, transaction

from groupqueue import BulkJob, DeadLetterFilter, HaltFilter, get_queue, publish
from tests.durable.conftest import (
    ALL_DATABASES,
    ALL_SERVERS,
    ON_POSTGRESQL,
    count_rows,
    payloads,
    publish_range,
    relay,
)
from tests.management.conftest import run_cli


def leave_rows_in_outbox() -> None:
    with transaction.atomic():
        publish_range(3)
        connection.run_on_commit.clear()


@contextlib.contextmanager
def manual_commits() -> Iterator[None]:
    connection.set_autocommit(False)
    try:
        yield
    finally:
        connection.rollback()
        connection.set_autocommit(True)


@contextlib.contextmanager
def uncommitted_write() -> Iterator[None]:
    """Check that a write stays pending: it's visible after the block, and can be rolled back."""

    def count_drafts() -> int:
        with connection.cursor() as cursor:
            cursor.execute("SELECT COUNT(*) FROM drafts")
            return int(cursor.fetchone()[0])

    with connection.cursor() as cursor:
        cursor.execute("CREATE TABLE drafts (number integer)")
    with manual_commits():
        with connection.cursor() as cursor:
            cursor.execute("INSERT INTO drafts VALUES (1)")
        yield
        assert count_drafts() == 1
    assert count_drafts() == 0


@ALL_DATABASES
def test_cancellation_covers_the_outbox() -> None:
    leave_rows_in_outbox()

    with manual_commits():
        result = run_cli("cancel-topic", "t", "--yes")
    assert (result.code, "outbox" in result.stderr) == (0, False)
    relay()

    assert (payloads(), count_rows()) == ([], (0, 0))


@ALL_SERVERS
def test_cancellation_does_not_commit() -> None:
    leave_rows_in_outbox()

    with uncommitted_write():
        result = run_cli("cancel-topic", "t", "--yes")
    assert (result.code, "outbox" in result.stderr) == (0, False)
    relay()

    assert (payloads(), count_rows()) == ([], (0, 0))


def test_outbox_is_left_while_the_caller_has_sqlites_write_lock() -> None:
    leave_rows_in_outbox()

    with uncommitted_write():
        result = run_cli("cancel-topic", "t", "--yes")

    assert "still in the outbox" in result.stderr
    assert count_rows() == (3, 0)


@ON_POSTGRESQL
@pytest.mark.parametrize(
    ("kind", "command"),
    [
        ("cancel", "start"),
        ("cancel", "resume-topic t"),
        ("cancel", "rate 5/s"),
        ("redrive", "purge dead --yes"),
        ("redrive", "purge --all --yes"),
        ("drop", "redrive --all"),
    ],
)
def test_finishing_an_earlier_job_does_not_commit(kind: str, command: str) -> None:
    queue = get_queue()
    queue.skip("dead", publish("other", 1, group="dead"))
    publish_range(1)
    queue.stop()
    queue.pause_topic("t")
    selection = HaltFilter(topic="t") if kind == "cancel" else DeadLetterFilter()
    queue.submit(BulkJob(kind=kind, filter=selection))

    with uncommitted_write():
        assert run_cli(*command.split()).code in (0, 1)

    assert [(job.state, job.done) for job in queue.jobs()] == [("done", 1)]
