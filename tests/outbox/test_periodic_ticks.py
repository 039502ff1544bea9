"""Tests that a periodic tick takes effect once, even if Redis loses data."""

from __future__ import annotations

import datetime
import uuid
from typing import Any

import pytest
import redis

from groupqueue import get_queue, handler, periodic, registry
from groupqueue.core import calls
from groupqueue.core.identifiers import derive_id, get_timestamp_ms
from groupqueue.outbox.models import HandledMessages, InboxRecord
from groupqueue.signals import message_published
from groupqueue.testing import run_until_empty
from groupqueue.transport.connections import get_transport
from groupqueue.worker.services.periodic_scheduler import Scheduler
from tests.management.schedule_states import AN_HOUR_AGO, KEY, TOPIC, interval_with_last_tick

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.fixture(autouse=True)
def effects(monkeypatch: pytest.MonkeyPatch, default_client: redis.Redis) -> list[str]:
    """Declare a schedule whose last tick is unpublished, and collect the handled ids."""
    monkeypatch.setattr(registry, "_handlers", {})
    ids: list[str] = []
    every = interval_with_last_tick(AN_HOUR_AGO)
    handler(TOPIC, every=every, once=True)(lambda delivery: ids.append(delivery.id))
    new_worker().publish_due()
    default_client.hset(KEY, "tick", 1)
    return ids


def new_worker(*, signals: list[Any] | None = None, is_older_than_tick: bool = False) -> Scheduler:
    sent = [] if signals is None else signals
    worker = Scheduler("default", get_transport(), send_signal=lambda *_, **__: sent.append(1))
    if is_older_than_tick:
        worker._started_at -= 2 * AN_HOUR_AGO
    return worker


def run(worker: Scheduler) -> int:
    """Submit the latest tick, handle the messages, and return how many there were."""
    worker.publish_due()
    count = len(get_queue().peek(TOPIC).messages)
    run_until_empty()
    return count


def test_slower_worker_repeats_no_effect_after_a_flush(
    effects: list[str], default_client: redis.Redis
) -> None:
    run(new_worker())
    default_client.flushall()

    assert (run(new_worker(is_older_than_tick=True)), len(effects)) == (1, 1)


def test_restarted_worker_repeats_no_effect_after_a_snapshot_is_restored(
    effects: list[str], default_client: redis.Redis
) -> None:
    snapshot = {key: default_client.dump(key) for key in default_client.keys()}  # noqa: SIM118
    run(new_worker())
    default_client.flushall()
    for key, value in snapshot.items():
        default_client.restore(key, 0, value)

    assert (run(new_worker()), len(effects)) == (1, 1)


def test_old_tick_is_not_published_again_after_its_inbox_record_has_expired(
    effects: list[str], default_client: redis.Redis
) -> None:
    worker = new_worker(is_older_than_tick=True)
    run(worker)
    InboxRecord.objects.all().delete()
    HandledMessages.objects.all().delete()
    default_client.flushall()
    worker._cursors[TOPIC].due_ms = 0  # A day has passed.

    assert (run(worker), len(effects), default_client.exists(KEY)) == (0, 1, 1)


def test_signal_is_sent_by_one_worker() -> None:
    signals: list[Any] = []

    def receiver(**_: object) -> None: ...

    message_published.connect(receiver)
    try:
        for _ in range(3):
            new_worker(signals=signals).publish_due()
    finally:
        message_published.disconnect(receiver)

    assert len(signals) == 1


def test_retry_is_told_from_the_call_of_another_worker() -> None:
    [schedule] = periodic.get_schedules("default").values()
    envelope = periodic.build_tick_envelope(schedule, datetime.datetime.now(datetime.UTC))
    transport = get_transport()

    def submit() -> str:
        def perform_twice(call: Any) -> Any:
            transport.perform(call)
            return transport.perform(call)

        flow = periodic.tick_flow(schedule, envelope, tick_ms=2)
        return calls.run_flow(flow, perform_twice, pytest.fail).word

    assert [submit(), submit()] == ["published", "known"]


def test_manual_runs_in_the_same_millisecond_are_separate_messages(
    effects: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(periodic, "derive_id", lambda *_: derive_id(1, "default", TOPIC))
    for _ in range(2):
        periodic.run_now(get_queue(), TOPIC)
    run_until_empty()

    assert len(effects) == 2


def test_tick_id_is_a_stable_uuid7() -> None:
    tick_ms = 1_800_000_000_000
    message_id = derive_id(tick_ms, "default", TOPIC)

    assert message_id == "01a3185c5000709789f2f0e2c5e6988f"
    assert (uuid.UUID(message_id).version, get_timestamp_ms(message_id)) == (7, tick_ms)
    assert message_id not in (derive_id(tick_ms, "mail", TOPIC), derive_id(tick_ms, "default", "t"))
