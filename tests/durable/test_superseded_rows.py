"""Tests that a superseded task keeps its row until its survivor can stand in for it."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest
from django.db import connections, transaction

from groupqueue import get_queue
from groupqueue.conf import get_config
from groupqueue.core.calls.durable import Change
from groupqueue.core.settlements import Settlement
from groupqueue.outbox.durable import journal
from groupqueue.outbox.durable.rows import KeptRows
from groupqueue.outbox.models import KeptMessage
from groupqueue.tasks import task
from groupqueue.testing import run_until_empty
from groupqueue.transport.connections import get_transport
from tests.durable.conftest import (
    ALL_DATABASES,
    ALL_SERVERS,
    Snapshots,
    count_rows,
    publish_in_overlapping_transactions,
    publish_range,
    relay,
)
from tests.durable.task_handlers import _task_handlers  # noqa: F401 - a fixture
from tests.tasks.job_helpers import plan

PREFIX = get_config("default").prefix
runs: list[object] = []


@task(coalesce=True)
def refresh() -> None:
    runs.append("refresh")


@pytest.fixture(autouse=True)
def _clear_runs() -> None:
    runs.clear()


def read_journal() -> list[Change]:
    return get_queue().run(journal.read_journal(KeptRows("default", "default"), PREFIX))


@ALL_DATABASES
@pytest.mark.parametrize("order", ["stale first", "stale last", "together"])
def test_calls_without_once_do_not_delete_each_others_rows(
    snapshots: Snapshots, order: str
) -> None:
    publish_in_overlapping_transactions(snapshots, lambda _: refresh.enqueue())
    plan()
    [stale] = read_journal()
    snapshots.flush()
    relay()
    plan()
    [current] = read_journal()
    assert (stale.message_id, stale.detail.decode()) == (
        current.detail.decode(),
        current.message_id,
    )
    pages = {
        "stale first": [[stale], [current]],
        "stale last": [[current], [stale]],
        "together": [[stale, current]],
    }

    for page in pages[order]:
        journal.apply_changes(KeptRows("default", "default"), page)
    snapshots.flush()
    relay()
    run_until_empty()
    relay()

    assert (runs, count_rows()) == (["refresh"], (0, 0))


@ALL_DATABASES
def test_chain_of_superseded_rows_is_deleted_at_once() -> None:
    results = [refresh.enqueue() for _ in range(40)]  # This takes two rounds.
    plan()

    relay()

    assert [row.message_id for row in KeptMessage.objects.all()] == [results[-1].id]
    assert (count_rows(), read_journal()) == ((0, 1), [])


@ALL_SERVERS
def test_row_outlasts_a_survivor_whose_row_is_being_deleted() -> None:
    first, second = (refresh.enqueue().id for _ in range(2))
    relay()
    rows = KeptRows("default", "default")

    with ThreadPoolExecutor(1) as pool:
        with transaction.atomic():
            assert rows.delete_superseded({first: second}) == set()
            waiting_ids = pool.submit(rows.delete_superseded, {second: first})
        pool.submit(connections.close_all)

    assert (waiting_ids.result(), count_rows()) == ({second}, (0, 1))


def test_superseded_row_waits_for_a_survivor_without_a_row() -> None:
    refresh.enqueue()
    survivor = refresh.enqueue()
    relay()
    KeptMessage.objects.filter(message_id=survivor.id).delete()  # A stalled sender repeated it.
    [call] = plan()
    publish_range(1)

    assert get_queue().purge("group") == 1  # The waiting entry fails no action.
    assert count_rows() == (0, 1)

    get_transport().settle(Settlement.ack(call.leases[0].lease))
    relay()
    relay()  # The shard has now forgotten the survivor.
    assert (count_rows(), read_journal()) == ((0, 0), [])
