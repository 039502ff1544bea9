"""Tests that a durable queue restores lost messages, in order and as they were."""

from __future__ import annotations

import contextlib
import datetime
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from itertools import pairwise
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
import redis
from django.db import connection, transaction
from django.test.utils import CaptureQueriesContext

from groupqueue import Delivery, Outgoing, Reject, handler, publish, publish_many, signals
from groupqueue.core import calls
from groupqueue.exceptions import NotConfirmed, ServerUnavailable
from groupqueue.outbox import queries
from groupqueue.outbox.durable import checking
from groupqueue.outbox.durable.checking import Checker
from groupqueue.outbox.durable.restoring import Restorer
from groupqueue.outbox.durable.rows import KeptRows
from groupqueue.outbox.inbox.pruning import InboxPruner
from groupqueue.outbox.models import HandledMessages, InboxRecord, KeptMessage, OutgoingMessage
from groupqueue.outbox.relay import Relay, TableRelay
from groupqueue.outbox.senders.backlog import BacklogSender
from groupqueue.queues import get_queue
from groupqueue.testing import run_until_empty
from groupqueue.transport.connections import get_transport
from groupqueue.transport.redis import RedisTransport
from groupqueue.worker.services.data_loss import DataLossMonitor
from tests.durable.conftest import (
    ALL_DATABASES,
    count_rows,
    get_check_number,
    payloads,
    publish_range,
    record,
    relay,
)
from tests.worker.databases import PostgreSQL, requires_postgresql
from tests.worker.traces import wait_until


def read_expiry_ms(client: Any, group: str) -> int:
    """Return the expiry time of a group's last message."""
    return int(client.lindex(f"{get_queue().prefix}:q:{group}", -1)[45:58])


@pytest.fixture
def no_cleanup(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep `run_until_empty()` from applying the journal."""
    monkeypatch.setattr("groupqueue.testing.simulated_commits._apply_journals", lambda *_: None)


@pytest.fixture
def small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queries, "MAX_BATCH_ROWS", 3)


@ALL_DATABASES
def test_rows_are_kept_until_their_messages_are_finished(default_client) -> None:
    handled = record()
    publish("t", 0, group="group")
    publish_many([Outgoing("t", 1, group="group"), Outgoing("t", 2, group=None)])
    assert count_rows() == (3, 0)
    assert relay() == 0
    assert count_rows() == (0, 3)

    run_until_empty()

    assert sorted(handled) == [0, 1, 2]
    assert count_rows() == (0, 0)
    assert not default_client.keys("*:kept:*") + default_client.keys("*:changes:*")
    assert not get_queue().check_integrity().faults


@ALL_DATABASES
@pytest.mark.failure_mode(row=49)
def test_relay_restores_idle_groups(snapshots, caplog) -> None:
    publish_range(3)
    publish_range(2, "other")
    relay()
    snapshots.flush()

    assert relay() == 5

    assert (payloads(), payloads("other")) == ([0, 1, 2], [0, 1])
    assert [record.messages for record in caplog.records] == [5]
    assert not get_queue().check_integrity().faults


@ALL_DATABASES
@pytest.mark.failure_mode(row=49)
def test_publisher_restores_its_group_before_appending(snapshots) -> None:
    publish("t", 0, group="group")
    saved = snapshots.save()
    publish("t", 1, group="group")
    snapshots.restore(saved)
    publish("t", 2, group="group")
    assert payloads() == [0, 1, 2]
    snapshots.flush()

    publish("t", 3, group="group")

    assert payloads() == [0, 1, 2, 3]
    assert count_rows() == (0, 4)


@ALL_DATABASES
@pytest.mark.usefixtures("small_pages")
def test_large_group_waits_for_the_relay(snapshots) -> None:
    publish_range(10)
    relay()
    snapshots.flush()

    publish("t", 10, group="group")

    assert (payloads(), count_rows()) == ([], (1, 10))
    relay()
    assert (payloads(), count_rows()) == (list(range(11)), (0, 11))
    assert get_transport().claim("worker", 60)


@pytest.mark.usefixtures("small_pages")
@pytest.mark.parametrize("lost_page", [1, 2, 3, 4])
def test_loss_during_a_restore_leaves_no_gap(snapshots, monkeypatch, lost_page) -> None:
    publish_range(10)
    relay()
    snapshots.flush()
    perform, pages = RedisTransport.perform, []

    def lose_one_page(self: RedisTransport, call: calls.ScriptCall[Any]) -> Any:
        saved = snapshots.save()
        result = perform(self, call)
        if call.script == "restore":
            pages.append(call)
            if len(payloads()) < 10:
                assert get_transport().claim("worker", 60) is None
            if len(pages) == lost_page:
                snapshots.restore(saved)
        return result

    monkeypatch.setattr(RedisTransport, "perform", lose_one_page)
    for _ in range(3):
        relay()

    assert payloads() == list(range(10))


@pytest.mark.failure_mode(row=50)
def test_two_primaries_both_get_every_message_in_order(snapshots) -> None:
    publish("t", 0, group="group")
    states = [snapshots.save(), snapshots.save()]
    for number in range(1, 6):
        snapshots.restore(states[number % 2])
        publish("t", number, group="group")
        assert payloads() == list(range(number + 1))
        states[number % 2] = snapshots.save()


def test_row_that_was_sent_to_a_stale_primary_is_restored_after_later_rows_are_checked(
    snapshots,
) -> None:
    relay()
    current = snapshots.save()
    publish("t", 0, group="group")
    snapshots.restore(current)
    publish("t", 1, group="other")

    assert relay() == 1
    assert payloads() == [0]


def test_check_is_not_trusted_if_it_may_have_reached_two_primaries(snapshots, monkeypatch) -> None:
    relay()
    current = snapshots.save()
    publish("t", 0, group="group")
    stale, attempt, states = snapshots.save(), RedisTransport._attempt, []

    def reach_current_then_stale(self: RedisTransport, call: calls.ScriptCall[Any]) -> Any:
        if call.script != "check_kept" or not call.arguments[-1] or states:
            return attempt(self, call)
        snapshots.restore(current)
        attempt(self, call)
        states.append(snapshots.save())
        snapshots.restore(stale)
        raise ServerUnavailable("the reply was lost") from redis.ConnectionError()

    monkeypatch.setattr(RedisTransport, "_attempt", reach_current_then_stale)
    relay()
    snapshots.restore(states[0])
    relay()

    assert payloads() == [0]


@ALL_DATABASES
def test_new_rows_do_not_starve_the_restore_of_idle_groups(snapshots, monkeypatch) -> None:
    publish("t", 0, group="group")
    relay()
    snapshots.flush()
    list_unchecked, pages = KeptRows.list_unchecked, []

    def publish_a_page_first(*arguments: Any) -> Any:
        if not payloads() and len(pages) < 10:
            pages.append(publish_range(calls.durable.MAX_KEPT_PER_CALL, "busy"))
        return list_unchecked(*arguments)

    monkeypatch.setattr(KeptRows, "list_unchecked", publish_a_page_first)
    relay()

    assert payloads() == [0]
    assert len(pages) < 10


def test_worker_logs_that_messages_are_being_restored(configure, caplog) -> None:
    for is_durable in (True, False):
        configure(DURABLE=is_durable)
        DataLossMonitor(lambda *_, **__: None).report("default", 0, 1)

    assert ["restored" in message for message in caplog.messages] == [True, False]


def test_idle_backlog_is_checked_once() -> None:
    publish_range(20)
    relay()
    number = get_check_number()

    with CaptureQueriesContext(connection) as captured:
        relay()

    assert get_check_number() == number
    assert not [query for query in captured if not query["sql"].startswith(("SELECT", "PRAGMA"))]
    assert set(KeptMessage.objects.values_list("checked", flat=True)) == {number}


@requires_postgresql
@pytest.mark.parametrize("database", [PostgreSQL], indirect=True)
def test_replay_follows_the_order_of_commits_rather_than_row_ids(snapshots) -> None:
    is_written, may_commit = threading.Event(), threading.Event()

    def commit_late() -> None:
        with transaction.atomic():
            publish("t", "late", group="group")
            is_written.set()
            may_commit.wait()
        connection.close()

    with ThreadPoolExecutor() as pool:
        future = pool.submit(commit_late)
        is_written.wait()
        publish("t", "early", group="group")
        may_commit.set()
        future.result()
    snapshots.flush()
    relay()

    assert payloads() == ["early", "late"]


@ALL_DATABASES
def test_slow_sender_cannot_keep_a_row_out_of_order(snapshots, monkeypatch) -> None:
    keep = KeptRows.keep

    def lose_then_let_another_sender_finish(self: KeptRows, accepted: Any) -> set[str]:
        monkeypatch.setattr(KeptRows, "keep", keep)
        snapshots.flush()
        publish("t", 1, group="group")
        return keep(self, accepted)

    monkeypatch.setattr(KeptRows, "keep", lose_then_let_another_sender_finish)
    publish("t", 0, group="group")
    snapshots.flush()
    relay()

    assert (payloads(), count_rows()) == ([0, 1], (0, 2))


@ALL_DATABASES
@pytest.mark.usefixtures("kept_at_once")
def test_message_that_finishes_before_its_row_is_kept_is_not_restored(
    snapshots, monkeypatch
) -> None:
    handled, keep = record(), KeptRows.keep

    def finish_first(self: KeptRows, accepted: Any) -> set[str]:
        lease = get_transport().claim("worker", 60)
        get_transport().ack(lease)
        with monkeypatch.context() as patch:
            patch.setattr(BacklogSender, "send_all", lambda *_: 0)
            patch.setattr(BacklogSender, "has_more", False)
            relay()
        return keep(self, accepted)

    monkeypatch.setattr(KeptRows, "keep", finish_first)
    publish("t", 0, group="group")

    assert (count_rows(), handled) == ((0, 0), [])


def test_scheduled_messages_keep_their_times_and_places(snapshots, default_client) -> None:
    publish("t", "overdue", group="group", delay=0.2)
    publish("t", "first", group="group", eta=datetime.datetime(2020, 1, 1, tzinfo=datetime.UTC))
    due_ms = KeptMessage.objects.order_by("id").first().due_ms
    first_ms = KeptMessage.objects.order_by("id").last().place // 1000
    wait_until(lambda: queries.now_ms() > due_ms + 1, "the message to become due")
    publish("t", "last", group="group", expires_in=3600)
    publish("t", "future", group="group", delay=3600)
    publish("t", "held", group="held", delay=3600, hold=True)
    publish("t", "behind", group="held")
    queue = get_queue()
    expected = ["first", "overdue", "last"] if first_ms < due_ms else ["overdue", "first", "last"]
    expiry = read_expiry_ms(default_client, "group")
    scheduled = {(item.group, item.due_at) for item in queue.scheduled().messages}
    assert payloads() == expected
    snapshots.flush()

    relay()

    assert (payloads(), payloads("held")) == (expected, ["held", "behind"])
    assert read_expiry_ms(default_client, "group") == expiry > 0
    assert {(item.group, item.due_at) for item in queue.scheduled().messages} == scheduled
    assert [get_transport().claim("worker", 60).group, get_transport().claim("w", 60)] == [
        "group",
        None,
    ]
    assert not queue.check_integrity().faults


@ALL_DATABASES
def test_dead_letter_is_restored_as_it_was(configure, snapshots) -> None:
    configure(ON_EXHAUSTED="dead_letter")

    @handler("t")
    def reject(delivery: Delivery) -> None:
        raise Reject("bad \N{SNOWMAN} 1 2")

    publish("t", 0, group="group", priority=3)
    run_until_empty(raise_errors=False)
    relay()
    [before] = get_queue().dead_letters().letters
    snapshots.flush()

    relay()

    [after] = get_queue().dead_letters().letters
    times = {"entry": "", "died_at": None, "first_died_at": None, "message": None}
    assert replace(after, **times) == replace(before, **times)
    assert (after.message.id, after.tier) == (before.message.id, 3)
    assert after.died_at <= before.died_at
    assert payloads() == []


def test_dead_letter_from_a_clock_that_was_ahead_can_be_redriven(snapshots) -> None:
    get_queue().skip("group", publish("t", 0, group="group"))
    row = KeptMessage.objects.get()
    row.dead = bytes(row.dead).replace(b"died 13 1", b"died 13 2")
    row.save()
    snapshots.flush()
    relay()

    assert get_queue().redrive() == 1


@pytest.mark.usefixtures("no_cleanup")
def test_dead_letter_that_was_lost_before_its_row_was_marked_runs_again(
    configure, snapshots
) -> None:
    configure(ON_EXHAUSTED="dead_letter")

    @handler("t")
    def reject(delivery: Delivery) -> None:
        raise Reject("bad")

    publish("t", 0, group="group")
    run_until_empty(raise_errors=False)
    assert payloads() == []
    snapshots.flush()

    relay()

    assert (payloads(), get_queue().dead_letters().total) == ([0], 0)


def test_pending_row_of_a_dropped_duplicate_is_never_kept(snapshots, monkeypatch) -> None:
    publish("t", 0, group="group", dedup_key="key")
    with monkeypatch.context() as patch:
        patch.setattr(queries, "delete", lambda *_: None)
        publish("t", 0, group="group", dedup_key="key")
    assert count_rows() == (1, 1)
    snapshots.flush()

    relay()

    assert (payloads(), count_rows()) == ([0], (0, 1))


def test_halted_group_runs_its_first_message_again(snapshots) -> None:
    attempts: list[int] = []

    @handler("t", max_attempts=1)
    def fail(delivery: Delivery) -> None:
        attempts.append(delivery.payload)
        raise ValueError

    publish_range(2)
    run_until_empty(raise_errors=False)
    snapshots.flush()
    relay()
    run_until_empty(raise_errors=False)

    assert (attempts, payloads()) == ([0, 0], [0, 1])


def test_replay_ignores_limits_sends_no_signal_and_skips_duplicates(
    configure, snapshots, request
) -> None:
    published: list[str] = []

    def receive(**arguments: Any) -> None:
        published.append("signal")

    signals.message_published.connect(receive)
    request.addfinalizer(lambda: signals.message_published.disconnect(receive))
    original = publish("t", 0, group="group", dedup_key="key", width=2)
    assert publish("t", 0, group="group", dedup_key="key") == original
    publish("t", 1, group="group")
    assert (count_rows(), len(published)) == ((0, 2), 2)
    configure(MAX_GROUP_DEPTH=1)
    snapshots.flush()

    relay()

    assert (payloads(), len(published)) == ([0, 1], 2)
    assert publish("t", 0, group="group", dedup_key="key") == original
    assert all(get_transport().claim("worker", 60) for _ in range(2))


@pytest.mark.usefixtures("no_cleanup")
def test_once_takes_effect_once_and_its_records_outlive_the_rows(snapshots) -> None:
    handled = record(once=True)
    publish_range(3)
    run_until_empty()
    snapshots.flush()
    InboxRecord.objects.update(seen_ms=0)
    get_queue().run(InboxPruner("default", "default").full_pass())

    assert relay() == 3
    run_until_empty()
    relay()

    assert (handled, count_rows()) == ([0, 1, 2], (0, 0))


def test_pruning_without_durable_sees_a_row_that_is_kept_meanwhile(configure, snapshots) -> None:
    def keep_first(*arguments: Any) -> set[str]:
        if pending_row:  # A process with DURABLE keeps the row.
            OutgoingMessage.objects.all().delete()
            kept_row.save()
            pending_row.clear()
        return existing_ids(*arguments)

    handled = record(once=True)
    publish_range(1)
    pending_row = list(OutgoingMessage.objects.all())
    relay()
    kept_row = KeptMessage.objects.get()
    run_until_empty()
    snapshots.flush()
    pending_row[0].save()
    configure(DURABLE=False)
    InboxRecord.objects.update(seen_ms=0)
    HandledMessages.objects.all().delete()
    existing_ids = queries.existing_ids

    with mock.patch.object(queries, "existing_ids", keep_first):
        get_queue().run(InboxPruner("default", "default").full_pass())

    configure()
    assert relay() == 1
    run_until_empty()
    assert handled == [0]


@pytest.mark.usefixtures("no_cleanup")
def test_replay_does_not_run_a_superseded_message_without_once(snapshots) -> None:
    handled = record(coalesce=True)
    publish_range(3)
    run_until_empty()
    snapshots.flush()

    assert relay() == 3
    run_until_empty()

    assert handled == [2, 2]


@pytest.mark.usefixtures("no_cleanup")
@pytest.mark.parametrize(("once", "expected"), [(False, [1, 0, 1]), (True, [1])])
def test_pending_survivor_has_the_last_effect_after_a_loss(snapshots, once, expected) -> None:
    handled = record(once=once, coalesce=True)
    publish("t", 0, group="group")
    relay()
    publish("t", 1, group="group")
    no_sending = mock.patch.object(BacklogSender, "send_all", return_value=0)
    with no_sending:
        run_until_empty()
    assert count_rows() == (1, 1)
    snapshots.flush()

    # A worker claims the group after the relay has restored it, and before it sends pending rows.
    Restorer(KeptRows("default", "default")).restore_now(["group"], get_queue().perform)
    assert payloads() == [0]
    with no_sending:
        run_until_empty()
    relay()
    run_until_empty()

    assert handled == expected


def test_superseded_message_does_not_take_effect_after_its_survivor(snapshots) -> None:
    handled = record(once=True, coalesce=True)
    publish("t", 0, group="group")
    saved = snapshots.save()
    publish("t", 1, group="group")
    run_until_empty()
    relay()
    assert count_rows() == (0, 0)

    snapshots.restore(saved)
    run_until_empty()

    assert (handled, payloads()) == ([1], [])


@pytest.mark.parametrize("later_count", [0, 1, 40])
def test_superseded_message_is_recorded_by_a_later_delivery(snapshots, later_count) -> None:
    handled = record(once=True, coalesce=True)
    publish("t", "stale", group="group")
    saved = snapshots.save()
    publish("t", -1, group="group")
    with mock.patch("groupqueue.worker.execution.inbox.read_inbox", side_effect=ValueError):
        run_until_empty(raise_errors=False)
    assert payloads() == [-1]
    InboxRecord.objects.all().delete()  # Older workers only record it when the survivor runs.
    publish_range(later_count)
    run_until_empty(advance_parked=True)
    relay()

    snapshots.restore(saved)
    run_until_empty()

    assert (handled, payloads()) == ([later_count - 1], [])


def test_superseded_ids_of_finished_messages_leave_redis(default_client) -> None:
    record(once=True, coalesce=True)
    for _ in range(5):
        publish_range(2)
        run_until_empty()
        relay()

    assert len(default_client.keys("*:task:*")) == 1


@pytest.mark.usefixtures("no_cleanup")
def test_every_kind_of_removal_is_journalled(configure, default_client) -> None:
    configure(ON_EXHAUSTED="dead_letter")
    record("latest", coalesce=True)
    handler("batch", batch=5)(lambda deliveries: None)
    for topic in ("latest", "batch"):
        publish_many(Outgoing(topic, number, group=topic) for number in range(4))
        publish(topic, 4, group=topic, on_commit=False)
    publish("latest", 0, group="expiring", expires_in=0.001)
    expiry = read_expiry_ms(default_client, "expiring")
    wait_until(lambda: queries.now_ms() > expiry, "the message to expire")

    run_until_empty()

    page = get_queue().perform(
        calls.durable.changes(get_queue().prefix, KeptRows("default", "default").database)
    )
    assert (page.length, page.needs_sweep) == (9, False)


@ALL_DATABASES
def test_removal_by_an_older_worker_is_swept(default_client) -> None:
    publish_range(2)
    [key] = default_client.keys("*:durable")
    value = default_client.getdel(key)
    get_transport().ack(get_transport().claim("worker", 60))
    default_client.set(key, value)

    table = TableRelay("default", "default", "relay", get_transport())
    for _ in range(2):
        relay(table)

    assert count_rows() == (0, 1)
    database = KeptRows("default", "default").database
    assert not get_queue().perform(calls.durable.changes(get_queue().prefix, database)).needs_sweep


@pytest.mark.parametrize("family", ["kept", "changes", "restoring"])
def test_key_of_the_wrong_type_is_reported_and_does_not_stop_workers(
    default_client, caplog, family
) -> None:
    publish_range(2)
    key = f"{get_queue().prefix}:{family}:{KeptRows('default', 'default').database}"
    default_client.set(key, "text")

    get_transport().ack(get_transport().claim("worker", 60))
    TableRelay("default", "default", "relay", get_transport()).poll()

    assert payloads() == [1]
    assert key in caplog.text


@pytest.mark.usefixtures("small_pages")
def test_group_that_a_sender_is_waiting_for_is_replayed_once(snapshots, monkeypatch) -> None:
    publish_range(30)
    relay()
    snapshots.flush()
    publish("t", 30, group="group")
    monkeypatch.setattr("groupqueue.outbox.durable.keeper.SLICE_SECONDS", 0)
    read, pages = KeptRows.read, []
    monkeypatch.setattr(KeptRows, "read", lambda *args: pages.append(args) or read(*args))
    table = TableRelay("default", "default", "relay", get_transport())

    wait_until(lambda: table.poll() >= 0 and count_rows() == (0, 31), "the last row to be sent")

    assert (payloads(), len(pages)) == (list(range(31)), 10)


@pytest.mark.long
@pytest.mark.usefixtures("small_pages")
def test_busy_queues_take_turns_before_their_markers_expire(
    settings, snapshots, monkeypatch
) -> None:
    names = ["default", *"abcdefg"]
    settings.GROUPQUEUE = dict.fromkeys(names, settings.GROUPQUEUE["default"])
    for queue in names:
        publish_many((Outgoing("t", number, group="group") for number in range(36)), queue=queue)
    worker = Relay("relay")
    worker.catch_up()
    snapshots.flush()
    read, turns = KeptRows.read, []
    monkeypatch.setattr(KeptRows, "read", lambda *args: turns.append(args[0]) or read(*args))
    clock = SimpleNamespace(monotonic=lambda: len(turns) / 2)  # Each page takes half a second.
    for module in ("relay", "sliced_flows", "durable.keeper"):
        monkeypatch.setattr(f"groupqueue.outbox.{module}.time", clock)

    while worker.catch_up():
        pass

    assert {len(get_queue(name).peek("group", limit=50).messages) for name in names} == {36}
    for rows in set(turns):
        seconds = [number / 2 for number, other in enumerate(turns) if other is rows]
        assert max(later - earlier for earlier, later in pairwise(seconds)) < 30


@pytest.mark.parametrize("obstacle", ["failed poll", "outdated pass", "other relay"])
def test_burst_looks_for_messages_after_a_poll_that_sent_none(snapshots, obstacle) -> None:
    publish("t", "lost", group="group")
    relay()
    snapshots.flush()
    worker = Relay("burst")
    interruptions = {
        "failed poll": mock.patch.object(TableRelay, "_poll", side_effect=ServerUnavailable("")),
        "outdated pass": mock.patch.object(Checker, "_save", side_effect=checking._Outdated),
        "other relay": contextlib.nullcontext(),
    }
    if obstacle == "other relay":  # It restores the message after the worker's last fetch.
        relay()

    with interruptions[obstacle]:
        looks_again = worker.catch_up()
    seen = []
    while looks_again:
        seen = [message.payload for message in get_queue().peek("group").messages]
        looks_again = worker.catch_up()

    assert seen == ["lost"]


@pytest.mark.parametrize("work", ["pruning", "checking after a failed send"])
def test_all_unfinished_work_shares_the_time_of_a_round(settings, monkeypatch, work) -> None:
    settings.GROUPQUEUE = dict.fromkeys("abcdefghijklmnopqrstuvwx", settings.GROUPQUEUE["default"])
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    for module in ("relay", "sliced_flows", "durable.keeper", "inbox.pruning"):
        monkeypatch.setattr(f"groupqueue.outbox.{module}.time", clock)

    def work_forever(_: object) -> calls.Flow[None]:
        while True:
            clock.now += 0.01
            yield 0.0

    if work == "pruning":
        monkeypatch.setattr(InboxPruner, "full_pass", work_forever)
    else:
        monkeypatch.setattr(Checker, "run_pass", work_forever)
        monkeypatch.setattr(
            BacklogSender, "send_all", mock.Mock(side_effect=NotConfirmed("lagging", []))
        )
    worker = Relay("relay")
    worker.catch_up()
    started_at = clock.now

    worker.catch_up()

    assert 0 < clock.now - started_at < 6


def test_finished_rows_are_deleted_while_redis_is_full(default_client) -> None:
    publish_range(1)
    default_client.config_set("maxmemory", 1)
    try:
        publish("t", 1, group="other")
        get_transport().ack(get_transport().claim("worker", 60))
        TableRelay("default", "default", "relay", get_transport()).poll()
    finally:
        default_client.config_set("maxmemory", 0)

    assert count_rows() == (1, 0)


@ALL_DATABASES
def test_inbox_rows_that_are_refreshed_during_pruning_are_kept() -> None:
    record(once=True)
    publish_range(1)
    run_until_empty()
    relay()

    def prune(model: Any, field: str) -> None:
        def perform(call: calls.ScriptCall[Any]) -> Any:
            if call.script == "scan_ids":
                model.objects.update(**{field: queries.now_ms()})
            return get_transport().perform(call)

        model.objects.update(**{field: 0})
        calls.run_flow(InboxPruner("default", "default").full_pass(), perform, lambda _: None)

    prune(InboxRecord, "seen_ms")
    prune(HandledMessages, "handled_ms")

    assert (InboxRecord.objects.count(), HandledMessages.objects.count()) == (1, 1)
