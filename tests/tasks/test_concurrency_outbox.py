"""Tests for many publishers that share the group of a task with `concurrency`."""

from __future__ import annotations

import pytest
from django.db import connection, transaction
from django.test.utils import CaptureQueriesContext

from groupqueue import get_queue
from groupqueue.outbox import queries
from groupqueue.outbox.senders import keeping
from groupqueue.tasks import enqueue_many
from groupqueue.testing import run_until_empty
from tests.configuration import configure_queue
from tests.durable.conftest import Snapshots, count_rows, relay
from tests.outbox.row_helpers import unsent
from tests.tasks.job_helpers import GROUP


@pytest.fixture
def jobs(transactional_db, default_client, settings, define):
    configure_queue(settings, OUTBOX=True, DURABLE=True)
    return define("@task(concurrency=2)\ndef job(n): calls.append(n)")


def test_publisher_sends_only_its_own_rows(jobs, default_client) -> None:
    jobs.job.enqueue(0)
    relay()
    with unsent():
        jobs.job.enqueue(1)
    with transaction.atomic():  # A later row is sent first.
        transaction.on_commit(lambda: jobs.job.enqueue(3))
        jobs.job.enqueue(2)
    snapshots = Snapshots(default_client)
    saved = snapshots.save()

    for number in range(4, 20):
        with CaptureQueriesContext(connection) as captured:
            jobs.job.enqueue(number)
        assert len(captured) == 2
    assert count_rows() == (19, 1)

    relay()
    assert count_rows() == (0, 20)
    snapshots.restore(saved)
    jobs.job.enqueue(20)
    run_until_empty()
    assert sorted(jobs.calls) == list(range(21))


def test_publisher_moves_rows_that_pile_up(jobs) -> None:
    with unsent():
        enqueue_many(jobs.job, [(0,)] * keeping.MAX_UNORDERED_ROWS)

    jobs.job.enqueue(1)

    assert count_rows() == (0, keeping.MAX_UNORDERED_ROWS + 1)


def test_paused_key_loses_no_call(jobs, default_client) -> None:
    jobs.job.enqueue(0)
    with unsent():
        jobs.job.enqueue(1)
    get_queue().pause(GROUP)
    jobs.job.enqueue(2)
    relay()
    default_client.flushdb()
    relay()

    assert run_until_empty().processed == 0
    get_queue().resume(GROUP)
    run_until_empty()
    assert sorted(jobs.calls) == [0, 1, 2]


def test_rows_with_equal_positions_are_kept(jobs, default_client) -> None:
    """If the server's clock is behind the tail's position, each publisher gets the next one."""
    ids = [jobs.job.enqueue(number).id for number in range(3)]
    key = f"{get_queue().prefix}:kept:{queries.get_database_name('default')}"
    default_client.hset(key, mapping=dict.fromkeys(ids, default_client.hget(key, ids[0])))

    relay()

    assert count_rows() == (0, 3)
