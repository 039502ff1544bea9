"""Tests that senders don't wait for each other, and that no group delays the sender thread."""

# ruff: noqa: F811 - the `sender` fixture is imported

from __future__ import annotations

from typing import Any
from unittest import mock

import pytest
from django.db import connection, transaction

from groupqueue import get_queue, publish
from groupqueue.core.identifiers import get_timestamp_ms
from groupqueue.outbox import commit_times, queries
from groupqueue.outbox.models import OutgoingMessage
from groupqueue.outbox.senders import background, batch
from support.servers import wait_until
from tests.durable.conftest import (
    ALL_SERVERS,
    ON_POSTGRESQL,
    Configure,
    logged_actions,
    payloads,
    publish_range,
    relay,
)
from tests.durable.manual_sender import (
    Sender,
    sender,  # noqa: F401 - a fixture
)

HOUR_MS = 3_600_000


@pytest.fixture(autouse=True)
def _patient_senders(monkeypatch: pytest.MonkeyPatch) -> None:
    """Never presume that a publisher is dead, and let no commit hook record its time."""
    monkeypatch.setattr(commit_times, "PUBLISHER_TIMEOUT_SECONDS", 600)
    monkeypatch.setattr(commit_times, "MAX_SECONDS_AFTER_COMMIT", 600)
    monkeypatch.setattr(commit_times, "TOLERANCE_MS", -HOUR_MS)

    def note_time(commit: commit_times.Commit) -> None:
        commit.time_ms = queries.commit_time_ms()

    monkeypatch.setattr(commit_times.Commit, "on_commit", note_time)


def commit_elsewhere(payload: object, **options: Any) -> str:
    """Commit a message like another process, which has yet to send it or record its commit time."""
    with transaction.atomic():
        message_id = publish("t", payload, group="group", **options)
        connection.run_on_commit.clear()
    commit_times._by_message_id.pop(message_id, None)
    return message_id


def record_commit_time(message_id: str) -> None:
    queries.set_commit_times("default", {message_id: queries.commit_time_ms()})


def is_recorded(message_id: str) -> bool:
    row = OutgoingMessage.objects.get(message_id=message_id)
    return row.published_ms != get_timestamp_ms(message_id)


@ON_POSTGRESQL
def test_inline_sender_records_its_commit_time_before_it_waits(monkeypatch: Any):
    other_id = commit_elsewhere(0, expires_in="1h")
    stored_times = queries.stored_times
    observed = []

    def poll(*arguments: Any) -> dict[int, int]:
        observed.append(is_recorded(own_id))
        record_commit_time(other_id)
        return stored_times(*arguments)

    monkeypatch.setattr(queries, "stored_times", poll)
    with transaction.atomic():
        own_id = publish("t", 1, group="group", dedup_key="inline")

    assert observed == [True]
    assert payloads() == [0, 1]


@ALL_SERVERS
@pytest.mark.parametrize("is_durable", [True, False])
def test_thread_sends_other_groups_while_one_lacks_a_commit_time(
    sender: Sender, configure: Configure, caplog: Any, *, is_durable: bool
):
    configure(BACKGROUND_SEND=True, DURABLE=is_durable, SHARDS=2)
    other_id = commit_elsewhere(0, expires_in="1h")
    try:
        with transaction.atomic():
            own_id = publish("t", 1, group="group", expires_in="1h")
            publish("t", "same commit", group="mail")
        wait_until(lambda: payloads("mail"), "the unrelated message")
        publish("t", 2, group="group")
        publish("t", "later commit", group="mail")
        wait_until(lambda: len(payloads("mail")) == 2, "the later message")
        assert is_recorded(own_id)
        assert payloads() == []
    finally:
        record_commit_time(other_id)
    sender.stop()

    assert payloads() == [0, 1, 2]
    assert logged_actions(caplog) == []


@ON_POSTGRESQL
@pytest.mark.parametrize("page_size", [500, 2])
@pytest.mark.parametrize("options", [{"expires_in": "1h"}, {"delay": "1h"}, {"dedup_key": "key"}])
def test_group_of_a_dead_publisher_is_left_to_the_relay(
    monkeypatch: Any, options: dict[str, Any], page_size: int
):
    monkeypatch.setattr(commit_times, "PUBLISHER_TIMEOUT_SECONDS", 0.02)
    monkeypatch.setattr(queries, "MAX_BATCH_ROWS", page_size)
    commit_elsewhere(0, **options)
    with transaction.atomic():
        publish("t", 1, group="group")
        publish("t", 0, group="mail")
    background.flush()
    assert (payloads(), payloads("mail")) == ([], [0])

    relay()

    assert payloads() == ([1] if "delay" in options else [0, 1])
    assert get_queue().scheduled().total == ("delay" in options)


@ON_POSTGRESQL
def test_rows_before_an_uncertain_row_are_sent(sender: Sender):
    with sender.stuck():
        publish("t", 0, group="group")
        commit_elsewhere(1, expires_in="1h")
        commit_elsewhere(2)

    assert payloads() == [0]
    assert not sender.submissions


@ON_POSTGRESQL
def test_overdue_row_does_not_overtake_a_deferred_row(monkeypatch: Any):
    monkeypatch.setattr(commit_times, "PUBLISHER_TIMEOUT_SECONDS", 0)
    overdue_id = commit_elsewhere("overdue", delay="1h")
    rows = OutgoingMessage.objects.filter(message_id=overdue_id)
    commit_elsewhere("deferred", expires_in="1h")
    # The first row became due just after the second one was published.
    second_ms = OutgoingMessage.objects.latest("pk").published_ms
    rows.update(published_ms=second_ms - HOUR_MS + 2)
    wait_until(lambda: queries.now_ms() > second_ms + 2, "the row to become due")
    publish("t", "own", group="group")
    background.flush()
    relay()

    assert payloads() == ["deferred", "overdue", "own"]


@ALL_SERVERS
@pytest.mark.parametrize("has_other_group", [True, False])
def test_thread_leaves_a_backlog_to_the_relay(
    sender: Sender, monkeypatch: Any, *, has_other_group: bool
):
    monkeypatch.setattr(queries, "MAX_BATCH_ROWS", 5)
    monkeypatch.setattr(batch, "MIN_BACKLOG_ROWS", 3)
    with mock.patch.object(background, "MAX_MESSAGES", 1):
        publish_range(20)
    with sender.stuck():
        publish("t", 20, group="group")
        if has_other_group:
            publish("t", 0, group="mail")

    assert payloads("mail") == ([0] if has_other_group else [])
    assert payloads() == []
    relay()
    assert payloads() == list(range(21))
