"""Tests for the outbox relay in workers."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
import redis
from django.db import connection, connections
from django.db.backends.signals import connection_created

from groupqueue import conf, get_queue, publish
from groupqueue.exceptions import ConfigurationError
from groupqueue.outbox import queries, relay
from groupqueue.outbox.models import OutgoingMessage
from groupqueue.outbox.relay import Relay, TableRelay
from groupqueue.outbox.senders import commit
from groupqueue.transport.connections import get_transport
from tests.outbox.conftest import Configure

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.mark.usefixtures("configure")
def test_relay_sends_leftover_rows_and_later_marks_their_ids_for_expiry(
    default_client: redis.Redis, monkeypatch: pytest.MonkeyPatch
) -> None:
    worker = TableRelay("default", "default", "worker", get_transport())
    with monkeypatch.context() as patch:
        patch.setattr(commit, "MAX_PAGES", 0)
        message_id = publish("t", 1, group="group")

    worker.poll()

    assert not OutgoingMessage.objects.exists()
    assert [message.id for message in get_queue().peek("group").messages] == [message_id]
    [relayed] = default_client.keys("*:relayed:*")
    assert default_client.zscore(relayed, message_id) < 0
    default_client.zincrby(relayed, 61_000, message_id)  # a minute later
    worker.poll()
    assert default_client.zscore(relayed, message_id) > 0


def test_idle_relay_only_renews_its_lease_until_the_interval_has_passed(
    configure: Configure, default_client: redis.Redis, django_assert_num_queries: Any
) -> None:
    configure(RELAY_INTERVAL="1h")
    worker = TableRelay("default", "default", "worker", get_transport())
    worker.poll(if_due=True)
    default_client.delete(*default_client.keys("*:relay:*"))

    with django_assert_num_queries(0):
        worker.poll(if_due=True)

    assert default_client.keys("*:relay:*")


def test_relay_does_not_wait_for_the_interval_while_rows_remain(configure: Configure) -> None:
    configure(RELAY_INTERVAL="1h", MAX_GROUP_DEPTH=1)
    publish("t", 1, group="group")
    publish("t", 2, group="group")
    worker = TableRelay("default", "default", "worker", get_transport())
    assert worker.poll(if_due=True) == 0

    get_queue().purge("group")

    assert worker.poll(if_due=True) == 1


def test_durable_queue_rejects_an_interval_that_would_delay_restoring(configure: Configure) -> None:
    configure(DURABLE=True, RELAY_INTERVAL=5)
    assert conf.get_config("default").relay_interval == 5

    configure(DURABLE=True, RELAY_INTERVAL=6)
    with pytest.raises(ConfigurationError, match="RELAY_INTERVAL"):
        conf.get_config("default")


@pytest.fixture
def sessions() -> Iterator[list[Any]]:
    """The driver connections that are opened during the test."""
    opened = []

    def record(connection: Any, **_: object) -> None:
        opened.append(connection.connection)

    connections.close_all()
    connection_created.connect(record)
    yield opened
    connection_created.disconnect(record)


@pytest.mark.parametrize("durable", [False, True])
def test_leader_reuses_its_connection_for_a_limited_time(
    configure: Configure, sessions: list[Any], monkeypatch: pytest.MonkeyPatch, *, durable: bool
) -> None:
    configure(DURABLE=durable)
    monkeypatch.setattr(relay, "MAX_CONNECTION_AGE_SECONDS", 3600)
    leader = Relay("leader")
    for _ in range(3):
        leader._poll(leader_only=True)
    assert sessions == [connection.connection]

    monkeypatch.setattr(relay, "MAX_CONNECTION_AGE_SECONDS", 0)
    leader._poll(leader_only=True)
    assert connection.connection is None


@pytest.mark.usefixtures("configure")
def test_other_workers_keep_no_connection(default_client: redis.Redis) -> None:
    key = f"{conf.get_config('default').prefix}:relay:{queries.get_database_name('default')}"
    default_client.set(key, "leader")

    Relay("follower")._poll(leader_only=True)

    assert connection.connection is None
