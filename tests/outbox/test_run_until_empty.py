"""Does `run_until_empty` treat an outbox as a worker would, in each kind of test?"""

from __future__ import annotations

import pytest
from django.db import transaction
from django.test import SimpleTestCase

from groupqueue import Delivery, Outgoing, handler, handlers, publish, publish_many
from groupqueue.outbox import queries
from groupqueue.outbox.models import OutgoingMessage
from groupqueue.testing import capture_published, run_until_empty
from tests.outbox.conftest import Configure


@pytest.fixture(autouse=True)
def handled(configure: Configure, monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The payloads that a handler with `once` got."""
    monkeypatch.setattr(handlers, "_handlers", {})
    payloads: list[int] = []

    @handler("t", once=True)
    def note(delivery: Delivery) -> None:
        payloads.append(delivery.payload)

    return payloads


@pytest.mark.django_db
def test_what_a_large_commit_or_a_full_group_leaves_in_the_outbox_is_handled(
    configure: Configure, handled: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(queries, "MAX_BATCH_ROWS", 2)
    for options in ({}, {"MAX_GROUP_DEPTH": 1}):
        configure(**options)
        handled.clear()
        publish_many([Outgoing("t", number, group="group") for number in range(9)])

        run_until_empty()

        assert handled == list(range(9))
        assert not OutgoingMessage.objects.exists()


@pytest.mark.django_db
def test_rows_of_a_transaction_that_the_test_has_open_stay_where_they_are() -> None:
    with transaction.atomic():
        publish("t", 1, group="group")
        assert run_until_empty().processed == 0
    assert run_until_empty().processed == 1


@pytest.mark.django_db
def test_what_a_handler_with_once_publishes_is_captured_unless_it_fails() -> None:
    @handler("first", once=True, backoff=(60, 60))
    def first(delivery: Delivery) -> None:
        publish("t", delivery.payload, group="follows")
        assert delivery.payload == "works"

    for payload in ("fails", "works"):
        publish("first", payload, group=payload)

    with capture_published() as published:
        run_until_empty(raise_errors=False)

    assert [message.payload for message in published] == ["works"]
    assert not OutgoingMessage.objects.exists()


def test_a_test_without_a_database_needs_none() -> None:
    assert run_until_empty().processed == 0


class WithoutDatabase(SimpleTestCase):
    def test_a_simple_test_case_needs_none_either(self) -> None:
        assert run_until_empty().processed == 0
