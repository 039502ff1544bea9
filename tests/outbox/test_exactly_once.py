"""Tests that a redelivered message affects the database only once."""

from __future__ import annotations

import contextlib
import sqlite3
from collections.abc import Callable
from typing import Any

import pytest
from asgiref.sync import sync_to_async
from django.contrib.auth.models import Group
from django.db import connection

from groupqueue import Delivery, handler, publish, registry
from groupqueue.exceptions import HandlerError, StaleLease
from groupqueue.outbox.inbox import queries as inbox_queries
from groupqueue.outbox.models import HandledMessages, OutgoingMessage
from groupqueue.queues import get_queue
from groupqueue.testing import run_until_empty
from groupqueue.worker.execution import exactly_once
from tests.outbox.conftest import Configure
from tests.outbox.lease_helpers import claim, release, work

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.usefixtures("default_client")]


@pytest.fixture(autouse=True)
def _isolate_handlers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(registry, "_handlers", {})


def names() -> list[str]:
    return list(Group.objects.order_by("pk").values_list("name", flat=True))


def declare(hook: Callable[[Delivery], None] = lambda _: None) -> None:
    """Declare a handler that writes a row, publishes a message and optionally fails."""
    get_queue().pause("follows")

    @handler("add", once=True)
    def add(delivery: Delivery) -> None:
        Group.objects.create(name=f"{delivery.payload}{Group.objects.count()}")
        publish("added", delivery.payload, group="follows")
        hook(delivery)


def test_redelivered_batch_is_not_applied_twice() -> None:
    declare()
    for name in "abcd":
        publish("add", name, group="group")
    first = claim(batch=3)
    assert work(first) == "ack"
    release(first)

    for _ in range(2):  # Only d is new in the first round, and nothing is new in the second.
        redelivery = claim(batch=4)
        assert work(redelivery) == "ack"
        release(redelivery)

    assert names() == ["a0", "b1", "c2", "d3"]
    assert [message.payload for message in get_queue().peek("follows").messages] == list("abcd")
    assert not OutgoingMessage.objects.exists()
    [fence] = HandledMessages.objects.all()
    assert len(fence.message_ids.split()) == 4


def test_failed_attempt_is_rolled_back_and_retried() -> None:
    failures = [ValueError("first")]

    def fail(_: Delivery) -> None:
        if failures:
            raise failures.pop()

    declare(fail)
    publish("add", "a", group="group")
    failed = claim()
    assert work(failed) == "retry"
    assert (names(), OutgoingMessage.objects.count()) == ([], 0)
    release(failed)

    assert work(claim()) == "ack"

    assert names() == ["a0"]


def test_writes_of_a_worker_that_lost_its_lease_are_not_committed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    declare()
    publish("add", "a", group="group")
    stale, read = claim(), inbox_queries.read

    def read_before_another_worker(using: str, deliveries: list[Delivery]) -> object:
        monkeypatch.setattr(inbox_queries, "read", read)
        state = read(using, deliveries)
        release(stale)
        assert work(claim()) == "ack"
        return state

    monkeypatch.setattr(inbox_queries, "read", read_before_another_worker)
    work(stale)

    assert names() == ["a0"]


def test_expired_lease_rolls_back_transaction() -> None:
    declare(lambda _: setattr(stale.owned, "expires_at", 0.0))
    publish("add", "a", group="group")
    stale = claim()

    assert work(stale) == "retry"

    assert isinstance(stale.owned.error, StaleLease)
    assert names() == []


@pytest.mark.django_db(transaction=False)
@pytest.mark.parametrize("wrap", [lambda function: function, sync_to_async], ids=["sync", "async"])
def test_exactly_once_handlers_work_inside_django_test_case(
    configure: Configure, wrap: Any
) -> None:
    @handler("added", once=True)
    def added(delivery: Delivery) -> None:
        Group.objects.create(name=f"{delivery.payload} follows")

    def add(delivery: Delivery) -> None:
        Group.objects.create(name=delivery.payload)
        added.publish(delivery.payload, group="group")

    handler("add", once=True)(wrap(add))
    publish("add", "a", group="group")

    assert run_until_empty().processed == 2
    assert names() == ["a", "a follows"]
    assert not OutgoingMessage.objects.exists()


def test_exactly_once_handler_rejects_unknown_database() -> None:
    for database in ("elsewhere", 1, None):
        with pytest.raises(HandlerError, match=f"'default'.*{database!r}"):
            handler("add", once=database)(lambda delivery: None)  # type: ignore[arg-type]


def test_sqlite_write_lock_is_acquired_before_handler(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    deliveries: list[Delivery] = []

    @handler("t")
    def record(delivery: Delivery) -> None:
        deliveries.append(delivery)

    publish("t", 1, group="group")
    work(claim())
    connection.close()
    monkeypatch.setitem(connection.settings_dict, "OPTIONS", {"timeout": 0})
    other = sqlite3.connect(connection.settings_dict["NAME"], timeout=0)

    def release_lock() -> bool:
        other.rollback()
        return True

    def write(_: Delivery) -> None:
        with pytest.raises(sqlite3.OperationalError, match="locked"):
            other.execute("BEGIN IMMEDIATE")
        Group.objects.create(name="written")

    with contextlib.closing(other), contextlib.closing(connection):
        other.execute("BEGIN IMMEDIATE")
        exactly_once.call_once(write, deliveries[0], "default", has_lease=release_lock)
        assert names() == ["written"]
