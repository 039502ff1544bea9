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
from groupqueue.worker.services.scheduler import Ticking
from tests.admin.conftest import look, url_of
from tests.management.conftest import Bench, operate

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


def a_worker(bench: Bench) -> Ticking:
    return Ticking("default", bench.transport, tell=lambda *_, **__: None)


def let_one_pass(bench: Bench) -> None:
    """Have workers know the schedule, and none have seen to its last tick."""
    a_worker(bench).look()
    assert bench.client.hset(KEY, "tick", 1) == 0


def became(bench: Bench) -> str:
    return bench.client.hget(KEY, "became").decode()


def test_a_tick_has_one_message_however_many_workers_look(bench: Bench) -> None:
    every = declare(JUST_NOW).schedule.times
    let_one_pass(bench)

    for worker in [a_worker(bench) for _ in range(5)]:
        worker.look()

    [payload] = bench.waiting(TOPIC)
    tick_ms = datetime.fromisoformat(payload["tick"]).timestamp() * 1000
    assert tick_ms == pytest.approx(every.length_ms * TICKS_SINCE_1970, abs=1000)


def test_a_new_schedule_begins_without_the_ticks_before_it(bench: Bench) -> None:
    declare(JUST_NOW)

    a_worker(bench).look()

    assert bench.waiting(TOPIC) == []
    assert became(bench) == "new"


def test_ticks_without_a_worker_are_caught_up_with_once_or_skipped_as_declared(
    bench: Bench,
) -> None:
    declare(AN_HOUR_AGO)
    let_one_pass(bench)
    a_worker(bench).look()
    assert len(bench.waiting(TOPIC)) == 1

    declare(AN_HOUR_AGO, missed="skip")
    let_one_pass(bench)
    a_worker(bench).look()
    assert len(bench.waiting(TOPIC)) == 1
    assert became(bench) == "late"

    declare(JUST_NOW, missed="skip")  # as late as any tick may be
    let_one_pass(bench)
    a_worker(bench).look()
    assert len(bench.waiting(TOPIC)) == 2


def test_a_tick_is_left_out_while_the_message_before_is_not_done_if_so_declared(
    bench: Bench,
) -> None:
    def next_tick() -> str:
        bench.client.hset(KEY, "tick", 1)
        a_worker(bench).look()
        return became(bench)

    declare(AN_HOUR_AGO, overlap="skip", group="reports")
    let_one_pass(bench)
    bench.publish("reports")
    assert next_tick() == "published"

    assert next_tick() == "running"  # it waits behind another message
    bench.transport.ack(bench.claim())
    lease = bench.claim()
    assert next_tick() == "running"
    bench.transport.settle(Settlement.halt(lease, "max_attempts", "boom"))
    assert next_tick() == "running"
    bench.queue.resume("reports")
    bench.transport.ack(bench.claim())
    bench.publish("reports")
    assert next_tick() == "published"

    publish("note", None, group="reports", width=3, on_commit=False)
    while bench.transport.claim("worker-1", 60):
        pass
    assert next_tick() == "running"  # beside others of its group

    declare(AN_HOUR_AGO, group="reports")
    let_one_pass(bench)
    assert next_tick() == "published"
    assert len(bench.waiting("reports")) == 4


def test_workers_of_two_releases_each_keep_their_schedule_and_share_the_ticks(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    old, new = declare(JUST_NOW), declare(JUST_NOW + 1)
    workers = {release: a_worker(bench) for release in (old, new)}

    def look(release: Handler[None]) -> None:
        monkeypatch.setattr(handlers, "_handlers", {TOPIC: release})
        workers[release]._cursors.clear()
        workers[release].look()

    look(old)
    look(new)
    for worker in workers.values():  # both have run since before their last ticks
        worker._started_at -= 120
    bench.client.hset(KEY, "tick", 1)
    for release in (new, old, new, old):
        look(release)

    assert len(bench.waiting(TOPIC)) == 2


def test_a_worker_whose_clock_is_ahead_sends_nothing_early(bench: Bench) -> None:
    declare(AN_HOUR_AGO)
    let_one_pass(bench)
    worker = a_worker(bench)
    worker.look()
    ten_years_ms = 10 * 366 * 86_400_000
    worker._clocks[0].sync(worker._clocks[0].now_ms + ten_years_ms)

    worker.look()
    worker.look()

    assert len(bench.waiting(TOPIC)) == 1


def test_the_schedules_are_listed_and_run_at_once(bench: Bench) -> None:
    declare(AN_HOUR_AGO)
    a_worker(bench).look()

    [listed] = operate("schedule", "--json").document["schedules"]
    ran = operate("schedule", "--run", TOPIC)

    assert (listed["topic"], listed["group"], listed["became"]) == (TOPIC, TOPIC, "new")
    assert datetime.fromisoformat(listed["next_at"]) > datetime.fromisoformat(listed["last_at"])
    assert ran.out == f"published message {bench.queue.peek(TOPIC).messages[0].id} of {TOPIC}\n"
    assert operate("schedule", "--run", "mails").code == 2
    next_at = datetime.fromisoformat(listed["next_at"])
    assert f"{next_at:%H:%M:%S} UTC" in operate("schedule").out


def test_delayed_workers_publish_every_tick_once(bench: Bench) -> None:
    handler(TOPIC, every="1s")(lambda delivery: None)
    workers = [a_worker(bench), a_worker(bench)]
    for worker in workers:
        worker._started_at -= 15

    for worker in workers * 2:
        worker.look()

    ticks = [datetime.fromisoformat(payload["tick"]) for payload in bench.waiting(TOPIC)]
    assert len(ticks) >= 14
    assert {later - earlier for earlier, later in pairwise(ticks)} == {timedelta(seconds=1)}


def test_a_long_interruption_is_not_replayed(bench: Bench) -> None:
    handler(TOPIC, every="1s")(lambda delivery: None)
    worker = a_worker(bench)
    let_one_pass(bench)
    worker.look()
    bench.queue.purge(TOPIC)
    bench.client.hset(KEY, "tick", 1)
    cursor = worker._cursors[TOPIC]
    current = cursor.last_tick
    cursor.advance(current - timedelta(hours=1), 0)

    worker.look()

    assert datetime.fromisoformat(bench.waiting(TOPIC)[0]["tick"]) >= current


@pytest.mark.parametrize(("skew_seconds", "restarts"), [(55, False), (3600, True)])
def test_a_slower_server_clock_restarts_a_schedule_only_if_far_behind(
    bench: Bench, skew_seconds: int, *, restarts: bool
) -> None:
    declare(JUST_NOW)
    let_one_pass(bench)
    last_ms = (bench.client.time()[0] + skew_seconds) * 1000
    bench.client.hset(KEY, "tick", last_ms)

    a_worker(bench).look()

    assert (int(bench.client.hget(KEY, "tick")) < last_ms) == restarts
    assert bench.waiting(TOPIC) == []


def test_a_failing_schedule_does_not_stop_the_others(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    handler("broken", every="1h")(lambda delivery: None)
    declare(JUST_NOW)
    let_one_pass(bench)
    message_of = scheduler.message_of

    def fail_for_one(declared: Handler[None], *args: Any) -> Any:
        if declared.topic == "broken":
            raise LookupError("no tenant")
        return message_of(declared, *args)

    monkeypatch.setattr(scheduler, "message_of", fail_for_one)
    a_worker(bench).look()

    assert len(bench.waiting(TOPIC)) == 1
    assert [(r.action, r.topic) for r in caplog.records] == [("tick_failed", "broken")]


@pytest.mark.parametrize(("overlap", "backlog"), [("queue", 2), ("skip", 1)])
def test_a_halted_schedule_is_reported_until_resumed(
    bench: Bench, admin_client: Client, caplog: pytest.LogCaptureFixture, overlap: str, backlog: int
) -> None:
    hint = 'on_exhausted="dead_letter"'
    declare(JUST_NOW, overlap=overlap)
    let_one_pass(bench)
    assert upcoming(bench.queue)[0].state == "active"
    a_worker(bench).look()
    assert hint not in caplog.text
    bench.transport.settle(Settlement.halt(bench.claim(), "max_attempts", "boom"))
    let_one_pass(bench)
    a_worker(bench).look()

    [listed] = operate("schedule", "--json").document["schedules"]
    assert (listed["state"], listed["backlog"]) == ("halted", backlog)
    for output in (operate("schedule").out, operate("doctor").out, caplog.text):
        assert hint in output
    page = look(admin_client, url_of("periodic"))
    assert page.tables["periodic"][0]["State"].text == "halted"
    assert "on_exhausted" in page.html

    bench.queue.resume(TOPIC)
    assert upcoming(bench.queue)[0].state == "active"
    bench.queue.pause(TOPIC)
    assert upcoming(bench.queue)[0].state == "paused"
    assert hint not in operate("doctor").out


@pytest.mark.parametrize(("overlap", "state"), [("queue", "active"), ("skip", "halted")])
def test_a_wide_group_halts_a_schedule_only_if_ticks_wait_for_each_other(
    bench: Bench, overlap: str, state: str
) -> None:
    declare(JUST_NOW, overlap=overlap)
    publish("note", None, group=TOPIC, width=3, on_commit=False)
    bench.claim()
    let_one_pass(bench)
    a_worker(bench).look()
    bench.transport.settle(Settlement.halt(bench.claim(), "max_attempts", "boom"))
    let_one_pass(bench)
    a_worker(bench).look()

    assert upcoming(bench.queue)[0].state == state
