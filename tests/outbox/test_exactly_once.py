"""Does a message have its effect on the database once, however often it is delivered?"""

from __future__ import annotations

import contextlib
import sqlite3
import time
from collections.abc import Callable
from typing import Any

import pytest
from asgiref.sync import sync_to_async
from django.contrib.auth.models import Group
from django.db import connection

from groupqueue import Delivery, handler, handlers, publish
from groupqueue.conf import get_config
from groupqueue.core.calls import Settlement
from groupqueue.exceptions import HandlerError
from groupqueue.outbox import exactly_once, inbox_queries
from groupqueue.outbox.models import HandledMessages, OutgoingMessage
from groupqueue.queues import get_queue
from groupqueue.testing import run_until_empty
from groupqueue.transport.connections import get_transport
from groupqueue.worker.execution.executor import handle, prepare
from groupqueue.worker.in_flight import InFlight
from tests.outbox.conftest import Configure

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.usefixtures("default_client")]


@pytest.fixture(autouse=True)
def _handlers_of_the_test(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(handlers, "_handlers", {})


def claim(batch: int = 1) -> InFlight:
    """Lease the next messages of the group, as a worker does."""
    [lease] = get_transport().turn("worker", [], 1, visibility=300, batch=batch).leases
    now = time.monotonic()
    return InFlight(get_config(), lease, now + 300, now, handles_all=batch > 1)


def work(in_flight: InFlight) -> str:
    """Handle what was leased; return how it would be settled."""
    assert prepare(in_flight)
    handle(in_flight)
    assert in_flight.settlement is not None
    return in_flight.settlement.outcome


def hand_back(in_flight: InFlight) -> None:
    """End a lease as if its worker had died before it could settle it."""
    get_transport().settle(Settlement.release(in_flight.lease))


def names() -> list[str]:
    return list(Group.objects.order_by("pk").values_list("name", flat=True))


def declare(before: Callable[[Delivery], None] = lambda _: None) -> None:
    """Declare a handler that writes a row, publishes and may fail."""
    get_queue().pause("follows")

    @handler("add", once=True)
    def add(delivery: Delivery) -> None:
        Group.objects.create(name=f"{delivery.payload}{Group.objects.count()}")
        publish("added", delivery.payload, group="follows")
        before(delivery)


def test_what_comes_again_after_a_crash_in_a_lease_of_several_has_no_second_effect() -> None:
    declare()
    for name in "abcd":
        publish("add", name, group="group")
    first = claim(batch=3)
    assert work(first) == "ack"
    hand_back(first)

    for _ in range(2):  # a, b and c again, and then with d
        again = claim(batch=4)
        assert work(again) == "ack"
        hand_back(again)

    assert names() == ["a0", "b1", "c2", "d3"]
    assert [message.payload for message in get_queue().peek("follows").messages] == list("abcd")
    assert not OutgoingMessage.objects.exists()
    [notes] = HandledMessages.objects.all()
    assert len(notes.message_ids.split()) == 4


def test_a_failed_call_leaves_nothing_and_is_tried_again() -> None:
    failures = [ValueError("first")]

    def fail(_: Delivery) -> None:
        if failures:
            raise failures.pop()

    declare(fail)
    publish("add", "a", group="group")
    failed = claim()
    assert work(failed) == "retry"
    assert (names(), OutgoingMessage.objects.count()) == ([], 0)
    hand_back(failed)

    assert work(claim()) == "ack"

    assert names() == ["a0"]


def test_a_worker_that_is_late_changes_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    declare()
    publish("add", "a", group="group")
    late, read = claim(), inbox_queries.read

    def read_before_another_worker(using: str, deliveries: list[Delivery]) -> object:
        monkeypatch.setattr(inbox_queries, "read", read)
        notes = read(using, deliveries)
        hand_back(late)
        assert work(claim()) == "ack"
        return notes

    monkeypatch.setattr(inbox_queries, "read", read_before_another_worker)
    work(late)

    assert names() == ["a0"]


def test_a_lease_that_has_ended_rolls_its_transaction_back() -> None:
    declare(lambda _: setattr(late, "lasts_until", 0.0))
    publish("add", "a", group="group")
    late = claim()

    assert work(late) == "retry"

    assert names() == []


@pytest.mark.django_db(transaction=False)
@pytest.mark.parametrize("kind", [lambda function: function, sync_to_async], ids=["", "async"])
def test_a_testcase_runs_what_its_handlers_do_once(configure: Configure, kind: Any) -> None:
    @handler("added", once=True)
    def added(delivery: Delivery) -> None:
        Group.objects.create(name=f"{delivery.payload} follows")

    def add(delivery: Delivery) -> None:
        Group.objects.create(name=delivery.payload)
        added.publish(delivery.payload, group="group")

    handler("add", once=True)(kind(add))
    publish("add", "a", group="group")

    assert run_until_empty().processed == 2
    assert names() == ["a", "a follows"]
    assert not OutgoingMessage.objects.exists()


def test_only_a_database_can_be_named() -> None:
    for database in ("elsewhere", 1, None):
        with pytest.raises(HandlerError, match="a database of DATABASES, 'default', not"):
            handler("add", once=database)(lambda delivery: None)  # type: ignore[arg-type]


def test_on_sqlite_a_handler_waits_for_the_write_lock_and_begins_with_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    deliveries: list[Delivery] = []

    @handler("t")
    def keep(delivery: Delivery) -> None:
        deliveries.append(delivery)

    publish("t", 1, group="group")
    work(claim())
    connection.close()
    monkeypatch.setitem(connection.settings_dict, "OPTIONS", {"timeout": 0})
    other = sqlite3.connect(connection.settings_dict["NAME"], timeout=0)

    def let_go() -> bool:
        other.rollback()
        return True

    def write(_: Delivery) -> None:
        with pytest.raises(sqlite3.OperationalError, match="locked"):
            other.execute("BEGIN IMMEDIATE")
        Group.objects.create(name="written")

    with contextlib.closing(other), contextlib.closing(connection):
        other.execute("BEGIN IMMEDIATE")
        exactly_once.call_once(write, deliveries[0], "default", is_held=let_go)
        assert names() == ["written"]
