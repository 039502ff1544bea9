"""Tests for the rows that publishers leave pending after sending them."""

from __future__ import annotations

import contextlib
import re
from typing import Any

import pytest
from django.db import connection, transaction
from django.test.utils import CaptureQueriesContext

from groupqueue import Outgoing, get_queue, publish, publish_many, signals
from groupqueue.conf import get_config
from groupqueue.core.inspection.dead_letters import ALL_DEAD_LETTERS
from groupqueue.exceptions import ServerUnavailable
from groupqueue.outbox import pending_rows, queries, row_inspector
from groupqueue.outbox.backlog import get_backlog
from groupqueue.outbox.durable.rows import KeptRows
from groupqueue.outbox.models import OutgoingMessage
from groupqueue.outbox.row_inspector import count_rows as count_listed_rows
from groupqueue.outbox.row_inspector import list_rows
from groupqueue.outbox.senders import keeping
from groupqueue.publishing.encoding import prepare
from groupqueue.transport.connections import get_transport
from groupqueue.transport.redis import RedisTransport
from tests.durable.conftest import (
    ALL_DATABASES,
    count_rows,
    dead_payloads,
    payloads,
    publish_range,
    relay,
)
from tests.outbox.row_helpers import unsent

pytestmark = pytest.mark.quick


@ALL_DATABASES
def test_busy_group_is_moved_in_batches_and_survives_losses(snapshots) -> None:
    for number in range(keeping.MAX_PREDECESSORS):
        publish("t", number, group="group")
    assert count_rows() == (15, 0)
    publish("t", 15, group="group")
    assert count_rows() == (0, 16)
    saved = snapshots.save()
    publish("t", 16, group="group")
    with CaptureQueriesContext(connection) as captured:
        publish("t", 17, group="group")
    assert len(captured) <= 2

    snapshots.restore(saved)
    publish("t", 18, group="group")
    assert payloads() == list(range(19))
    publish("t", 19, group="group")
    snapshots.flush()
    publish("t", 20, group="group")
    assert payloads() == list(range(21))


def test_relay_deletes_a_finished_row_without_moving_it() -> None:
    publish_range(1)
    get_transport().ack(get_transport().claim("worker", 60))

    with CaptureQueriesContext(connection) as captured:
        relay()

    assert count_rows() == (0, 0)
    assert not [query for query in captured if re.match("INSERT.*keptmessage", query["sql"])]


@ALL_DATABASES
def test_only_unsent_rows_are_reported_as_waiting(configure, snapshots, monkeypatch) -> None:
    configure(SHARDS=3)
    monkeypatch.setattr(queries, "MAX_BATCH_ROWS", 2)
    for group in "abcde":
        publish("t", 0, group=group)
    with unsent():
        waiting = publish("t", 1, group="a")

    backlog = get_backlog("default")
    assert (count_rows(), backlog.waiting, backlog.kept) == ((6, 0), 1, 5)
    assert [row.id for row in list_rows("default").rows] == [waiting]
    assert (count_listed_rows("default", 100), get_backlog("default", "b").waiting) == (1, 0)

    def fail(*_: Any) -> None:
        raise ServerUnavailable("down")

    with monkeypatch.context() as patch:
        patch.setattr(RedisTransport, "perform", fail)
        assert get_backlog("default").waiting == 6
    snapshots.flush()
    assert get_backlog("default").waiting == 6


@ALL_DATABASES
@pytest.mark.parametrize("is_atomic", [False, True])
def test_purge_covers_lost_rows_but_not_its_own_transaction(snapshots, is_atomic) -> None:
    publish_range(2)
    snapshots.flush()

    if is_atomic:
        with transaction.atomic():
            publish("t", "later", group="group")
            assert get_queue().purge("group") == 2
    else:
        assert get_queue().purge("group") == 2
        publish("t", "later", group="group")

    assert payloads() == ["later"]
    snapshots.flush()
    relay()
    assert payloads() == ["later"]


def test_action_on_a_pending_row_is_recorded_while_redis_is_full(default_client, snapshots) -> None:
    ids = publish_range(2)
    default_client.config_set("maxmemory", 1)
    try:
        assert get_queue().skip("group", ids[0]) == "ok"
    finally:
        default_client.config_set("maxmemory", 0)
    snapshots.flush()
    relay()

    assert (dead_payloads(), payloads()) == ([0], [1])


def test_redriven_message_stays_behind_a_pending_row(snapshots) -> None:
    [first] = publish_range(1)
    get_queue().skip("group", first)
    publish("t", 1, group="group")
    publish("t", 2, group="group")
    assert count_rows() == (1, 2)

    get_queue().redrive(ALL_DEAD_LETTERS, to_tail=True)
    snapshots.flush()
    relay()

    assert payloads() == [1, 2, 0]


@ALL_DATABASES
@pytest.mark.parametrize("case", ["scheduled", "paused", "stopped", "depth", "no relay"])
def test_row_is_moved_if_sending_it_again_would_differ(configure, case) -> None:
    if case == "scheduled":
        publish("t", 0, group="group", delay=3600)
        publish("t", 0, group="group")
    elif case == "paused":
        get_queue().pause("group")
    elif case == "stopped":
        get_queue().stop()
    elif case == "depth":
        configure(MAX_GROUP_DEPTH=10)
    else:
        publish_range(1000, "other")

    publish("t", 1, group="group")

    assert count_rows()[0] == 0


def test_row_is_moved_if_a_pending_predecessor_is_scheduled(monkeypatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(KeptRows, "keep", lambda *_: set())
        publish("t", 0, group="group", delay=3600)
    assert count_rows() == (1, 0)

    publish("t", 1, group="group")

    assert count_rows() == (0, 2)


def test_row_that_commits_late_keeps_its_position_after_a_loss(snapshots) -> None:
    publish("t", "first", group="group")
    OutgoingMessage.objects.update(id=10**6)
    with transaction.atomic():
        message_id = publish("t", "second", group="group")
        OutgoingMessage.objects.filter(message_id=message_id).update(id=1)
    snapshots.flush()
    relay()

    assert payloads() == ["first", "second"]


def test_signal_is_sent_once_by_whoever_moves_the_row() -> None:
    signalled = []

    def receive(message_id: str, **_: Any) -> None:
        signalled.append(message_id)

    signals.message_published.connect(receive)
    try:
        ids = publish_range(2)
        assert (signalled, count_rows()) == (ids, (0, 2))
        relay()
    finally:
        signals.message_published.disconnect(receive)
    assert signalled == ids


def test_pending_rows_do_not_use_up_a_commits_limit(monkeypatch) -> None:
    for number in range(10):
        publish("t", number, group="group")
    monkeypatch.setattr(queries, "MAX_BATCH_ROWS", 3)

    publish_many(Outgoing("t", number, group="group") for number in range(10, 15))

    assert payloads() == list(range(15))


def test_repeated_insert_does_not_hide_later_waiting_rows(monkeypatch) -> None:
    monkeypatch.setattr(queries, "MAX_BATCH_ROWS", 3)
    config = get_config("default")
    envelopes = [prepare(config, Outgoing("t", number, group="group")) for number in range(6)]
    queries.write("default", "default", [envelopes[0], *envelopes])

    assert [row.id for row in list_rows("default").rows] == [envelope.id for envelope in envelopes]


def test_building_listed_rows_does_not_count_towards_query_timeout(monkeypatch) -> None:
    envelope = prepare(get_config("default"), Outgoing("t", 0, group="group"))
    queries.write("default", "default", [envelope])
    events = []

    @contextlib.contextmanager
    def query_timeout(_connection):
        yield
        events.append("timeout ended")

    monkeypatch.setattr(row_inspector, "query_timeout", query_timeout)
    monkeypatch.setattr(row_inspector, "OutboxRow", lambda **_: events.append("row built"))
    list_rows("default")
    assert events == ["timeout ended", "row built"]


def test_pages_of_a_group_start_at_the_lowest_key(monkeypatch) -> None:
    monkeypatch.setattr(queries, "MAX_BATCH_ROWS", 2)
    for key in (1, 2, 3):
        OutgoingMessage.objects.create(
            pk=key, queue=queries.get_stored_name("default"), group_key="g", size=0, published_ms=0
        )

    pages = pending_rows.iterate_pages("default", "default", "g")
    assert [[row.key for row in page] for page in pages] == [[1, 2], [3]]
