"""Tests that the database decides which calls supersede or duplicate which."""

from __future__ import annotations

from typing import Any
from unittest import mock

import pytest
from django.db import transaction

from groupqueue import Delivery, get_queue, handler, publish
from groupqueue.outbox import queries
from groupqueue.outbox.durable.rows import KeptRows
from groupqueue.outbox.inbox import removals
from groupqueue.outbox.models import InboxRecord, OutgoingMessage
from groupqueue.outbox.senders import worklist
from groupqueue.testing import run_until_empty
from groupqueue.transport.connections import get_transport
from groupqueue.worker.dispatch.planner import Planner
from groupqueue.worker.execution import executor
from tests.durable.conftest import (
    ALL_DATABASES,
    ALL_SERVERS,
    Configure,
    Snapshots,
    count_rows,
    payloads,
    publish_in_overlapping_transactions,
    publish_range,
    record,
    relay,
)
from tests.durable.sql_helpers import before_statement, in_other_thread, run, sqlite_locked
from tests.tasks.job_helpers import plan
from tests.worker.local_worker import LocalWorker

INBOX = removals.Inbox("default", "default", "group")


@ALL_SERVERS
@pytest.mark.parametrize("other_finishes_first", [False, True])
def test_calls_do_not_supersede_each_other_across_a_loss(
    snapshots: Snapshots, *, other_finishes_first: bool
) -> None:
    @handler("t", once=True, coalesce=True)
    def write_note(delivery: Delivery) -> None:
        run(f"INSERT INTO notes VALUES ({delivery.payload:d})")

    def lose_and_merge_in_the_other_order() -> None:
        snapshots.flush()
        relay()
        assert payloads() == [1, 2]
        other_calls.extend(plan())
        if other_finishes_first:
            executor.run(other_calls.pop())

    other_calls: list[Any] = []
    publish_in_overlapping_transactions(snapshots, lambda n: publish("t", n, group="group"))
    assert payloads() == [2, 1]

    with before_statement("superseded", lambda: in_other_thread(lose_and_merge_in_the_other_order)):
        for call in plan():
            executor.run(call)
    for call in other_calls:
        executor.run(call)

    assert run("SELECT n FROM notes") == [(2,)]


@ALL_DATABASES
def test_superseded_call_supersedes_no_other() -> None:
    assert removals.supersede(INBOX, "b", ["a"])

    assert not removals.supersede(INBOX, "a", ["b", "c"])
    assert removals.supersede(INBOX, "c", ["a", "b"])

    superseded = InboxRecord.objects.filter(message_id__in="abc")
    assert dict(superseded.values_list("message_id", "ending")) == dict.fromkeys("ab", "superseded")


@ALL_SERVERS
@pytest.mark.parametrize(("survivor_id", "replaced_id"), [("a", "b"), ("b", "c"), ("c", "b")])
def test_open_merge_locks_its_survivor(survivor_id: str, replaced_id: str) -> None:
    def merge() -> bool:
        return removals.supersede(INBOX, survivor_id, [replaced_id])

    with transaction.atomic():
        assert removals.supersede(INBOX, "b", ["a"])

        with pytest.raises(removals.Locked):
            in_other_thread(merge)


def test_messages_stay_in_redis_until_the_inbox_has_recorded_them() -> None:
    record(once=True, coalesce=True)
    publish_range(3)

    with mock.patch.object(removals, "_insert_missing", side_effect=ValueError):
        [call] = plan()

    assert (call.deliveries[0].payload, payloads()) == (0, [0, 1, 2])


def test_merge_is_postponed_while_another_call_holds_the_sqlite_lock() -> None:
    handled = record(once=True, coalesce=True)
    publish_range(3)

    with sqlite_locked():
        run("PRAGMA busy_timeout = 3600000")
        assert plan() == []
    get_transport().recover("worker", 0, is_dead=True)  # `plan` settles nothing.
    run_until_empty()

    assert (handled, run("PRAGMA busy_timeout")) == ([2], [(3600000,)])


@pytest.mark.parametrize("is_burst", [False, True])
def test_group_that_waits_for_the_sqlite_lock_is_parked(*, is_burst: bool) -> None:
    record(once=True, coalesce=True)
    publish_range(2)
    worker = LocalWorker()
    client = worker.create_client()
    client.finish_fetch(client.start_fetch(1, 1))

    with sqlite_locked(), mock.patch.object(worker.table, "resolve") as resolve:
        client.run(Planner(worker.table, use_windows=not is_burst).plan(client.extender))

    [(_owned, settlement)] = [call.args for call in resolve.call_args_list]
    # A burst would exit without a parked group.
    assert (settlement.outcome, settlement.value != "0") == ("release", not is_burst)


@ALL_DATABASES
@pytest.mark.parametrize("is_resent", [False, True])
def test_duplicate_keeps_its_row_while_its_original_is_pending(
    snapshots: Snapshots, *, is_resent: bool
) -> None:
    handled = record()
    with mock.patch.object(KeptRows, "keep", side_effect=SystemExit), pytest.raises(SystemExit):
        publish("t", "same", group="first", dedup_key="key", dedup_by="key")
    original_id = OutgoingMessage.objects.get().message_id

    with (
        mock.patch.object(worklist, "MAX_RELISTS_PER_GROUP", int(is_resent)),
        mock.patch.object(KeptRows, "keep", return_value=set()),
    ):
        assert publish("t", "same", group="second", dedup_key="key", dedup_by="key") == original_id
    assert count_rows() == (2, 0)

    snapshots.flush()
    relay()
    assert count_rows() == (0, 1)
    run_until_empty()
    assert handled == ["same"]


def test_duplicates_row_is_no_original_for_a_later_call() -> None:
    handled = record()
    with mock.patch.object(KeptRows, "keep", return_value=set()):
        original_id = publish("t", "same", group="group", dedup_key="key", delay="1h")
        publish("t", "same", group="group", dedup_key="key", delay="1h")
    assert count_rows() == (2, 0)
    assert get_queue().cancel(original_id)

    publish("t", "same", group="group", dedup_key="key")
    run_until_empty()

    assert handled == ["same"]


def test_duplicates_do_not_pile_up_behind_a_full_group(configure: Configure) -> None:
    configure(MAX_GROUP_DEPTH=1)
    publish_range(1)

    with transaction.atomic():
        for _ in range(3):
            publish("t", "same", group="group", dedup_key="key")

    assert count_rows() == (1, 1)


def test_duplicates_row_is_no_original_without_durable(configure: Configure) -> None:
    configure(DURABLE=False)
    handled = record()
    original_id = publish("t", "same", group="group", dedup_key="key", delay="1h")
    with mock.patch.object(queries, "delete"):
        publish("t", "same", group="group", dedup_key="key", delay="1h")
    assert get_queue().cancel(original_id)
    assert count_rows() == (1, 0)

    publish("t", "same", group="group", dedup_key="key")
    run_until_empty()

    assert handled == ["same"]
