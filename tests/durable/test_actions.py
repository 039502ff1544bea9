"""Tests that a replay doesn't undo an operator's action."""

from __future__ import annotations

import datetime
import io
import time
from collections.abc import Callable
from typing import Any
from unittest import mock

import pytest
from asgiref.sync import async_to_sync
from django.core.management import call_command
from django.db import OperationalError, connection, transaction

from groupqueue import BulkJob, Delivery, handler, publish
from groupqueue.core import calls
from groupqueue.core.inspection.dead_letters import ALL_DEAD_LETTERS
from groupqueue.exceptions import ServerUnavailable
from groupqueue.outbox.durable import keeper, sweeping
from groupqueue.outbox.durable.rows import KeptRows
from groupqueue.outbox.durable.sweeping import sweep_shard
from groupqueue.queues import get_queue
from groupqueue.testing import run_until_empty
from groupqueue.transport.connections import get_transport
from groupqueue.transport.redis import RedisTransport
from groupqueue.worker.services import bulk_jobs
from tests.durable.conftest import (
    ALL_DATABASES,
    count_rows,
    dead_payloads,
    payloads,
    publish_range,
    relay,
    unavailable,
)
from tests.durable.sweeps import needs_sweep
from tests.worker.traces import wait_until


@pytest.fixture
def lose(snapshots) -> Callable[[], None]:
    """Return a function that loses all data before the relay has run, and then restores it."""

    def lose() -> None:
        assert not needs_sweep()
        snapshots.flush()
        relay()

    return lose


@ALL_DATABASES
def test_purged_messages_stay_purged(lose) -> None:
    publish_range(3)
    publish_range(2, "partly")
    cutoff = get_queue().explain("partly").cutoff
    publish("t", 2, group="partly")
    publish("t", "scheduled", group="group", delay=3600)

    assert (get_queue().purge("group"), get_queue().purge("partly", cutoff=cutoff)) == (3, 2)
    lose()

    assert (payloads(), payloads("partly"), count_rows()) == ([], [2], (0, 2))


def test_relay_command_sweeps_before_it_exits(default_client, monkeypatch) -> None:
    monkeypatch.setattr(keeper, "SWEEP_DELAY_SECONDS", 3600)
    publish_range(2)
    relay()
    prefix = get_queue().prefix
    default_client.lpop(f"{prefix}:q:group")  # An older worker doesn't journal what it finishes.
    default_client.hincrby(f"{prefix}:stats", "acked", 1)
    assert needs_sweep()

    for _ in range(2):  # The second run applies what the sweep has journalled.
        call_command("group_queues", "relay", stdout=io.StringIO())

    assert count_rows() == (0, 1)


def test_sweep_of_a_large_shard_takes_several_scans(monkeypatch) -> None:
    monkeypatch.setattr(sweeping, "MESSAGES_PER_SCAN", 1)
    publish_range(2)
    publish_range(3 * calls.durable.MAX_KEPT_PER_CALL, "purged")
    relay()
    prefix = get_queue().prefix
    get_transport().perform(calls.operations.purge(prefix, ["purged"]))  # This isn't journalled.
    assert needs_sweep()

    assert get_queue().run(sweep_shard(prefix, KeptRows("default", "default").database))

    assert not needs_sweep()
    relay()
    assert (payloads(), count_rows()) == ([0, 1], (0, 2))


def test_sweep_keeps_the_rows_that_another_primary_lacks(snapshots) -> None:
    publish_range(2)
    database, prefix = KeptRows("default", "default").database, get_queue().prefix

    def scan_an_empty_primary(call: calls.ScriptCall[Any]) -> Any:
        if call.script != "scan_stored":
            return get_queue().perform(call)
        saved = snapshots.save()
        snapshots.flush()
        reply = get_queue().perform(call)
        snapshots.restore(saved)
        return reply

    with pytest.raises(ServerUnavailable):
        calls.run_flow(sweep_shard(prefix, database), scan_an_empty_primary, time.sleep)
    relay()

    assert count_rows() == (0, 2)


def test_sweep_keeps_a_row_that_only_another_primary_has_dead_lettered(snapshots) -> None:
    [message_id] = publish_range(1)
    database, prefix = KeptRows("default", "default").database, get_queue().prefix

    def scan_groups_on_another_primary(call: calls.ScriptCall[Any]) -> Any:
        if call.script != "scan_stored" or call.arguments[2] != "groups":
            return get_queue().perform(call)
        saved = snapshots.save()
        get_queue().perform(calls.dead_letters.skip(prefix, "group", message_id))
        reply = get_queue().perform(call)
        snapshots.restore(saved)
        return reply

    with pytest.raises(ServerUnavailable):
        calls.run_flow(sweep_shard(prefix, database), scan_groups_on_another_primary, time.sleep)
    relay()

    assert (payloads(), count_rows()) == ([0], (0, 1))


def test_purge_also_deletes_messages_that_are_lost_or_not_yet_kept(
    snapshots, lose, monkeypatch
) -> None:
    publish_range(2)
    snapshots.flush()
    assert get_queue().purge("group") == 2
    with monkeypatch.context() as patch:
        patch.setattr(KeptRows, "keep", lambda *_: set())
        publish("t", 2, group="group")

    assert get_queue().purge("group") == 1
    lose()

    assert (payloads(), count_rows()) == ([], (0, 0))


@ALL_DATABASES
def test_skip_redrive_and_drop_are_recorded(lose) -> None:
    queue, ids = get_queue(), publish_range(4)
    for message_id in ids[:2]:
        assert queue.skip("group", message_id) == "ok"
    lose()
    assert (dead_payloads(), payloads()) == ([0, 1], [2, 3])

    assert queue.redrive(ALL_DEAD_LETTERS, to_tail=True) == 2
    lose()
    assert (dead_payloads(), payloads()) == ([], [2, 3, 0, 1])

    for message_id in (*ids[2:], ids[0]):
        assert queue.skip("group", message_id) == "ok"
    assert queue.redrive(ALL_DEAD_LETTERS) == 3
    order = payloads()
    lose()
    assert payloads() == order

    assert queue.skip("group", ids[order[0]]) == "ok"
    assert queue.drop(ALL_DEAD_LETTERS) == 1
    lose()
    assert (dead_payloads(), payloads()) == ([], order[1:])


def test_trimmed_dead_letters_lose_their_rows() -> None:
    queue = get_queue()
    for message_id in publish_range(3):
        queue.skip("group", message_id)

    assert (
        queue.perform(calls.dead_letters.trim(queue.prefix, max_age_ms=3_600_000, max_count=1)) == 2
    )
    relay()

    assert (dead_payloads(), count_rows(), needs_sweep()) == ([2], (0, 1), False)


@ALL_DATABASES
def test_cancel_and_reschedule_are_recorded_even_if_the_message_is_lost(snapshots, lose) -> None:
    queue, eta = get_queue(), datetime.datetime(2100, 1, 1, tzinfo=datetime.UTC)
    cancelled, moved = (publish("t", 0, group=group, delay=3600) for group in "ab")
    snapshots.flush()

    assert queue.cancel(cancelled)
    assert queue.reschedule(moved, eta=eta)
    lose()

    assert [(item.message.id, item.due_at) for item in queue.scheduled().messages] == [(moved, eta)]


@ALL_DATABASES
def test_edited_payload_is_restored(lose) -> None:
    @handler("t", max_attempts=1)
    def fail(delivery: Delivery) -> None:
        raise ValueError

    queue, [message_id] = get_queue(), publish_range(1)
    run_until_empty(raise_errors=False)

    assert (
        queue.perform(
            calls.operations.edit(queue.prefix, "group", message_id, b'["t",0]', b'["t",7]')
        )
        == "ok"
    )
    lose()

    assert payloads() == [7]


def test_held_message_is_restored_with_its_new_due_time(lose) -> None:
    early, late = (publish("t", 0, group=group, delay=3600, hold=True) for group in "ab")
    assert get_queue().reschedule(early, delay=0)
    assert get_queue().reschedule(late, delay=7200)
    last = get_queue().scheduled().messages[-1]
    lose()

    assert get_queue().scheduled().messages == (last,)
    assert get_transport().claim("worker", 60).id == early
    assert get_transport().claim("worker", 60) is None


def test_async_action_is_recorded(lose) -> None:
    queue, message_id = get_queue(), publish("t", 0, group="group", delay=3600)

    assert async_to_sync(queue.aperform)(calls.scheduling.cancel(queue.prefix, message_id)) == "ok"
    lose()

    assert count_rows() == (0, 0)


def test_action_in_a_transaction_that_rolls_back_is_still_recorded(lose) -> None:
    publish("t", 0, group="other")
    get_transport().ack(get_transport().claim("worker", 60))
    message_id = publish("t", 0, group="group", delay=3600)

    with transaction.atomic():
        assert get_queue().cancel(message_id)
        transaction.set_rollback(True)
    relay()

    assert (count_rows(), payloads("other")) == ((0, 0), [])


@pytest.mark.failure_mode(row=51)
def test_action_changes_nothing_if_the_database_is_unavailable() -> None:
    queue, [dead_id, message_id] = get_queue(), publish_range(2)
    queue.skip("group", dead_id)
    scheduled_id = publish("t", 2, group="group", delay=3600)
    scheduled = queue.scheduled()
    actions = [
        lambda: queue.purge("group"),
        lambda: queue.skip("group", message_id),
        lambda: queue.cancel(scheduled_id),
        lambda: queue.reschedule(scheduled_id, delay=0),
        lambda: queue.redrive(ALL_DEAD_LETTERS),
        lambda: queue.drop(ALL_DEAD_LETTERS),
    ]

    def refuse(*_: object) -> None:
        raise OperationalError("connection refused")

    with connection.execute_wrapper(refuse):
        for action in actions:
            with pytest.raises(ServerUnavailable, match=r"nothing was changed.*connection refused"):
                action()

    assert (dead_payloads(), payloads(), queue.scheduled()) == ([0], [1], scheduled)


def test_large_redrive_does_not_pause_its_group_if_the_database_is_unavailable(monkeypatch) -> None:
    monkeypatch.setattr(calls.dead_letters, "MAX_REDRIVEN_PER_CALL", 1)
    queue = get_queue()
    for message_id in publish_range(3)[:2]:
        queue.skip("group", message_id)

    with unavailable(), pytest.raises(ServerUnavailable, match="nothing was changed"):
        queue.redrive(ALL_DEAD_LETTERS)

    assert not queue.blocked_groups().groups


def test_action_says_so_if_the_database_fails_before_it_is_recorded(lose) -> None:
    message_id = publish("t", 0, group="group", delay=3600)

    def refuse_deletes(execute: Callable[..., Any], sql: str, values: Any, *rest: Any) -> Any:
        if sql.startswith("DELETE") and values:
            raise OperationalError("connection refused")
        return execute(sql, values, *rest)

    with (
        connection.execute_wrapper(refuse_deletes),
        pytest.raises(ServerUnavailable, match="may be undone"),
    ):
        get_queue().cancel(message_id)
    relay()
    lose()

    assert (get_queue().scheduled().total, count_rows()) == (0, (0, 0))


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"kind": "redrive"}, [0, 1, 2, 3]),
        ({"kind": "redrive", "to_tail": True}, [3, 0, 1, 2]),
        ({"kind": "drop"}, [3]),
    ],
)
def test_bulk_job_waits_for_the_database_and_is_recorded(
    lose, monkeypatch, caplog, options, expected
) -> None:
    monkeypatch.setattr(bulk_jobs, "RETRY_SECONDS", 0.05)
    monkeypatch.setattr(calls.dead_letters, "MAX_REDRIVEN_PER_CALL", 2)
    queue, service = get_queue(), bulk_jobs.BulkJobService("worker")
    for message_id in publish_range(4)[:3]:
        queue.skip("group", message_id)
    job_id = queue.submit(BulkJob(filter=ALL_DEAD_LETTERS, **options))

    try:
        with unavailable():
            service.start("default", job_id)
            wait_until(lambda: "nothing was changed" in caplog.text, "the job to be interrupted")
            assert (dead_payloads(), payloads()) == ([0, 1, 2], [3])
        wait_until(lambda: queue.jobs()[0].done == 3, "the job's last step")
    finally:
        service.stop()
        wait_until(lambda: service.is_idle, "the job to stop")
    lose()

    assert (dead_payloads(), payloads()) == ([], expected)


@pytest.mark.parametrize("script", ["check_kept", "purge", "finish_kept", "changes"])
@pytest.mark.usefixtures("kept_at_once")
def test_purge_does_not_report_success_if_redis_loses_a_step(
    snapshots, monkeypatch, script
) -> None:
    publish_range(2)
    perform = RedisTransport.perform

    def lose_call(self: RedisTransport, call: calls.ScriptCall[Any]) -> Any:
        saved = snapshots.save()
        result = perform(self, call)
        if call.script == script:
            snapshots.restore({} if script == "changes" else saved)
        return result

    monkeypatch.setattr(RedisTransport, "perform", lose_call)
    with pytest.raises(ServerUnavailable, match="lost data"):
        get_queue().purge("group")


def test_action_is_recorded_with_autocommit_off(lose) -> None:
    publish_range(1)
    connection.set_autocommit(False)

    assert get_queue().purge("group") == 1
    connection.rollback()
    connection.set_autocommit(True)
    lose()

    assert (payloads(), count_rows()) == ([], (0, 0))


def test_action_is_recorded_after_a_transaction_that_outlasts_its_marker(
    lose, default_client
) -> None:
    publish_range(1)

    with transaction.atomic():
        assert get_queue().purge("group") == 1
        default_client.delete(*default_client.keys("*:marker:*"))
    lose()

    assert (payloads(), count_rows()) == ([], (0, 0))


@pytest.mark.parametrize("is_kept", [False, True])
def test_loss_before_the_commit_is_logged_if_the_action_cannot_be_recorded(
    snapshots, caplog, is_kept
) -> None:
    [message_id] = publish_range(1)
    if is_kept:
        relay()

    with transaction.atomic():
        assert get_queue().skip("group", message_id) == "ok"
        snapshots.flush()

    errors = [entry.exc_info[0] for entry in caplog.records if entry.exc_info]
    assert errors == ([] if is_kept else [ServerUnavailable])
    relay()
    assert dead_payloads() == ([0] if is_kept else [])


@pytest.mark.parametrize("keeps_leased", [False, True])
def test_purge_that_arrives_late_deletes_no_newer_message(*, keeps_leased: bool) -> None:
    leased_id, _waiting_id = publish_range(2)
    assert get_transport().claim("worker", 3600)
    kept_ids: set[str] | None = set() if keeps_leased else None
    call = calls.operations.purge(get_queue().prefix, ["group"], kept_ids=kept_ids)
    reply = get_transport().perform(call)
    publish("t", "newer", group="group")
    if kept_ids:
        kept_ids.clear()

    assert get_transport().perform(call) == reply

    assert payloads() == ([0, "newer"] if keeps_leased else ["newer"])
    assert kept_ids == ({leased_id} if keeps_leased else None)


@pytest.mark.parametrize("has_cutoff", [False, True])
@pytest.mark.parametrize("is_finished", [False, True])
def test_retried_purge_names_only_the_message_that_it_has_kept(
    *, has_cutoff: bool, is_finished: bool
) -> None:
    queue, transport = get_queue(), get_transport()
    leased_id, _waiting_id = publish_range(2)
    lease = transport.claim("worker", 3600)
    kept_ids: set[str] = set()
    call: Any = calls.operations.purge(queue.prefix, ["group"], kept_ids=kept_ids)
    if has_cutoff:
        cutoff = queue.explain("group").cutoff
        call = calls.operations.purge_to_cutoff(queue.prefix, "group", cutoff, kept_ids=kept_ids)
    transport.perform(call)
    kept_ids.clear()
    publish("t", "newer", group="group")
    if is_finished:
        transport.ack(lease)
        assert transport.claim("worker", 3600)
    else:
        queue.release("group")

    transport.perform(call)

    assert kept_ids == (set() if is_finished else {leased_id})


@pytest.mark.parametrize("action", ["skip", "purge", "cancel", "reschedule"])
def test_action_waits_for_a_failover(action: str) -> None:
    head_id = publish("t", 0, group="group")
    delayed_id = publish("t", 1, group="group", delay=3600)
    queue = get_queue()
    perform, remaining = {
        "skip": (lambda: queue.skip("group", head_id) == "ok", []),
        "purge": (lambda: queue.purge("group"), []),
        "cancel": (lambda: queue.cancel(delayed_id), [0]),
        "reschedule": (lambda: queue.reschedule(delayed_id, delay=60), [0]),
    }[action]
    transport = get_transport()
    errors = [ServerUnavailable("no primary") for _ in range(20)]

    def attempt(call: Any) -> Any:
        if errors:
            raise errors.pop()
        return type(transport)._attempt(transport, call)

    with (
        mock.patch.multiple(transport, _attempt=attempt, _failover_timeout_seconds=3600),
        mock.patch("groupqueue.transport.base.backoff_until", return_value=[0.0] * 20),
    ):
        assert perform()

    assert (errors, payloads()) == ([], remaining)
    assert dead_payloads() == ([0] if action == "skip" else [])


def test_action_changes_nothing_if_its_first_step_is_lost(snapshots: Any) -> None:
    message_id = publish("t", 0, group="group")
    replica = snapshots.save()
    transport = get_transport()

    def attempt(call: Any) -> Any:
        if call.script == "skip":
            snapshots.restore(replica)
        return type(transport)._attempt(transport, call)

    with mock.patch.object(transport, "_attempt", attempt), pytest.raises(ServerUnavailable):
        get_queue().skip("group", message_id)

    assert payloads() == [0]
