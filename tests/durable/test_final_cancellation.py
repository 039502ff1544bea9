"""Tests that a `once` task never takes effect after `cancel()` has returned True."""

from __future__ import annotations

import contextlib
import datetime
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest import mock

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.db import OperationalError, connection, transaction
from django.utils import timezone

from groupqueue import Retry, get_queue
from groupqueue.exceptions import ServerUnavailable, TaskCancelled, UnknownTask
from groupqueue.outbox.durable.rows import KeptRows
from groupqueue.outbox.inbox import queries as inbox_queries
from groupqueue.outbox.inbox import removals
from groupqueue.outbox.inbox.pruning import InboxPruner
from groupqueue.outbox.models import InboxRecord, KeptMessage
from groupqueue.outbox.queries import get_group_key
from groupqueue.outbox.senders.sent_rows import SentRowKeeper
from groupqueue.queues import cancellation, inbox_cancellation
from groupqueue.queues.cancellation import CancelStatus
from groupqueue.tasks import acancel, cancel, task
from groupqueue.testing import run_until_empty
from groupqueue.transport.connections import get_transport
from groupqueue.worker.execution import executor
from support.servers import wait_until
from tests.durable.conftest import (
    ALL_DATABASES,
    ALL_SERVERS,
    ON_POSTGRESQL,
    Configure,
    Snapshots,
    count_rows,
    relay,
)
from tests.durable.sql_helpers import (
    before_statement,
    connected_with,
    in_other_thread,
    other_session,
    run,
    sqlite_locked,
)
from tests.durable.task_handlers import _task_handlers  # noqa: F401 - a fixture
from tests.management.conftest import run_cli
from tests.shards.conftest import group_in_shard
from tests.tasks.job_helpers import get_status, plan

hooks: list[Callable[[], object]] = []
"""The next calls each run one of these first."""


@pytest.fixture(autouse=True)
def _clear_hooks() -> None:
    hooks.clear()


def write_note(number: int) -> None:
    if hooks:
        hooks.pop(0)()
    run(f"INSERT INTO notes VALUES ({number:d})")


def read_notes() -> list[int]:
    return [number for (number,) in run("SELECT n FROM notes")]


@task(group="account", once=True, max_attempts=2, on_exhausted="halt")
def book(number: int) -> None:
    write_note(number)


@task(group="account", once=True)
async def async_book(number: int) -> None:
    await sync_to_async(write_note)(number)


@task(group="account", once=True, result_retention=0)
def forgetful_book(number: int) -> None:
    write_note(number)


@task(group="account", once=True, coalesce=True)
def merging_book(number: int) -> None:
    write_note(number)


@task(group="account", once=True, coalesce=True)
async def async_merging_book(number: int) -> None:
    await sync_to_async(write_note)(number)


@task(once=True, max_attempts=1, on_exhausted="dead_letter")
def fragile_book(number: int) -> None:
    write_note(number)


@task(once=True, dedup_key="{number}")
def unique_book(number: int) -> None:
    write_note(number)


@task(group="account")
def plain_book(number: int) -> None:
    write_note(number)


def fail() -> None:
    raise Retry(delay=3600)


def drain() -> list[int]:
    """Run everything that can ever run, and return the committed notes."""
    relay()
    run_until_empty(advance_parked=True, raise_errors=False)
    relay()
    assert count_rows() == (0, 0)
    return read_notes()


def assert_is_cancelled(result: Any) -> None:
    result.refresh()
    assert (result.status, result.errors[-1].exception_class) == ("FAILED", TaskCancelled)


@ALL_DATABASES
@pytest.mark.parametrize("job", [book, async_book], ids=["sync", "async"])
def test_failover_does_not_undo_it(snapshots: Snapshots, job: Any) -> None:
    result = job.enqueue(1)
    job.enqueue(2)
    replica = snapshots.save()

    assert (cancel if job is book else async_to_sync(acancel))(result)

    snapshots.restore(replica)
    assert drain() == [2]
    assert_is_cancelled(result)


@pytest.mark.parametrize("state", ["retrying", "halted", "delayed", "without a result"])
@pytest.mark.parametrize("is_repeated", [False, True])
def test_failover_does_not_undo_it_wherever_the_task_waits(
    snapshots: Snapshots, state: str, *, is_repeated: bool
) -> None:
    tomorrow = timezone.now() + datetime.timedelta(days=1)
    jobs = {"delayed": book.using(run_after=tomorrow), "without a result": forgetful_book}
    result = jobs.get(state, book).enqueue(1)
    if state in ("retrying", "halted"):
        hooks.extend([fail, fail] if state == "halted" else [fail])
        run_until_empty(raise_errors=False, advance_parked=state == "halted")
        assert (hooks, get_queue().snapshot().halted) == ([], state == "halted")
    replica = snapshots.save()

    assert cancel(result)

    snapshots.restore(replica)
    InboxRecord.objects.update(seen_ms=0)
    get_queue().run(InboxPruner("default", "default").full_pass())
    if is_repeated:
        assert cancel(result)
    elif state == "halted":
        get_queue().retry("account")
    elif state == "delayed":
        assert get_queue().reschedule(result.id, delay=0)
    book.enqueue(2)
    assert drain() == [2]


def test_operators_cancellation_is_final_too(snapshots: Snapshots) -> None:
    result = book.enqueue(1)
    replica = snapshots.save()

    assert "Cancelled" in run_cli("cancel", result.id, "--yes").stdout

    snapshots.restore(replica)
    assert drain() == []


def test_operator_learns_that_the_task_has_committed(snapshots: Snapshots) -> None:
    result = book.enqueue(1)
    before_run = snapshots.save()
    run_until_empty()
    snapshots.restore(before_run)

    assert not cancel(result)
    assert "too late" in run_cli("cancel", result.id, "--yes").stdout

    assert (get_queue().peek("account").depth, read_notes()) == (0, [1])


def test_task_that_this_process_cannot_import_is_recorded(snapshots: Snapshots) -> None:
    result = book.enqueue(1)
    replica = snapshots.save()

    with mock.patch("groupqueue.tasks.running.load_task", side_effect=UnknownTask("old code")):
        assert cancel(result.id)

    snapshots.restore(replica)
    assert drain() == []


def test_other_tasks_get_no_record() -> None:
    assert cancel(plain_book.enqueue(1))

    assert not InboxRecord.objects.exists()


def test_dead_letter_can_still_be_redriven() -> None:
    hooks.append(fail)
    result = fragile_book.enqueue(1)
    run_until_empty(raise_errors=False)

    assert not cancel(result)

    assert run_cli("redrive", "--all").code == 0
    assert drain() == [1]


@ALL_DATABASES
@pytest.mark.parametrize("job", [book, forgetful_book], ids=["result", "no result"])
def test_it_can_be_repeated_if_the_record_was_not_written(snapshots: Snapshots, job: Any) -> None:
    result = job.enqueue(1)
    replica = snapshots.save()
    outage = mock.patch.object(removals, "_insert_missing", side_effect=OperationalError("down"))
    with outage, pytest.raises(ServerUnavailable, match="cancel it again"):
        cancel(result)

    assert cancel(result)

    snapshots.restore(replica)
    assert drain() == []


# Running calls


@ALL_SERVERS
def test_running_call_whose_lease_was_lost_is_rolled_back(snapshots: Snapshots) -> None:
    def lose_and_cancel() -> None:
        snapshots.flush()
        outcomes.append(in_other_thread(lambda: cancel(result)))

    outcomes: list[bool] = []
    result = book.enqueue(1)
    hooks.append(lose_and_cancel)
    [call] = plan()

    executor.run(call)

    assert (outcomes, drain()) == ([True], [])


@ALL_SERVERS
def test_running_call_that_keeps_its_lease_may_finish() -> None:
    outcomes: list[bool] = []
    result = book.enqueue(1)
    hooks.append(lambda: outcomes.append(in_other_thread(lambda: cancel(result))))

    assert (drain(), outcomes) == ([1], [False])


@ALL_SERVERS
def test_call_that_is_committing_is_not_waited_for(
    snapshots: Snapshots, monkeypatch: pytest.MonkeyPatch
) -> None:
    def cancel_in_transaction() -> None:
        with transaction.atomic():
            outcomes.append(cancel(result))
            write_note(2)

    def record_and_stall(*arguments: Any) -> None:
        record(*arguments)
        snapshots.flush()
        in_other_thread(cancel_in_transaction)

    outcomes: list[bool] = []
    record = inbox_queries.record
    monkeypatch.setattr(inbox_queries, "record", record_and_stall)
    monkeypatch.setattr(inbox_cancellation, "MAX_WAIT_SECONDS", 0)
    result = book.enqueue(1)
    [call] = plan()

    executor.run(call)

    assert (outcomes, sorted(read_notes())) == ([False], [1, 2])


@ALL_SERVERS
def test_call_that_commits_during_the_cancellation_wins(snapshots: Snapshots) -> None:
    result = book.enqueue(1)
    [call] = plan()
    snapshots.flush()

    with before_statement("cancelled", lambda: in_other_thread(lambda: executor.run(call))):
        assert not cancel(result)

    assert read_notes() == [1]


@ON_POSTGRESQL
@pytest.mark.parametrize("level", ["REPEATABLE_READ", "SERIALIZABLE"])
@pytest.mark.parametrize(("job", "ending"), [(book, "cancelled"), (merging_book, "withdrawn")])
def test_simultaneous_cancellations_succeed_at_any_isolation_level(
    job: Any, ending: str, level: str
) -> None:
    def cancel_first() -> None:
        assert in_other_thread(lambda: cancel(result))

    result = job.enqueue(1)

    with (
        connected_with(isolation_level=connection.Database.IsolationLevel[level]),
        before_statement(ending, cancel_first),
    ):
        assert cancel(result)

    assert drain() == []


@ON_POSTGRESQL
def test_row_can_be_deleted_twice_if_the_servers_default_is_repeatable_read(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def cancel_in_new_session() -> bool:
        run("SET default_transaction_isolation = 'repeatable read'")
        return cancel(result)

    monkeypatch.setattr("groupqueue.outbox.failures.BATCH_TIMEOUT_SECONDS", None)
    result = book.enqueue(1)
    relay()
    blocked = "SELECT 1 FROM pg_stat_activity WHERE wait_event_type = 'Lock'"

    with ThreadPoolExecutor(1) as pool, other_session() as other:
        other.execute(f"BEGIN; DELETE FROM {KeptMessage._meta.db_table}")
        outcome = pool.submit(in_other_thread, cancel_in_new_session)
        wait_until(lambda: run(f"{blocked} AND datname = current_database()"), "the second DELETE")
        other.execute("COMMIT")

    assert outcome.result()
    assert drain() == []


@pytest.mark.parametrize("mode", ["IMMEDIATE", "EXCLUSIVE"])
@pytest.mark.parametrize("job", [book, merging_book], ids=["once", "coalesce"])
def test_locked_sqlite_raises_the_documented_error(job: Any, mode: str) -> None:
    result = job.enqueue(1)

    with sqlite_locked(mode), pytest.raises(ServerUnavailable, match="locked"):
        cancel(result)

    assert cancel(result)
    assert drain() == []


# The caller's transaction


@ALL_SERVERS
@pytest.mark.parametrize("is_manual", [False, True])
def test_callers_rollback_does_not_undo_it(snapshots: Snapshots, *, is_manual: bool) -> None:
    result = book.enqueue(1)
    replica = snapshots.save()

    connection.set_autocommit(not is_manual)
    with contextlib.suppress(ValueError), transaction.atomic():
        write_note(2)
        assert cancel(result)
        raise ValueError
    connection.rollback()
    connection.set_autocommit(True)

    snapshots.restore(replica)
    assert drain() == []


@ALL_SERVERS
def test_savepoint_that_brings_back_the_row_does_not_undo_it(snapshots: Snapshots) -> None:
    with transaction.atomic():
        result = book.enqueue(1)
        with transaction.atomic():
            assert cancel(result)
            transaction.set_rollback(True)
        snapshots.flush()

    assert drain() == []


def test_it_commits_with_the_callers_transaction_on_sqlite(snapshots: Snapshots) -> None:
    result = book.enqueue(1)
    replica = snapshots.save()

    with transaction.atomic():
        write_note(2)
        assert cancel(result)

    snapshots.restore(replica)
    assert drain() == [2]


def test_sqlite_lock_does_not_break_the_callers_transaction() -> None:
    result = book.enqueue(1)
    connection.settings_dict["OPTIONS"].pop("transaction_mode", None)
    connection.close()

    with contextlib.ExitStack() as lock:
        lock.enter_context(sqlite_locked())
        with transaction.atomic():
            with pytest.raises(ServerUnavailable, match="locked"):
                cancel(result)
            lock.close()
            write_note(2)

    assert drain() == [2]


# Coalescing


@ALL_DATABASES
def test_merge_that_redis_has_lost_keeps_its_survivor(snapshots: Snapshots) -> None:
    results = [merging_book.enqueue(number) for number in (1, 2)]
    replica = snapshots.save()
    plan()
    snapshots.restore(replica)

    assert [cancel(result) for result in results] == [False, False]

    assert drain() == [2]


@ALL_SERVERS
def test_cancelled_call_supersedes_no_other() -> None:
    merging_book.enqueue(1)
    newest = merging_book.enqueue(2)
    outcomes: list[bool] = []

    def cancel_in_redis_only() -> None:
        with mock.patch.object(inbox_cancellation, "record", return_value=True):
            outcomes.append(in_other_thread(lambda: cancel(newest)))

    with before_statement("superseded", cancel_in_redis_only):
        assert (drain(), outcomes) == ([1], [True])


@ALL_SERVERS
def test_merge_during_the_cancellation_wins() -> None:
    merging_book.enqueue(1)
    newest = merging_book.enqueue(2)
    inbox = removals.Inbox("default", "default", "account")

    def start_merge() -> None:  # The worker has yet to tell Redis.
        assert in_other_thread(lambda: removals.supersede(inbox, newest.id, []))

    with before_statement("withdrawn", start_merge):
        assert not cancel(newest)

    assert drain() == [2]


@pytest.mark.parametrize(("index", "notes"), [(0, [3]), (1, [1, 3]), (2, [2])])
def test_cancelled_call_does_not_merge_after_a_failover(
    snapshots: Snapshots, index: int, notes: list[int]
) -> None:
    results = [merging_book.enqueue(number) for number in (1, 2, 3)]
    replica = snapshots.save()
    assert cancel(results[index])

    snapshots.restore(replica)

    assert drain() == notes
    assert_is_cancelled(results[index])


@pytest.mark.parametrize("withdrawn_count", [1, 2])
def test_call_that_could_not_be_cancelled_lets_the_others_merge(withdrawn_count: int) -> None:
    results = [merging_book.enqueue(number) for number in range(1, 7)]
    with mock.patch.object(cancellation, "_cancel", return_value=CancelStatus.MERGED):
        assert not any(cancel(result) for result in results[-withdrawn_count:])

    assert drain() == list(range(6 - withdrawn_count, 7))


@ALL_DATABASES
@pytest.mark.parametrize("job", [merging_book, async_merging_book], ids=["sync", "async"])
@pytest.mark.parametrize("shards", [1, 2])
def test_calls_share_the_cancellation_of_a_survivor_that_redis_had_yet_to_merge(
    configure: Configure, job: Any, shards: int
) -> None:
    configure(SHARDS=shards)
    job = job.using(group=group_in_shard(shards - 1, of=shards))
    results = [job.enqueue(number) for number in (1, 2, 3)]
    supersede = removals.supersede

    def merge_and_cancel(*arguments: Any) -> bool:
        may_replace = supersede(*arguments)
        run_cli("cancel", results[-1].id, "--yes")
        return may_replace

    with mock.patch.object(removals, "supersede", merge_and_cancel):
        assert drain() == []

    for result in results:
        assert_is_cancelled(result)


@pytest.mark.parametrize("has_crashed", [False, True])
def test_superseded_call_that_returns_reports_its_survivors_result(
    configure: Configure, snapshots: Snapshots, default_client: Any, *, has_crashed: bool
) -> None:
    superseded = merging_book.enqueue(1)
    replica = snapshots.save()
    survivor = merging_book.enqueue(2)
    plan()
    snapshots.restore(replica)
    if has_crashed:
        configure(MAX_CRASHES=1)
        assert get_transport().claim("dead-worker", 3600)
        prefix = get_queue().shards.prefixes[0]
        default_client.delete(f"{prefix}:lock:account")
        default_client.zadd(f"{prefix}:ready:0", {"account": 0})

    calls = plan(runs_suspects=True)
    assert len(calls) == (0 if has_crashed else 1)
    for call in calls:
        executor.run(call)
    get_transport().recover("worker", 0, is_dead=True)  # `plan` settles nothing.
    assert get_status(superseded) == "READY"

    assert drain() == [2]
    assert get_status(superseded) == get_status(survivor) == "SUCCESSFUL"


@ALL_DATABASES
def test_duplicate_of_a_pending_task_does_not_outlive_it(snapshots: Snapshots) -> None:
    with mock.patch.object(KeptRows, "keep", return_value=set()):
        original = unique_book.enqueue(1)
    duplicate = unique_book.enqueue(1)
    assert (duplicate.id, count_rows()) == (original.id, (0, 1))

    assert cancel(duplicate)

    snapshots.flush()
    assert drain() == []


@ALL_DATABASES
def test_duplicate_that_still_has_a_row_is_cancelled_by_its_own_id(snapshots: Snapshots) -> None:
    unique_book.enqueue(1)
    with mock.patch("groupqueue.outbox.queries.delete"), transaction.atomic():
        duplicate_id = unique_book.enqueue(1).id
    assert count_rows() == (1, 1)

    assert cancel(duplicate_id)
    assert cancel(duplicate_id)

    snapshots.flush()
    assert drain() == []


def test_row_of_a_task_that_was_cancelled_unsent_is_not_kept(snapshots: Snapshots) -> None:
    book.enqueue(1)
    result = book.enqueue(2)
    snapshots.flush()
    with (
        mock.patch("groupqueue.outbox.durable.journal.apply_journal", side_effect=SystemExit),
        pytest.raises(SystemExit),
    ):
        cancel(result)
    assert count_rows() == (2, 0)

    SentRowKeeper("default", "default", get_transport()).keep({get_group_key("account")})

    assert count_rows() == (1, 0)
    snapshots.flush()
    assert drain() == [1]
