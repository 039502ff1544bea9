"""Tests that no caller reports a message as not found only because it hasn't reached Redis."""

from __future__ import annotations

import contextlib
import io
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any
from unittest import mock

import pytest
from asgiref.sync import async_to_sync
from django.core.management import CommandError, call_command
from django.db import OperationalError, connections, transaction
from django.test import TestCase

from groupqueue import get_queue, publish
from groupqueue.exceptions import InvalidArgument, ServerUnavailable
from groupqueue.outbox import own_connections, queries
from groupqueue.publishing import sending
from groupqueue.queues import Queue, recorded_actions
from groupqueue.tasks import acancel, cancel
from groupqueue.transport.connections import get_transport
from tests.durable.conftest import ALL_SERVERS, ON_POSTGRESQL, count_rows, publish_range, relay
from tests.durable.manual_sender import coalescing, ordered
from tests.outbox.row_helpers import unsent

QUEUE = Queue("default")
ACTIONS: dict[str, Callable[[str], bool]] = {
    "cancel": QUEUE.cancel,
    "acancel": async_to_sync(QUEUE.acancel),
    "reschedule": partial(QUEUE.reschedule, delay="2h"),
    "areschedule": partial(async_to_sync(QUEUE.areschedule), delay="2h"),
}
DURABLE_OR_NOT = pytest.mark.parametrize("is_durable", [True, False])


def publish_unsent(**options: Any) -> str:
    with unsent():
        return publish("t", 0, group="group", **options)


def assert_all_raise(message_id: str) -> None:
    for action in ACTIONS.values():
        with pytest.raises(ServerUnavailable, match="nothing was changed"):
            action(message_id)


@contextlib.contextmanager
def full(client: Any) -> Iterator[None]:
    client.config_set("maxmemory", 1)
    try:
        yield
    finally:
        client.config_set("maxmemory", 0)


@DURABLE_OR_NOT
@pytest.mark.parametrize("name", ACTIONS)
def test_message_is_sent_and_then_changed(configure, name, is_durable) -> None:
    configure(DURABLE=is_durable, SHARDS=2)

    assert ACTIONS[name](publish_unsent(delay="1h"))
    relay()

    assert get_queue().scheduled().total == (0 if "cancel" in name else 1)


@DURABLE_OR_NOT
@pytest.mark.parametrize("is_background", [True, False])
def test_full_redis_raises(configure, default_client, is_durable, is_background) -> None:
    configure(DURABLE=is_durable, BACKGROUND_SEND=is_background)
    message_id, undelayed_id = publish_unsent(delay="1h"), publish_unsent()

    with full(default_client):
        assert_all_raise(message_id)
        assert not any(action(undelayed_id) for action in ACTIONS.values())
        assert not any(action("0" * 32) for action in ACTIONS.values())
        assert get_queue().message_status("group", message_id).state == "waiting"

    assert get_queue().cancel(message_id)
    assert not get_queue().cancel(message_id)


@DURABLE_OR_NOT
def test_too_many_earlier_rows_raise(configure, monkeypatch, is_durable) -> None:
    configure(DURABLE=is_durable)
    monkeypatch.setattr(queries, "MAX_BATCH_ROWS", 2)
    with unsent():
        publish_range(20)
    message_id = publish_unsent(delay="1h")

    assert_all_raise(message_id)

    relay()
    assert get_queue().cancel(message_id)


@ON_POSTGRESQL
@DURABLE_OR_NOT
def test_no_spare_connection_raises(configure, is_durable) -> None:
    configure(DURABLE=is_durable, BACKGROUND_SEND=True)
    message_id = publish_unsent(delay="1h")
    refusal = OperationalError("too many clients already")

    with transaction.atomic():
        wrapper = type(connections["default"])
        with mock.patch.object(wrapper, "get_new_connection", side_effect=refusal):
            assert_all_raise(message_id)
        assert get_queue().cancel(message_id)


@ALL_SERVERS
@DURABLE_OR_NOT
def test_message_that_is_newer_than_the_transactions_snapshot_is_found(
    configure, is_durable
) -> None:
    def enqueue() -> tuple[list[str], list[Any]]:
        message_ids = [publish_unsent(delay="1h") for _ in ACTIONS]
        with unsent():
            return message_ids, [ordered.enqueue(0), coalescing.enqueue(0)]

    configure(DURABLE=is_durable)
    with transaction.atomic():
        if connections["default"].vendor == "postgresql":  # The tests configure MySQL this way.
            with connections["default"].cursor() as cursor:
                cursor.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
        assert count_rows() == (0, 0)
        message_ids, results = own_connections.run(enqueue, ["default"])
        assert count_rows() == (0, 0)

        for result in results:
            assert cancel(result)
        for action, message_id in zip(ACTIONS.values(), message_ids, strict=True):
            assert action(message_id)
        assert not get_queue().cancel("0" * 32)
    relay()

    assert get_queue().scheduled().total == 2
    assert get_transport().claim("worker", 60) is None


def test_transaction_on_sqlite_raises() -> None:
    message_id = publish_unsent(delay="1h")

    with transaction.atomic():
        assert_all_raise(message_id)


@DURABLE_OR_NOT
def test_message_that_another_process_sends_meanwhile_is_found(
    configure, monkeypatch, is_durable
) -> None:
    configure(DURABLE=is_durable)
    monkeypatch.setattr(sending, "send_committed", lambda *_: relay())

    assert get_queue().cancel(publish_unsent(delay="1h"))


def test_lost_message_that_cannot_be_restored_first_raises(snapshots, monkeypatch) -> None:
    message_id = publish("t", 0, group="group", delay="1h")
    snapshots.flush()
    # As during resharding, when a group has no fixed shard.
    monkeypatch.setattr(recorded_actions._MessageAction, "_find_groups", lambda *_: {})

    assert_all_raise(message_id)


def test_message_that_is_due_or_already_cancelled_is_not_found() -> None:
    due_id, cancelled_id = publish_range(2, delay="1h")
    assert get_queue().reschedule(due_id, delay=0)
    assert get_transport().claim("worker", 60).id == due_id

    with transaction.atomic():
        assert get_queue().cancel(cancelled_id)
        for action in ACTIONS.values():
            assert not action(due_id)
            assert not action(cancelled_id)


@pytest.mark.parametrize("has_outbox", [True, False])
def test_uncommitted_message_raises(configure, has_outbox) -> None:
    configure(OUTBOX=has_outbox, DURABLE=has_outbox)

    with transaction.atomic():
        message_id = publish("t", 0, group="group", delay="1h")
        undelayed_id = publish("t", 0, group="group")
        for action in ACTIONS.values():
            assert not action(undelayed_id)
            with pytest.raises(InvalidArgument, match="on_commit"):
                action(message_id)
        transaction.on_commit(lambda: get_queue().cancel(message_id))

    assert get_queue().scheduled().total == 0


def test_uncommitted_message_is_not_found_in_a_test_case() -> None:
    atomics = TestCase._enter_atomics()
    try:
        assert not get_queue().cancel(publish("t", 0, group="group", delay="1h"))
    finally:
        TestCase._rollback_atomics(atomics)


@pytest.mark.parametrize("cancel_task", [cancel, async_to_sync(acancel)], ids=["sync", "async"])
def test_tasks_are_cancelled_or_raise_if_redis_is_full(default_client, cancel_task) -> None:
    with unsent():
        plain, coalesced = ordered.enqueue(0), coalescing.enqueue(0)

    with full(default_client):
        assert coalescing.get_result(coalesced.id).status == "READY"
        assert cancel_task(plain)
        with pytest.raises(ServerUnavailable, match="nothing was changed"):
            cancel_task(coalesced)

    assert cancel_task(coalesced)
    relay()
    assert get_transport().claim("worker", 60) is None


def test_commands_cancel_or_fail_if_redis_is_full(default_client) -> None:
    message_id = publish_unsent(delay="1h")

    with full(default_client):
        with pytest.raises(CommandError, match="could not be sent"):
            call_command("group_queues", "reschedule", message_id, "--delay=2h")
        call_command("group_queues", "cancel", message_id, "--yes", stdout=io.StringIO())
    relay()

    assert get_queue().scheduled().total == 0
