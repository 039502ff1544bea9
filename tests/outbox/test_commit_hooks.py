"""Tests for the work and the warnings that follow a commit with many savepoints or hooks."""

from __future__ import annotations

import contextlib
from typing import Any

import pytest
import redis
from django.db import connection, transaction
from django.test.utils import CaptureQueriesContext

from groupqueue import get_queue, publish
from groupqueue.outbox import queries
from groupqueue.outbox.backlog import get_backlog
from groupqueue.outbox.models import OutgoingMessage
from groupqueue.publishing import middleware
from support.servers import Server
from tests.outbox.conftest import Configure
from tests.outbox.row_helpers import HOUR, age_rows, payloads, relay, unsent

pytestmark = pytest.mark.django_db(transaction=True)


def count_queries_after_commit(messages: int, *, savepoint: bool) -> int:
    captured = CaptureQueriesContext(connection)
    with contextlib.ExitStack() as stack, transaction.atomic():
        transaction.on_commit(lambda: stack.enter_context(captured))
        for number in range(messages):
            with transaction.atomic(savepoint=savepoint):
                publish("t", number, group=f"g-{number}")
    return len(captured)


@pytest.mark.parametrize("durable", [False, True])
def test_savepoints_add_no_queries_after_the_commit(configure: Configure, *, durable: bool) -> None:
    configure(DURABLE=durable)
    publish("t", 0, group="first")  # Later messages don't have to read the database's name.

    expected = count_queries_after_commit(20, savepoint=False)

    assert count_queries_after_commit(20, savepoint=True) == expected
    assert get_backlog("default").waiting == 0


@pytest.mark.parametrize("durable", [False, True])
@pytest.mark.parametrize("has_hooks", [False, True])
def test_send_limit_applies_to_the_whole_commit(
    configure: Configure, monkeypatch: pytest.MonkeyPatch, *, durable: bool, has_hooks: bool
) -> None:
    configure(DURABLE=durable)
    monkeypatch.setattr(queries, "MAX_BATCH_ROWS", 5)  # The limit is two batches.

    with transaction.atomic():
        for number in range(0, 15, 3):
            with transaction.atomic():
                for offset in range(3):
                    publish("t", number + offset, group=f"g-{number}")
            if has_hooks:
                transaction.on_commit(lambda: None)

    assert get_backlog("default").waiting == 5
    assert relay() == 5
    assert [n for start in range(0, 15, 3) for n in payloads(f"g-{start}")] == list(range(15))


@pytest.mark.parametrize("durable", [False, True])
def test_send_limit_does_not_reorder_overdue_messages(
    configure: Configure, monkeypatch: pytest.MonkeyPatch, *, durable: bool
) -> None:
    configure(DURABLE=durable)
    monkeypatch.setattr(queries, "MAX_BATCH_ROWS", 3)
    with unsent():
        publish("t", 2, group="group", delay=HOUR)
        publish("t", 1, group="group")
    age_rows(2)

    with transaction.atomic():
        for number in range(5):  # One less than the limit.
            publish("t", number, group="other")
        transaction.on_commit(lambda: None)
        publish("t", 3, group="group")
    relay()

    assert payloads() == [1, 2, 3]


@pytest.mark.usefixtures("configure")
def test_rolled_back_messages_are_neither_counted_nor_traced(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    traced = []

    class Tracer:
        def trace_send(self, envelopes: Any, queue: str) -> contextlib.nullcontext[None]:
            traced.extend(envelope.group for envelope in envelopes)
            return contextlib.nullcontext()

    monkeypatch.setattr(middleware, "installed", lambda _: [Tracer()])
    monkeypatch.setattr(queries, "MAX_BATCH_ROWS", 1)

    with transaction.atomic():
        for group in "ab":
            publish("t", 1, group=group)
            with transaction.atomic():
                publish("t", 1, group="rolled back")
                transaction.set_rollback(True)

    assert (payloads("a"), payloads("b")) == ([1], [1])
    assert traced == ["a", "b"]


@pytest.mark.django_db
@pytest.mark.usefixtures("configure")
def test_each_simulated_commit_has_its_own_limit(
    monkeypatch: pytest.MonkeyPatch, django_capture_on_commit_callbacks: Any
) -> None:
    monkeypatch.setattr(queries, "MAX_BATCH_ROWS", 1)
    for number in range(3):
        with django_capture_on_commit_callbacks(execute=True):
            publish("t", number, group="group")

    assert payloads() == [0, 1, 2]


@pytest.mark.usefixtures("configure")
def test_hook_runs_before_the_messages_that_were_published_after_it() -> None:
    seen = []
    with transaction.atomic():
        publish("t", 1, group="a")
        transaction.on_commit(lambda: seen.extend(payloads("a") + payloads("b")))
        with transaction.atomic():
            publish("t", 2, group="b")

    assert (seen, payloads("b")) == ([1], [2])


@pytest.mark.usefixtures("configure")
def test_rolled_back_messages_are_dropped_with_and_without_the_outbox(settings: Any) -> None:
    queues = settings.GROUPQUEUE
    settings.GROUPQUEUE = {"default": queues["default"] | {"OUTBOX": False}, "b": queues["default"]}

    with transaction.atomic():
        publish("t", 1, group="group")
        publish("t", 1, group="group", queue="b")
        with transaction.atomic():
            publish("t", "rolled back", group="group", queue="b", delay=0.001)
            publish("t", "rolled back", group="group")
            transaction.set_rollback(True)
        publish("t", 2, group="group", queue="b")
        publish("t", 2, group="group")

    assert payloads() == [1, 2]
    assert [message.payload for message in get_queue("b").peek("group").messages] == [1, 2]


@pytest.mark.long
@pytest.mark.parametrize("durable", [False, True])
def test_each_outage_logs_one_warning(
    configure: Configure, own_server: Server, caplog: pytest.LogCaptureFixture, *, durable: bool
) -> None:
    configure(CONNECTION=own_server.url, DURABLE=durable)
    for outage in (1, 2):
        own_server.stop()
        for group in "abc":
            publish("t", outage, group=group)
        own_server.start()
        publish("t", outage, group="a")

        assert [record.action for record in caplog.records].count("outbox_waits") == outage


def test_healthy_shards_do_not_repeat_the_warning_about_a_failing_one(
    configure: Configure, default_client: redis.Redis, caplog: pytest.LogCaptureFixture
) -> None:
    configure(SHARDS=2)
    publish("t", 0, group="a")
    [key] = default_client.keys("*:relayed:*")
    default_client.set(key, "not a sorted set")

    for group in "abcdefgh" * 2:
        publish("t", 1, group=group)

    assert 1 < OutgoingMessage.objects.count() < 16
    assert [record.action for record in caplog.records].count("outbox_waits") == 1
