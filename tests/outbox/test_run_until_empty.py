"""Tests for `run_until_empty()` with an outbox."""

from __future__ import annotations

import pytest
from django.db import transaction
from django.test import SimpleTestCase

from groupqueue import Delivery, Outgoing, handler, publish, publish_many, registry
from groupqueue.outbox import queries
from groupqueue.outbox.models import OutgoingMessage
from groupqueue.testing import capture_published, run_until_empty
from tests.outbox.conftest import Configure


@pytest.fixture(autouse=True)
def handled(configure: Configure, monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The payloads received by a handler that is declared with `once`."""
    monkeypatch.setattr(registry, "_handlers", {})
    payloads: list[int] = []

    @handler("t", once=True)
    def record(delivery: Delivery) -> None:
        payloads.append(delivery.payload)

    return payloads


@pytest.mark.django_db
def test_leftover_outbox_rows_are_handled(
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
def test_uncommitted_rows_are_not_sent() -> None:
    with transaction.atomic():
        publish("t", 1, group="group")
        assert run_until_empty().processed == 0
    assert run_until_empty().processed == 1


@pytest.mark.django_db
def test_captured_messages_exclude_those_published_by_a_failed_handler() -> None:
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


def test_run_until_empty_works_without_database_access() -> None:
    assert run_until_empty().processed == 0


class WithoutDatabase(SimpleTestCase):
    def test_run_until_empty_works_in_simple_test_case(self) -> None:
        assert run_until_empty().processed == 0
