"""Tests for the outbox relay in workers."""

from __future__ import annotations

import pytest
import redis

from groupqueue import get_queue, publish
from groupqueue.outbox import sender
from groupqueue.outbox.models import OutgoingMessage
from groupqueue.outbox.relay import TableRelay
from groupqueue.transport.connections import get_transport

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.mark.usefixtures("configure")
def test_relay_sends_leftover_rows_and_later_marks_their_ids_for_expiry(
    default_client: redis.Redis, monkeypatch: pytest.MonkeyPatch
) -> None:
    worker = TableRelay("default", "default", "worker", get_transport())
    with monkeypatch.context() as patch:
        patch.setattr(sender, "MAX_PAGES_AFTER_COMMIT", 0)
        message_id = publish("t", 1, group="group")

    worker.poll()

    assert not OutgoingMessage.objects.exists()
    assert [message.id for message in get_queue().peek("group").messages] == [message_id]
    [relayed] = default_client.keys("*:relayed:*")
    assert default_client.zscore(relayed, message_id) < 0
    default_client.zincrby(relayed, 61_000, message_id)  # a minute later
    worker.poll()
    assert default_client.zscore(relayed, message_id) > 0
