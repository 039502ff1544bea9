"""Tests that a cancelled task stays cancelled when Redis loses its data."""

from __future__ import annotations

import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from django.db import connection, transaction

from groupqueue import BulkJob, HaltFilter, JSONCodec, get_queue
from groupqueue.core import calls
from groupqueue.core.operations import cancellation
from groupqueue.core.operations.bulk_runner import run_job
from groupqueue.exceptions import GroupQueueError, TaskCancelled
from groupqueue.outbox.senders.commit import CommitSender
from groupqueue.tasks import cancel, progress, raise_if_cancelled
from groupqueue.testing import run_until_empty
from groupqueue.transport.connections import get_transport
from support.servers import wait_until
from tests.durable.conftest import (
    ALL_DATABASES,
    ALL_SERVERS,
    ON_POSTGRESQL,
    Snapshots,
    count_rows,
    relay,
    unavailable,
)
from tests.durable.sql_helpers import sqlite_locked
from tests.durable.task_handlers import _task_handlers  # noqa: F401 - a fixture
from tests.management.conftest import run_cli
from tests.shards.conftest import group_in_shard, reshard
from tests.tasks import shop
from tests.tasks.conftest import Define, define  # noqa: F401


def enqueue_three() -> list[Any]:
    return [shop.charge.enqueue(17, cents) for cents in range(3)]


def assert_only_others_run(index: int = 1) -> None:
    relay()
    run_until_empty()
    assert shop.calls == [(17, cents) for cents in range(3) if cents != index]
    assert count_rows() == (0, 0)


def is_asked_to_stop(lease: Any) -> bool:
    transport = get_transport()
    report = calls.tasks.report_task(transport.prefix, lease, 0, b"", retention_ms=0)
    return transport.perform(report)


@ALL_DATABASES
@pytest.mark.parametrize("index", [1, 2])
@pytest.mark.parametrize("row", ["unsent", "sent", "sent and lost", "kept", "kept and lost"])
def test_cancelled_task_is_not_restored(
    snapshots: Snapshots, monkeypatch: pytest.MonkeyPatch, row: str, index: int
) -> None:
    with monkeypatch.context() as patch:
        if row == "unsent":
            patch.setattr(CommitSender, "send", lambda *_: {})
        results = enqueue_three()
    if row.startswith("kept"):
        relay()
    assert count_rows() == ((0, 3) if row.startswith("kept") else (3, 0))
    if row.endswith("lost"):
        snapshots.flush()

    assert cancel(results[index].id)

    assert sum(count_rows()) == 2
    results[index].refresh()
    assert results[index].errors[-1].exception_class_path.endswith(".TaskCancelled")
    if index == 1:
        snapshots.flush()
    assert_only_others_run(index)


@pytest.mark.parametrize("until", ["mark_migrating", "seal", "unpack"])
def test_unsent_task_is_cancelled_during_resharding(
    monkeypatch: pytest.MonkeyPatch, until: str
) -> None:
    charge = shop.charge.using(group=group_in_shard(1, 2))
    charge.enqueue(17, 0)
    with monkeypatch.context() as patch:
        patch.setattr(CommitSender, "send", lambda *_: {})
        unsent, _ = (charge.enqueue(17, cents) for cents in (1, 2))
    reshard(2, until=until)

    assert cancel(unsent.id)

    reshard(2)
    assert_only_others_run()


@ALL_SERVERS
def test_loss_during_the_callers_transaction_does_not_undo_it(snapshots: Snapshots) -> None:
    results = enqueue_three()

    with transaction.atomic():
        assert cancel(results[1])
        snapshots.flush()
        transaction.set_rollback(True)

    assert_only_others_run()


@ON_POSTGRESQL
def test_callers_transaction_may_hold_the_last_connection_of_a_pool(snapshots: Snapshots) -> None:
    results = enqueue_three()
    connection.close()
    connection.settings_dict["CONN_MAX_AGE"] = 0
    connection.settings_dict["OPTIONS"]["pool"] = {"min_size": 1, "max_size": 1, "timeout": 10}

    try:
        with transaction.atomic():
            assert cancel(results[1])
            snapshots.flush()
    finally:
        connection.close()
        connection.close_pool()
        del connection.settings_dict["OPTIONS"]["pool"]

    assert_only_others_run()


@ON_POSTGRESQL
def test_uncommitted_row_stays_cancelled_after_a_loss(snapshots: Snapshots) -> None:
    with transaction.atomic():
        assert cancel(enqueue_three()[1].id)
        snapshots.flush()

    assert sum(count_rows()) == 2
    assert_only_others_run()


def test_row_of_a_task_that_has_stopped_is_deleted(monkeypatch: pytest.MonkeyPatch) -> None:
    result = shop.charge.enqueue(17)
    monkeypatch.setattr(shop, "charge_hooks", [lambda: cancel(result), raise_if_cancelled])

    assert run_until_empty().processed == 0

    assert count_rows() == (0, 0)


@pytest.mark.parametrize("is_kept", [False, True])
def test_task_that_was_asked_to_stop_is_not_restored(
    snapshots: Snapshots, *, is_kept: bool
) -> None:
    results = enqueue_three()
    if is_kept:
        relay()
    assert get_transport().claim("worker", 3600)

    assert not cancel(results[0])

    snapshots.flush()
    assert_only_others_run(0)


def test_group_continues_behind_a_task_that_was_asked_to_stop() -> None:
    first = shop.charge.enqueue(17, 0)
    lease = get_transport().claim("worker", 3600)
    assert lease
    assert not cancel(first)
    for cents in (1, 2):
        shop.charge.enqueue(17, cents)
    relay()
    assert run_until_empty().processed == 0

    get_transport().recover("worker", 0, is_dead=True)

    assert_only_others_run(0)
    assert not get_queue().check_integrity().faults


def test_nothing_changes_while_the_database_is_unavailable() -> None:
    results = enqueue_three()

    with unavailable(), pytest.raises(GroupQueueError):
        cancel(results[1])

    assert get_queue().peek("order:17").depth == 3


def test_messages_that_a_job_cancels_are_not_restored(snapshots: Snapshots) -> None:
    enqueue_three()
    queue = get_queue()
    job_id = queue.submit(BulkJob(kind="cancel", filter=HaltFilter(topic=shop.charge.module_path)))

    queue.run(run_job(queue.shards, JSONCodec(), job_id, "worker"))

    snapshots.flush()
    assert (relay(), count_rows()) == (0, (0, 0))


# SQLite's write lock


@pytest.mark.parametrize("mode", ["IMMEDIATE", "EXCLUSIVE"])
@pytest.mark.parametrize("is_operator", [False, True])
def test_running_task_is_asked_to_stop_while_it_holds_the_lock(
    snapshots: Snapshots, mode: str, *, is_operator: bool
) -> None:
    results = enqueue_three()
    lease = get_transport().claim("worker", 3600)

    with sqlite_locked(mode):
        for _ in range(2):
            if is_operator:
                assert run_cli("cancel", results[0].id, "--yes").code == 0
            else:
                assert not cancel(results[0].id)

    assert is_asked_to_stop(lease)
    relay()  # This saves the request.
    snapshots.flush()
    assert_only_others_run(0)


@pytest.mark.parametrize("mode", ["IMMEDIATE", "EXCLUSIVE"])
def test_waiting_task_is_not_cancelled_without_the_lock(mode: str) -> None:
    results = enqueue_three()
    get_transport().claim("worker", 3600)

    with sqlite_locked(mode), pytest.raises(GroupQueueError):
        cancel(results[1])

    assert get_queue().peek("order:17").depth == 3


def test_once_task_stops_and_its_cancellation_is_saved_before_cancel_returns(
    snapshots: Snapshots,
    monkeypatch: pytest.MonkeyPatch,
    define: Define,  # noqa: F811
) -> None:
    def wait_for_request() -> bool:
        has_started.set()
        raise_if_cancelled()
        return False

    def work() -> None:
        with contextlib.closing(connection):
            run_until_empty()

    has_started = threading.Event()
    monkeypatch.setattr(progress, "CHECK_SECONDS", 0)
    source = "@task(once=True)\ndef job(): wait_until(condition, 'the request')"
    result = define(source, wait_until=wait_until, condition=wait_for_request).job.enqueue()
    with connection.cursor() as cursor:
        cursor.execute("PRAGMA busy_timeout = 60000")

    with ThreadPoolExecutor(1) as pool:
        worker = pool.submit(work)
        assert has_started.wait(60)
        assert not cancel(result)
        assert count_rows() == (0, 0)
        worker.result()

    result.refresh()
    assert (result.errors[-1].exception_class, result.attempts) == (TaskCancelled, 1)
    snapshots.flush()
    assert relay() == 0
    assert run_until_empty().processed == 0


def test_loss_between_the_request_and_saving_it_does_not_revive_the_task(
    snapshots: Snapshots, monkeypatch: pytest.MonkeyPatch
) -> None:
    def ask_and_lose(prefix: str, request: Any) -> Any:
        status = yield from ask_to_stop(prefix, request)
        snapshots.flush()
        return status

    results = enqueue_three()
    relay()
    get_transport().claim("worker", 3600)
    ask_to_stop = cancellation.ask_to_stop
    monkeypatch.setattr(cancellation, "ask_to_stop", ask_and_lose)

    cancel(results[0])

    assert_only_others_run(0)
