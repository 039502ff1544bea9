"""Tests that committed messages reach their queue exactly once and in order."""

from __future__ import annotations

import asyncio
import contextlib
from unittest import mock

import pytest
from django.core.exceptions import SynchronousOnlyOperation
from django.db import OperationalError, connection, transaction

from groupqueue import publish, publish_many
from groupqueue.core.messages import Outgoing
from groupqueue.exceptions import InvalidMessage
from groupqueue.outbox import queries
from groupqueue.outbox.models import OutgoingMessage
from groupqueue.outbox.senders import commit
from groupqueue.queues import get_queue
from groupqueue.testing import capture_published
from groupqueue.transport.connections import get_transport
from support.servers import Server
from tests.outbox.conftest import Configure
from tests.outbox.row_helpers import payloads, relay

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.mark.usefixtures("configure")
def test_messages_are_sent_on_commit_and_dropped_on_rollback() -> None:
    with transaction.atomic():
        first = publish("t", 1, group="group")
        publish_many([Outgoing("t", 2, group="group"), Outgoing("t", 3, group="other")])
        assert payloads() == []
        assert OutgoingMessage.objects.count() == 3
    with transaction.atomic():
        publish("t", 4, group="group")
        transaction.set_rollback(True)
    publish("t", 5, group="group")

    assert payloads() == [1, 2, 5]
    assert payloads("other") == [3]
    assert get_queue().peek("group").messages[0].id == first
    assert not OutgoingMessage.objects.exists()


@pytest.mark.usefixtures("configure")
def test_caught_insert_error_is_the_cause_of_the_broken_transaction() -> None:
    publish("t", 1, group="group")  # Later messages don't have to read the database's name.
    error = OperationalError("disk I/O error")

    with transaction.atomic():
        failing = connection.execute_wrapper(mock.Mock(side_effect=error))
        with failing, pytest.raises(OperationalError):
            publish("t", 2, group="group")
        with pytest.raises(transaction.TransactionManagementError) as raised:
            OutgoingMessage.objects.count()

    assert raised.value.__cause__ is error


@pytest.mark.usefixtures("configure")
def test_order_is_preserved_across_redis_outage(
    default_server: Server, caplog: pytest.LogCaptureFixture
) -> None:
    default_server.stop()
    try:
        with transaction.atomic():
            publish("t", 1, group="group", delay=0.001)
        publish("t", 2, group="group")
    finally:
        default_server.start()
    assert [record.action for record in caplog.records].count("outbox_waits") == 1
    assert OutgoingMessage.objects.count() == 2

    publish("t", 3, group="group")

    assert payloads() == [1, 2, 3]
    assert relay() == 0


@pytest.mark.usefixtures("configure")
def test_crash_before_row_deletion_causes_no_duplicates(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(queries, "delete", lambda *_: None)
        publish("t", 1, group="group")
        publish("t", 2, group="group")
    assert payloads() == [1, 2]
    lease = get_transport().claim("worker", 60)
    assert lease is not None
    get_transport().ack(lease)

    publish("t", 3, group="group")

    assert payloads() == [2, 3]
    assert relay() == 0
    assert not OutgoingMessage.objects.exists()


def test_dedup_conflict_or_full_group_does_not_block_other_rows(configure: Configure) -> None:
    configure(MAX_GROUP_DEPTH=2)
    publish_many([Outgoing("t", number, group="full") for number in range(5)])
    first = publish("t", 1, group="group", dedup_key="key")
    publish("t", 2, group="group", dedup_key="key")
    publish("t", 3, group="group")

    assert (payloads("full"), payloads()) == ([0, 1], [1, 3])
    rejected = OutgoingMessage.objects.exclude(refused="").get()
    assert first in rejected.refused
    lease = get_transport().claim("worker", 60)
    assert lease is not None
    get_transport().ack(lease)
    assert relay() == 1
    assert OutgoingMessage.objects.filter(refused="").count() == 2


@pytest.mark.usefixtures("configure")
def test_backlog_is_sent_in_order_across_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queries, "MAX_BATCH_ROWS", 7)
    monkeypatch.setattr(commit, "MAX_PAGES", 0)  # Leave all rows to the relay.
    publish_many([Outgoing("t", number, group=f"g-{number % 3}") for number in range(50)])

    assert relay() == 50
    for group in range(3):
        assert payloads(f"g-{group}") == list(range(group, 50, 3))[:20]


@pytest.mark.usefixtures("configure")
def test_captured_messages_bypass_outbox() -> None:
    with capture_published() as published:
        publish("t", 1, group="group")

    assert published.topics() == ["t"]
    assert not OutgoingMessage.objects.exists()
    with contextlib.ExitStack() as committing:
        committing.enter_context(transaction.atomic())
        publish("t", 2, group="group")
        with capture_published() as published:
            committing.close()
    assert (published.topics(), payloads()) == ([], [2])


@pytest.mark.usefixtures("configure")
def test_unknown_database_is_rejected() -> None:
    with pytest.raises(InvalidMessage, match=r"using.*elsewhere"):
        publish("t", 1, group=None, using="elsewhere")


@pytest.mark.usefixtures("configure")
async def test_publish_in_async_code_suggests_apublish() -> None:
    with pytest.raises(SynchronousOnlyOperation, match="apublish"):
        publish("t", 1, group="group")


@pytest.mark.usefixtures("configure")
def test_publish_under_the_loop_of_a_sync_library_suggests_waiting_for_its_end() -> None:
    with contextlib.closing(asyncio.new_event_loop()) as loop:
        asyncio._set_running_loop(loop)  # As inside `with sync_playwright()`.
        try:
            with pytest.raises(SynchronousOnlyOperation, match="after the block"):
                publish("t", 1, group="group")
        finally:
            asyncio._set_running_loop(None)

    publish("t", 2, group="group")
    assert payloads() == [2]
