"""Tests for the outbox and inbox on a non-default database."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from django.db import connections, transaction

from groupqueue import Delivery, handler, publish, registry
from groupqueue.outbox.models import HandledMessages, OutgoingMessage
from groupqueue.testing import run_until_empty
from tests.outbox.conftest import Configure
from tests.worker.databases import migrate_outbox


@pytest.fixture
def _billing(django_db_setup: None, django_db_blocker: Any, tmp_path: Path) -> Iterator[None]:
    """A second database with the outbox tables."""
    connections.settings["billing"] = connections.settings["default"] | {"NAME": tmp_path / "db"}
    try:
        with django_db_blocker.unblock():
            migrate_outbox("billing")
            yield
    finally:
        connections["billing"].close()
        del connections["billing"], connections.settings["billing"]


@pytest.mark.usefixtures("_billing")
def test_outbox_and_inbox_use_configured_database(
    configure: Configure, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(registry, "_handlers", {})
    configure(OUTBOX=["billing"], MAX_GROUP_DEPTH=1)
    handled = []

    @handler("count", once="billing")
    def count(delivery: Delivery) -> None:
        handled.append(delivery.payload)
        if delivery.payload == 1:
            publish("count", 3, group="group")

    with transaction.atomic(using="billing"):
        publish("count", 1, group="group", using="billing")
        publish("count", 2, group="group", using="billing")
        assert OutgoingMessage.objects.using("billing").count() == 2

    run_until_empty()

    assert handled == [1, 2, 3]
    assert HandledMessages.objects.using("billing").count() == 1
    assert not OutgoingMessage.objects.using("billing").exists()
