"""Tests that each tick of a schedule publishes exactly one message.

Intervals count from the Unix epoch, so a test can make a tick fall at a given time by choosing an
interval that divides that timestamp.
"""

from __future__ import annotations

from datetime import datetime, timedelta
from itertools import pairwise
from typing import Any
from unittest.mock import Mock

import pytest
from django.test import Client

from groupqueue import Delivery, handler, publish, registry
from groupqueue.core.calls import Settlement
from groupqueue.exceptions import ServerUnavailable
from groupqueue.handlers import Handler
from groupqueue.periodic import upcoming
from groupqueue.worker.services import periodic_scheduler
from groupqueue.worker.services.periodic_scheduler import Scheduler
from tests.admin.conftest import admin_url, get_page
from tests.management.conftest import QueueHelper, run_cli
from tests.management.schedule_states import (
    AN_HOUR_AGO,
    JUST_NOW,
    KEY,
    TICKS_SINCE_1970,
    TOPIC,
    interval_with_last_tick,
)


@pytest.fixture(autouse=True)
def own_registry(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(registry, "_handlers", {})


def declare(seconds_ago: float, **options: Any) -> Handler[None]:
    @handler(TOPIC, every=interval_with_last_tick(seconds_ago), **options)
    def report(delivery: Delivery) -> None: ...

    return report


def make_scheduler(helper: QueueHelper) -> Scheduler:
    return Scheduler("default", helper.transport, send_signal=lambda *_, **__: None)


def make_tick_due(helper: QueueHelper) -> None:
    """Register the schedule and mark its latest tick as unpublished."""
    make_scheduler(helper).publish_due()
    assert helper.client.hset(KEY, "tick", 1) == 0


def get_last_outcome(helper: QueueHelper) -> str:
    return helper.client.hget(KEY, "became").decode()


def test_tick_is_published_once_with_multiple_workers(helper: QueueHelper) -> None:
    every = declare(JUST_NOW).schedule.times
    make_tick_due(helper)

    for worker in [make_scheduler(helper) for _ in range(5)]:
        worker.publish_due()

    [payload] = helper.waiting(TOPIC)
    tick_ms = datetime.fromisoformat(payload["tick"]).timestamp() * 1000
    assert tick_ms == pytest.approx(every.length_ms * TICKS_SINCE_1970, abs=1000)


def test_new_schedule_skips_earlier_ticks(helper: QueueHelper) -> None:
    declare(JUST_NOW)

    make_scheduler(helper).publish_due()

    assert helper.waiting(TOPIC) == []
    assert get_last_outcome(helper) == "new"


def test_missed_tick_is_published_unless_schedule_skips_missed_ticks(
    helper: QueueHelper,
) -> None:
    declare(AN_HOUR_AGO)
    make_tick_due(helper)
    make_scheduler(helper).publish_due()
    assert len(helper.waiting(TOPIC)) == 1

    declare(AN_HOUR_AGO, missed="skip")
    make_tick_due(helper)
    make_scheduler(helper).publish_due()
    assert len(helper.waiting(TOPIC)) == 1
    assert get_last_outcome(helper) == "late"

    declare(JUST_NOW, missed="skip")  # Within the grace period.
    make_tick_due(helper)
    make_scheduler(helper).publish_due()
    assert len(helper.waiting(TOPIC)) == 2


def test_schedule_that_forbids_overlap_skips_ticks_until_previous_run_finishes(
    helper: QueueHelper,
) -> None:
    def next_tick() -> str:
        helper.client.hset(KEY, "tick", 1)
        make_scheduler(helper).publish_due()
        return get_last_outcome(helper)

    declare(AN_HOUR_AGO, overlap="skip", group="reports")
    make_tick_due(helper)
    helper.publish("reports")
    assert next_tick() == "published"

    assert next_tick() == "running"  # Waiting behind another message.
    helper.transport.ack(helper.claim())
    lease = helper.claim()
    assert next_tick() == "running"
    helper.transport.settle(Settlement.halt(lease, "max_attempts", "boom"))
    assert next_tick() == "running"
    helper.queue.resume("reports")
    helper.transport.ack(helper.claim())
    helper.publish("reports")
    assert next_tick() == "published"

    publish("note", None, group="reports", width=3, on_commit=False)
    while helper.transport.claim("worker-1", 60):
        pass
    assert next_tick() == "running"  # In flight in a concurrent group.

    declare(AN_HOUR_AGO, group="reports")
    make_tick_due(helper)
    assert next_tick() == "published"
    assert len(helper.waiting("reports")) == 4


def test_workers_with_different_schedules_do_not_duplicate_ticks(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch
) -> None:
    old, new = declare(JUST_NOW), declare(JUST_NOW + 1)
    workers = {release: make_scheduler(helper) for release in (old, new)}

    def run_scheduler(release: Handler[None]) -> None:
        monkeypatch.setattr(registry, "_handlers", {TOPIC: release})
        workers[release]._cursors.clear()
        workers[release].publish_due()

    run_scheduler(old)
    run_scheduler(new)
    for worker in workers.values():  # Both started before their latest ticks.
        worker._started_at -= 120
    helper.client.hset(KEY, "tick", 1)
    for release in (new, old, new, old):
        run_scheduler(release)

    assert len(helper.waiting(TOPIC)) == 2


def test_worker_whose_clock_is_ahead_does_not_publish_ticks_early(helper: QueueHelper) -> None:
    declare(AN_HOUR_AGO)
    make_tick_due(helper)
    worker = make_scheduler(helper)
    worker.publish_due()
    ten_years_ms = 10 * 366 * 86_400_000
    worker._clocks[0].sync(worker._clocks[0].now_ms + ten_years_ms)

    worker.publish_due()
    worker.publish_due()

    assert len(helper.waiting(TOPIC)) == 1


def test_schedules_can_be_listed_and_run(helper: QueueHelper) -> None:
    declare(AN_HOUR_AGO)
    make_scheduler(helper).publish_due()

    [listed] = run_cli("schedule", "--json").document["schedules"]
    result = run_cli("schedule", "--run", TOPIC)

    assert (listed["topic"], listed["group"], listed["became"]) == (TOPIC, TOPIC, "new")
    assert datetime.fromisoformat(listed["next_at"]) > datetime.fromisoformat(listed["last_at"])
    assert helper.queue.peek(TOPIC).messages[0].id in result.stdout
    assert run_cli("schedule", "--run", "mails").code == 2
    next_at = datetime.fromisoformat(listed["next_at"])
    assert f"{next_at:%H:%M:%S} UTC" in run_cli("schedule").stdout


def test_delayed_workers_publish_every_tick_once(helper: QueueHelper) -> None:
    handler(TOPIC, every="1s")(lambda delivery: None)
    workers = [make_scheduler(helper), make_scheduler(helper)]
    for worker in workers:
        worker._started_at -= 15

    for worker in workers * 2:
        worker.publish_due()

    ticks = [datetime.fromisoformat(payload["tick"]) for payload in helper.waiting(TOPIC)]
    assert len(ticks) >= 14
    assert {later - earlier for earlier, later in pairwise(ticks)} == {timedelta(seconds=1)}


def test_ticks_missed_during_long_interruption_are_not_replayed(helper: QueueHelper) -> None:
    handler(TOPIC, every="1s")(lambda delivery: None)
    worker = make_scheduler(helper)
    make_tick_due(helper)
    worker.publish_due()
    helper.queue.purge(TOPIC)
    helper.client.hset(KEY, "tick", 1)
    cursor = worker._cursors[TOPIC]
    current = cursor.last_tick
    cursor.advance(current - timedelta(hours=1), 0)

    worker.publish_due()

    assert datetime.fromisoformat(helper.waiting(TOPIC)[0]["tick"]) >= current


@pytest.mark.parametrize(("skew_seconds", "restarts"), [(55, False), (3600, True)])
def test_schedule_is_reset_only_if_last_tick_is_far_in_the_future(
    helper: QueueHelper, skew_seconds: int, *, restarts: bool
) -> None:
    declare(JUST_NOW)
    make_tick_due(helper)
    last_ms = (helper.client.time()[0] + skew_seconds) * 1000
    helper.client.hset(KEY, "tick", last_ms)

    make_scheduler(helper).publish_due()

    assert (int(helper.client.hget(KEY, "tick")) < last_ms) == restarts
    assert helper.waiting(TOPIC) == []


def test_failing_schedule_does_not_stop_others(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    handler("broken", every="1h")(lambda delivery: None)
    declare(JUST_NOW)
    make_tick_due(helper)
    build_tick_envelope = periodic_scheduler.build_tick_envelope

    def fail_for_one(declared: Any, *args: Any) -> Any:
        if declared.topic == "broken":
            raise LookupError("no tenant")
        return build_tick_envelope(declared, *args)

    monkeypatch.setattr(periodic_scheduler, "build_tick_envelope", fail_for_one)
    make_scheduler(helper).publish_due()

    assert len(helper.waiting(TOPIC)) == 1
    assert [(r.action, r.topic) for r in caplog.records] == [("tick_failed", "broken")]


def test_scheduler_logs_the_end_of_an_outage(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "groupqueue.worker")
    monkeypatch.setattr(periodic_scheduler, "RETRY_SECONDS", 0)
    declare(JUST_NOW)
    scheduler = make_scheduler(helper)
    with monkeypatch.context() as patch:
        patch.setattr(helper.transport, "perform", Mock(side_effect=ServerUnavailable("down")))
        scheduler.publish_due()
    assert "Reconnected" not in caplog.text

    scheduler.publish_due()

    assert "Reconnected" in caplog.text


@pytest.mark.parametrize(("overlap", "backlog"), [("queue", 2), ("skip", 1)])
def test_halted_schedule_is_reported_until_resumed(
    helper: QueueHelper,
    admin_client: Client,
    caplog: pytest.LogCaptureFixture,
    overlap: str,
    backlog: int,
) -> None:
    hint = 'on_exhausted="dead_letter"'
    declare(JUST_NOW, overlap=overlap)
    make_tick_due(helper)
    assert upcoming(helper.queue)[0].state == "overdue"
    make_scheduler(helper).publish_due()
    assert upcoming(helper.queue)[0].state == "active"
    assert hint not in caplog.text
    helper.transport.settle(Settlement.halt(helper.claim(), "max_attempts", "boom"))
    make_tick_due(helper)
    make_scheduler(helper).publish_due()

    [listed] = run_cli("schedule", "--json").document["schedules"]
    assert (listed["state"], listed["backlog"]) == ("halted", backlog)
    for output in (run_cli("schedule").stdout, run_cli("doctor").stdout, caplog.text):
        assert hint in output
    page = get_page(admin_client, admin_url("periodic"))
    assert page.tables["periodic"][0]["State"].text == "halted"
    assert "on_exhausted" in page.html

    helper.queue.resume(TOPIC)
    assert upcoming(helper.queue)[0].state == "active"
    helper.queue.pause(TOPIC)
    assert upcoming(helper.queue)[0].state == "paused"
    assert hint not in run_cli("doctor").stdout


def test_only_the_first_worker_to_submit_a_tick_reports_a_halted_schedule(
    helper: QueueHelper, caplog: pytest.LogCaptureFixture
) -> None:
    declare(JUST_NOW)
    make_tick_due(helper)
    helper.publish(TOPIC)
    helper.transport.settle(Settlement.halt(helper.claim(), "max_attempts", "boom"))

    for _ in range(3):
        make_scheduler(helper).publish_due()

    assert [record.action for record in caplog.records] == ["schedule_halted"]


@pytest.mark.parametrize(("overlap", "state"), [("queue", "active"), ("skip", "halted")])
def test_halted_message_in_concurrent_group_blocks_schedule_only_if_overlap_is_forbidden(
    helper: QueueHelper, overlap: str, state: str
) -> None:
    declare(JUST_NOW, overlap=overlap)
    publish("note", None, group=TOPIC, width=3, on_commit=False)
    helper.claim()
    make_tick_due(helper)
    make_scheduler(helper).publish_due()
    helper.transport.settle(Settlement.halt(helper.claim(), "max_attempts", "boom"))
    make_tick_due(helper)
    make_scheduler(helper).publish_due()

    assert upcoming(helper.queue)[0].state == state


def test_admin_shows_no_last_tick_for_a_new_schedule(
    helper: QueueHelper, admin_client: Client
) -> None:
    declare(JUST_NOW)
    make_scheduler(helper).publish_due()

    [row] = get_page(admin_client, admin_url("periodic")).tables["periodic"]

    assert (row["Last outcome"].text, row["Last tick"].text) == ("not run yet", "—")


def test_last_outcome_follows_the_last_run(helper: QueueHelper, admin_client: Client) -> None:
    def get_outcome() -> str:
        page = get_page(admin_client, admin_url("periodic"))
        [row] = page.tables["periodic"]
        [listed] = run_cli("schedule", "--json").document["schedules"]
        assert row["Last outcome"].text == listed["last_run"]
        assert f"{admin_url('message')}?queue=default&amp;id={listed['last_id']}" in page.html
        return listed["last_run"]

    declare(JUST_NOW)
    make_tick_due(helper)
    make_scheduler(helper).publish_due()
    assert get_outcome() == "waiting"
    lease = helper.claim()
    assert get_outcome() == "running"
    helper.transport.nack(lease, 0, error="RuntimeError: boom")
    assert get_outcome() == "retrying"
    helper.transport.settle(Settlement.dead(helper.claim(), "max_attempts", "RuntimeError: boom"))
    assert get_outcome() == "failed"

    run_cli("schedule", "--run", TOPIC)
    helper.transport.ack(helper.claim())
    assert get_outcome() == "ended"
