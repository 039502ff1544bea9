"""Tests that delays, expiry and deduplication windows are measured from the commit time."""

from __future__ import annotations

import contextlib
import datetime
import time
import weakref
from typing import Any

import pytest
import redis
from django.db import connection, transaction
from django.test.utils import CaptureQueriesContext

from groupqueue import (
    Delivery,
    Outgoing,
    get_queue,
    handler,
    publish,
    publish_many,
    registry,
)
from groupqueue.outbox import commit_times, queries
from groupqueue.outbox.commit_times import ClockReading
from groupqueue.outbox.models import OutgoingMessage
from groupqueue.outbox.senders import backlog
from groupqueue.testing import run_until_empty
from groupqueue.transport.connections import get_transport
from tests.outbox.conftest import Configure
from tests.outbox.row_helpers import (
    HOUR,
    HOUR_MS,
    age_rows,
    payloads,
    publish_earlier,
    relay,
    unsent,
)

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.usefixtures("configure")]


def relay_elsewhere() -> None:
    """Send outbox rows as another process would, without this process's recorded commit times."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(commit_times, "_by_message_id", weakref.WeakValueDictionary())
        relay()


def scheduled(client: redis.Redis) -> list[str]:
    return [
        member.decode() for member in client.zrange(f"{get_transport().prefix}:scheduled", 0, -1)
    ]


@pytest.fixture(params=[500, 2], ids=["one call", "several calls"])
def _page_sizes(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queries, "MAX_BATCH_ROWS", request.param)
    monkeypatch.setattr(backlog, "MAX_LISTED_ROWS", request.param * 2)


@pytest.fixture
def coalesced(monkeypatch: pytest.MonkeyPatch) -> list[object]:
    """Register a coalescing handler, and return the payloads that it receives."""
    monkeypatch.setattr(registry, "_handlers", {})
    received: list[object] = []

    @handler("t", coalesce=True)
    def handle(delivery: Delivery) -> None:
        received.append(delivery.payload)

    return received


@pytest.mark.parametrize("sender", ["publisher", "relay later", "relay during an earlier hook"])
def test_delay_and_expiry_are_measured_from_commit_time(
    sender: str, default_client: redis.Redis
) -> None:
    with unsent() if sender == "relay later" else contextlib.nullcontext(), transaction.atomic():
        if sender == "relay during an earlier hook":
            transaction.on_commit(relay_elsewhere)
        first = publish_earlier(1, delay=HOUR)
        with transaction.atomic():
            second = publish_earlier(2, delay=HOUR)
            publish_earlier(3, expires_in=HOUR)
    relay_elsewhere()

    assert scheduled(default_client) == [first, second]
    assert payloads() == [3]
    assert get_transport().claim("worker", 60) is not None


@pytest.mark.parametrize("is_alive", [True, False])
def test_relay_uses_publish_time_if_commit_time_is_never_recorded(
    monkeypatch: pytest.MonkeyPatch, *, is_alive: bool
) -> None:
    with transaction.atomic():
        publish_earlier(1, expires_in=HOUR)
        record_commit = connection.run_on_commit[0][1]
        connection.run_on_commit.clear()
    stored_times = queries.stored_times

    def poll(*arguments: Any) -> dict[int, int]:
        if is_alive:
            record_commit()
        return stored_times(*arguments)

    monkeypatch.setattr(queries, "stored_times", poll)
    monkeypatch.setattr(commit_times, "PUBLISHER_TIMEOUT_SECONDS", 60 if is_alive else 0.02)
    relay_elsewhere()

    assert payloads() == [1]
    assert (get_transport().claim("worker", 60) is not None) == is_alive


def test_short_transaction_needs_no_extra_query_to_record_commit_time(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(commit_times, "TOLERANCE_MS", HOUR_MS)
    queries.get_database_name("default")
    with CaptureQueriesContext(connection) as captured, transaction.atomic():
        publish("t", 1, group="group", delay=HOUR)

    statements = [query["sql"].split()[0] for query in captured if "outbox" in query["sql"]]
    assert statements == ["INSERT", "SELECT", "DELETE"]


@pytest.mark.usefixtures("_page_sizes")
def test_messages_with_equal_delays_keep_their_order(default_client: redis.Redis) -> None:
    with transaction.atomic():
        ids = publish_many(Outgoing("t", n, group="group", delay=HOUR) for n in range(9))
    relay()
    with unsent():
        ids.append(publish("t", 9, group="group", delay=HOUR))
    age_rows(0.1)  # This publisher's clock is behind.
    relay()

    assert scheduled(default_client) == ids


@pytest.mark.usefixtures("_page_sizes")
@pytest.mark.parametrize("sender", ["relay", "publisher"])
def test_overdue_rows_are_enqueued_in_order_of_due_time(sender: str) -> None:
    start = datetime.datetime.now(datetime.UTC) - datetime.timedelta(hours=10)
    with unsent():
        publish("t", 8, group="group", delay=8 * HOUR, dedup_key="é" * 200)  # A long header.
        publish("t", 7, group="group", eta=start + datetime.timedelta(hours=7))
        publish("t", 4, group="group", delay=4 * HOUR)
        publish("t", 0, group="group", delay=9 * HOUR, hold=True)
        publish("t", 3, group="group", delay=3 * HOUR)
        publish("t", 1, group="group")
        publish("t", 2, group="group", eta=start - datetime.timedelta(days=1))
        age_rows(5)
        publish("t", 6, group="group", delay=HOUR)
        publish("t", 5, group="group")
        age_rows(5)
    with unsent() if sender == "relay" else contextlib.nullcontext():
        publish("t", 9, group="group")
    relay()

    assert payloads() == list(range(10))


@pytest.mark.usefixtures("_page_sizes")
@pytest.mark.parametrize("delay_hours", [3, 5], ids=["overdue", "not yet due"])
def test_delayed_row_does_not_supersede_newer_messages(
    coalesced: list[object], default_client: redis.Redis, delay_hours: int
) -> None:
    with unsent():
        publish("t", "old", group="group", delay=delay_hours * HOUR)
        age_rows(2)
        publish_many(Outgoing("t", payload, group="group") for payload in ("newer", "newest"))
    age_rows(2)
    relay()
    for message_id in scheduled(default_client):
        assert get_queue().reschedule(message_id, delay=0)
    run_until_empty()

    assert coalesced == ["newest", "old"]


def test_rows_with_equal_delays_are_coalesced_despite_clock_skew(coalesced: list[object]) -> None:
    with unsent():
        publish("t", 1, group="group", delay=HOUR)
        age_rows(-0.5)  # The next publisher's clock is behind.
        publish("t", 2, group="group", delay=HOUR)
    age_rows(2)
    relay()
    run_until_empty()

    assert coalesced == [2]


@pytest.mark.usefixtures("_page_sizes")
def test_deduplication_keeps_the_first_row_even_if_the_second_is_due_earlier() -> None:
    dedup: dict[str, Any] = {"dedup_key": "key", "dedup_by": "key", "dedup_window": 9 * HOUR}
    with unsent():
        publish("t", "first", group="group", delay=HOUR, **dedup)
        publish("t", "plain", group="group")
        publish("t", "duplicate", group="group", **dedup)
    age_rows(2)
    relay()

    assert payloads() == ["plain", "first"]


@pytest.mark.usefixtures("_page_sizes")
def test_rows_are_not_deduplicated_outside_the_dedup_window() -> None:
    with unsent():
        for payload in (1, 1, 2):
            age_rows(2)
            for _ in range(2):
                publish("t", payload, group="group", dedup_key="key", dedup_window=HOUR)
    relay()

    assert payloads() == [1, 1, 2]
    assert not OutgoingMessage.objects.exists()


def test_outbox_row_is_sent_even_if_its_dedup_key_expired_and_was_reused() -> None:
    with unsent():
        publish("t", 1, group="group", dedup_key="key", dedup_window=HOUR)
    age_rows(2)
    later = publish("t", 2, group="other", dedup_key="key", dedup_window=HOUR)
    relay()

    assert payloads() == [1]
    assert publish("t", 2, group="other", dedup_key="key") == later


def test_earliest_due_rows_are_sent_first_when_group_depth_is_limited(configure: Configure) -> None:
    configure(MAX_GROUP_DEPTH=2)
    with unsent():
        publish_many(Outgoing("t", n, group="group", delay=n * HOUR) for n in (3, 2, 1))
    age_rows(4)
    relay()

    assert payloads() == [1, 2]


def test_message_can_be_cancelled_while_it_is_still_in_the_outbox() -> None:
    with unsent():
        message_id = publish("t", 1, group="group", delay=HOUR)

    assert get_queue().cancel(message_id)
    relay()
    assert get_queue().scheduled().total == 0


@pytest.mark.parametrize("skew_hours", [-2, 0, 2])
def test_clock_offset_measures_clock_skew_and_ignores_latency(skew_hours: int) -> None:
    now = time.monotonic()
    offset_ms = ClockReading(
        queries.now_ms() + skew_hours * HOUR_MS, now - 60, now + 60
    ).offset_ms()

    assert offset_ms == pytest.approx(skew_hours * HOUR_MS, rel=0.1)
