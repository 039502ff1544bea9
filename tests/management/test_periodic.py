"""Does a schedule's tick have one message, whichever workers run, and when?

An interval that fits a whole number of times between 1970 and a moment has ticked at that moment.
"""

from __future__ import annotations

import time
from datetime import datetime, timedelta
from itertools import pairwise
from typing import Any

import pytest
from django.test import Client

from groupqueue import Delivery, handler, handlers, publish
from groupqueue.core.calls import Settlement
from groupqueue.handlers import Handler
from groupqueue.periodic import upcoming
from groupqueue.worker.services import scheduler
from groupqueue.worker.services.scheduler import Scheduler
from tests.admin.conftest import admin_url, get_page
from tests.management.conftest import QueueHelper, run_cli

TOPIC, KEY = "reports.daily", "gq:{default:0}:schedule:reports.daily"
TICKS_SINCE_1970 = 10
AN_HOUR_AGO, JUST_NOW = 3600.0, 5.0


@pytest.fixture(autouse=True)
def registry(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(handlers, "_handlers", {})


def ticked(seconds_ago: float) -> timedelta:
    """Return an interval whose last tick was so long ago, and whose next one is years away."""
    return timedelta(seconds=round((time.time() - seconds_ago) / TICKS_SINCE_1970, 3))


def declare(seconds_ago: float, **options: Any) -> Handler[None]:
    @handler(TOPIC, every=ticked(seconds_ago), **options)
    def report(delivery: Delivery) -> None: ...

    return report


def a_worker(helper: QueueHelper) -> Scheduler:
    return Scheduler("default", helper.transport, send_signal=lambda *_, **__: None)


def let_one_pass(helper: QueueHelper) -> None:
    """Have workers know the schedule, and none have seen to its last tick."""
    a_worker(helper).publish_due()
    assert helper.client.hset(KEY, "tick", 1) == 0


def became(helper: QueueHelper) -> str:
    return helper.client.hget(KEY, "became").decode()


def test_a_tick_has_one_message_however_many_workers_look(helper: QueueHelper) -> None:
    every = declare(JUST_NOW).schedule.times
    let_one_pass(helper)

    for worker in [a_worker(helper) for _ in range(5)]:
        worker.publish_due()

    [payload] = helper.waiting(TOPIC)
    tick_ms = datetime.fromisoformat(payload["tick"]).timestamp() * 1000
    assert tick_ms == pytest.approx(every.length_ms * TICKS_SINCE_1970, abs=1000)


def test_a_new_schedule_begins_without_the_ticks_before_it(helper: QueueHelper) -> None:
    declare(JUST_NOW)

    a_worker(helper).publish_due()

    assert helper.waiting(TOPIC) == []
    assert became(helper) == "new"


def test_ticks_without_a_worker_are_caught_up_with_once_or_skipped_as_declared(
    helper: QueueHelper,
) -> None:
    declare(AN_HOUR_AGO)
    let_one_pass(helper)
    a_worker(helper).publish_due()
    assert len(helper.waiting(TOPIC)) == 1

    declare(AN_HOUR_AGO, missed="skip")
    let_one_pass(helper)
    a_worker(helper).publish_due()
    assert len(helper.waiting(TOPIC)) == 1
    assert became(helper) == "late"

    declare(JUST_NOW, missed="skip")  # as late as any tick may be
    let_one_pass(helper)
    a_worker(helper).publish_due()
    assert len(helper.waiting(TOPIC)) == 2


def test_a_tick_is_left_out_while_the_message_before_is_not_done_if_so_declared(
    helper: QueueHelper,
) -> None:
    def next_tick() -> str:
        helper.client.hset(KEY, "tick", 1)
        a_worker(helper).publish_due()
        return became(helper)

    declare(AN_HOUR_AGO, overlap="skip", group="reports")
    let_one_pass(helper)
    helper.publish("reports")
    assert next_tick() == "published"

    assert next_tick() == "running"  # it waits behind another message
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
    assert next_tick() == "running"  # beside others of its group

    declare(AN_HOUR_AGO, group="reports")
    let_one_pass(helper)
    assert next_tick() == "published"
    assert len(helper.waiting("reports")) == 4


def test_workers_of_two_releases_each_keep_their_schedule_and_share_the_ticks(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch
) -> None:
    old, new = declare(JUST_NOW), declare(JUST_NOW + 1)
    workers = {release: a_worker(helper) for release in (old, new)}

    def get_page(release: Handler[None]) -> None:
        monkeypatch.setattr(handlers, "_handlers", {TOPIC: release})
        workers[release]._cursors.clear()
        workers[release].publish_due()

    get_page(old)
    get_page(new)
    for worker in workers.values():  # both have run since before their last ticks
        worker._started_at -= 120
    helper.client.hset(KEY, "tick", 1)
    for release in (new, old, new, old):
        get_page(release)

    assert len(helper.waiting(TOPIC)) == 2


def test_a_worker_whose_clock_is_ahead_sends_nothing_early(helper: QueueHelper) -> None:
    declare(AN_HOUR_AGO)
    let_one_pass(helper)
    worker = a_worker(helper)
    worker.publish_due()
    ten_years_ms = 10 * 366 * 86_400_000
    worker._clocks[0].sync(worker._clocks[0].now_ms + ten_years_ms)

    worker.publish_due()
    worker.publish_due()

    assert len(helper.waiting(TOPIC)) == 1


def test_the_schedules_are_listed_and_run_at_once(helper: QueueHelper) -> None:
    declare(AN_HOUR_AGO)
    a_worker(helper).publish_due()

    [listed] = run_cli("schedule", "--json").document["schedules"]
    ran = run_cli("schedule", "--run", TOPIC)

    assert (listed["topic"], listed["group"], listed["became"]) == (TOPIC, TOPIC, "new")
    assert datetime.fromisoformat(listed["next_at"]) > datetime.fromisoformat(listed["last_at"])
    assert ran.stdout == f"published message {helper.queue.peek(TOPIC).messages[0].id} of {TOPIC}\n"
    assert run_cli("schedule", "--run", "mails").code == 2
    next_at = datetime.fromisoformat(listed["next_at"])
    assert f"{next_at:%H:%M:%S} UTC" in run_cli("schedule").stdout


def test_delayed_workers_publish_every_tick_once(helper: QueueHelper) -> None:
    handler(TOPIC, every="1s")(lambda delivery: None)
    workers = [a_worker(helper), a_worker(helper)]
    for worker in workers:
        worker._started_at -= 15

    for worker in workers * 2:
        worker.publish_due()

    ticks = [datetime.fromisoformat(payload["tick"]) for payload in helper.waiting(TOPIC)]
    assert len(ticks) >= 14
    assert {later - earlier for earlier, later in pairwise(ticks)} == {timedelta(seconds=1)}


def test_a_long_interruption_is_not_replayed(helper: QueueHelper) -> None:
    handler(TOPIC, every="1s")(lambda delivery: None)
    worker = a_worker(helper)
    let_one_pass(helper)
    worker.publish_due()
    helper.queue.purge(TOPIC)
    helper.client.hset(KEY, "tick", 1)
    cursor = worker._cursors[TOPIC]
    current = cursor.last_tick
    cursor.advance(current - timedelta(hours=1), 0)

    worker.publish_due()

    assert datetime.fromisoformat(helper.waiting(TOPIC)[0]["tick"]) >= current


@pytest.mark.parametrize(("skew_seconds", "restarts"), [(55, False), (3600, True)])
def test_a_slower_server_clock_restarts_a_schedule_only_if_far_behind(
    helper: QueueHelper, skew_seconds: int, *, restarts: bool
) -> None:
    declare(JUST_NOW)
    let_one_pass(helper)
    last_ms = (helper.client.time()[0] + skew_seconds) * 1000
    helper.client.hset(KEY, "tick", last_ms)

    a_worker(helper).publish_due()

    assert (int(helper.client.hget(KEY, "tick")) < last_ms) == restarts
    assert helper.waiting(TOPIC) == []


def test_a_failing_schedule_does_not_stop_the_others(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    handler("broken", every="1h")(lambda delivery: None)
    declare(JUST_NOW)
    let_one_pass(helper)
    build_tick_envelope = scheduler.build_tick_envelope

    def fail_for_one(declared: Handler[None], *args: Any) -> Any:
        if declared.topic == "broken":
            raise LookupError("no tenant")
        return build_tick_envelope(declared, *args)

    monkeypatch.setattr(scheduler, "build_tick_envelope", fail_for_one)
    a_worker(helper).publish_due()

    assert len(helper.waiting(TOPIC)) == 1
    assert [(r.action, r.topic) for r in caplog.records] == [("tick_failed", "broken")]


@pytest.mark.parametrize(("overlap", "backlog"), [("queue", 2), ("skip", 1)])
def test_a_halted_schedule_is_reported_until_resumed(
    helper: QueueHelper,
    admin_client: Client,
    caplog: pytest.LogCaptureFixture,
    overlap: str,
    backlog: int,
) -> None:
    hint = 'on_exhausted="dead_letter"'
    declare(JUST_NOW, overlap=overlap)
    let_one_pass(helper)
    assert upcoming(helper.queue)[0].state == "active"
    a_worker(helper).publish_due()
    assert hint not in caplog.text
    helper.transport.settle(Settlement.halt(helper.claim(), "max_attempts", "boom"))
    let_one_pass(helper)
    a_worker(helper).publish_due()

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


@pytest.mark.parametrize(("overlap", "state"), [("queue", "active"), ("skip", "halted")])
def test_a_wide_group_halts_a_schedule_only_if_ticks_wait_for_each_other(
    helper: QueueHelper, overlap: str, state: str
) -> None:
    declare(JUST_NOW, overlap=overlap)
    publish("note", None, group=TOPIC, width=3, on_commit=False)
    helper.claim()
    let_one_pass(helper)
    a_worker(helper).publish_due()
    helper.transport.settle(Settlement.halt(helper.claim(), "max_attempts", "boom"))
    let_one_pass(helper)
    a_worker(helper).publish_due()

    assert upcoming(helper.queue)[0].state == state
