"""Create, age, send and read outbox rows."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from typing import Any

import pytest
from django.db.models import F

from groupqueue import get_queue, publish
from groupqueue.core.identifiers import get_timestamp_ms, new_id
from groupqueue.outbox.models import OutgoingMessage
from groupqueue.outbox.relay import TableRelay
from groupqueue.outbox.senders import commit
from groupqueue.outbox.senders.backlog import BacklogSender
from groupqueue.publishing import encoding
from groupqueue.transport.connections import get_transport

HOUR = 3600
HOUR_MS = HOUR * 1000


@contextlib.contextmanager
def unsent() -> Iterator[None]:
    """Leave committed outbox rows unsent, as if Redis were unavailable."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(commit, "MAX_PAGES", 0)
        yield


def age_rows(hours: float) -> None:
    OutgoingMessage.objects.update(published_ms=F("published_ms") - round(hours * HOUR_MS))


def publish_earlier(payload: object, **options: Any) -> str:
    """Publish a message with a timestamp two hours in the past, to simulate a late commit."""
    message_id = f"{time.time_ns() // 1_000_000 - 2 * HOUR_MS:012x}{new_id()[12:]}"
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(encoding, "new_id", lambda: message_id)
        publish("t", payload, group="group", **options)
    OutgoingMessage.objects.filter(message_id=message_id).update(
        published_ms=get_timestamp_ms(message_id)
    )
    return message_id


def payloads(group: str = "group") -> list[Any]:
    return [message.payload for message in get_queue().peek(group).messages]


def relay() -> int:
    """Send pending rows, as the relay does."""
    return BacklogSender("default", "default", get_transport()).send_all(60)


def worker(name: str = "worker") -> TableRelay:
    return TableRelay("default", "default", name, get_transport())
