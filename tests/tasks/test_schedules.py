"""Tests for tasks that are declared with `cron` or `every`."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import pytest
import redis

from groupqueue import get_queue, handler, handlers, registry
from groupqueue.periodic import get_schedules, run_now, upcoming
from groupqueue.tasks import compat
from groupqueue.tasks.compat import InvalidTask
from groupqueue.testing import run_until_empty
from groupqueue.transport.connections import get_transport
from tests.tasks.conftest import Define
from tests.tasks.schedule_helpers import EVERY, tick

if TYPE_CHECKING:
    from pytest_django import Settings


@pytest.fixture(autouse=True)
def enqueued(default_client: redis.Redis) -> Iterator[list[Any]]:
    results = []

    def receive(task_result: Any, **_: object) -> None:
        results.append(task_result)

    compat.task_enqueued.connect(receive)
    yield results
    compat.task_enqueued.disconnect(receive)


@pytest.mark.parametrize("keyword", ["def", "async def"])
def test_tick_is_an_ordinary_task(define: Define, enqueued: list[Any], keyword: str) -> None:
    jobs = define(
        f"""
        @task(every=EVERY, group="site:{{site}}", takes_context=True)
        {keyword} report(context, site=7):
            return site
        """,
        EVERY=EVERY,
    )

    tick()
    tick()
    [result] = enqueued
    assert jobs.report.get_result(result.id).status == "READY"
    run_until_empty()

    assert (result.status, result.task.group) == ("READY", "site:7")
    assert jobs.report.get_result(result.id).return_value == 7
    [status] = upcoming(get_queue())
    assert (status.topic, status.group) == ("tests.jobs.report", "site:7")


def test_urgent_ticks_overtake_the_backlog(
    define: Define, settings: Settings, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | {"PRIORITY_SHARE": 1}}
    monkeypatch.setattr(registry, "_handlers", dict(handlers.registered()))
    jobs = define(
        """
        @task
        def resize(): calls.append("resize")

        @task(every=EVERY, priority=100)
        def release(): calls.append("task")
        """,
        EVERY=EVERY,
    )
    handler("urgent", every=EVERY, priority=3)(lambda _: jobs.calls.append("handler"))
    jobs.resize.enqueue()

    tick()
    run_until_empty()

    assert jobs.calls == ["task", "handler", "resize"]


@pytest.mark.django_db(transaction=True)
def test_tick_bypasses_the_outbox_and_takes_effect_once(
    define: Define, settings: Settings, default_client: redis.Redis, enqueued: list[Any]
) -> None:
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | {"OUTBOX": True}}
    jobs = define("@task(every=EVERY, once=True)\ndef report(): calls.append(1)", EVERY=EVERY)

    for _ in range(2):
        tick()
        assert len(get_queue().peek("tests.jobs.report").messages) == 1
        run_until_empty()
        default_client.flushall()

    assert (jobs.calls, len({result.id for result in enqueued})) == ([1], 1)


def test_schedule_has_the_queue_and_options_of_its_task(define: Define, settings: Settings) -> None:
    settings.GROUPQUEUE = dict.fromkeys(("default", "mail"), settings.GROUPQUEUE["default"])
    options = {"TASK_OPTIONS": {"tests.*": {"group": "nightly", "max_attempts": 1}}}
    settings.TASKS = {"default": settings.TASKS["default"] | {"OPTIONS": options}}
    jobs = define("@task(cron='0 3 * * *', queue_name='mail')\ndef report(): 1 / 0")
    jobs.report.using(queue_name="default", group="other")

    run_now(get_queue("mail"), "tests.jobs.report")
    run_until_empty("mail", raise_errors=False)

    [status] = upcoming(get_queue("mail"))
    assert (status.group, status.state) == ("nightly", "halted")
    assert status.times == f"0 3 * * * {settings.TIME_ZONE}"
    assert not get_schedules("default")


def test_ticks_expire_and_may_store_no_result(define: Define, default_client: redis.Redis) -> None:
    define("@task(every=EVERY, expires_in=3600, result_retention=0)\ndef job(): ...", EVERY=EVERY)

    tick()

    lease = get_transport().claim("worker", 30)
    assert lease.expires_ms - lease.published_ms == 3_600_000
    assert not default_client.keys("*:result:*")


def test_scheduled_task_can_be_enqueued(define: Define) -> None:
    jobs = define("@task(every='1h', overlap='skip')\ndef report(days=1): calls.append(days)")

    result = jobs.report.enqueue(7)

    [message] = get_queue().peek(result.id).messages
    assert b"every" not in message.payload  # Earlier releases would reject the field.
    run_until_empty()
    assert jobs.calls == [7]


def test_no_schedule_after_a_failed_import_or_with_another_backend(
    define: Define, settings: Settings, monkeypatch: pytest.MonkeyPatch
) -> None:
    define("@task(every='1h')\ndef report(): ...")
    with monkeypatch.context() as patch:
        patch.delitem(sys.modules, "tests.jobs")
        assert not get_schedules("default")
    assert get_schedules("default")

    settings.TASKS = {"default": {"BACKEND": "groupqueue.tasks.DummyBackend"}}

    assert not get_schedules("default")


@pytest.mark.parametrize(
    ("source", "message"),
    [
        ("@task(every='1h')\ndef job(days): ...", "without arguments.*'days'"),
        ("@task(every='1h', group=lambda days: '')\ndef job(days=1): ...", "'days'"),
        ("@task(every='1h', group='{site}')\ndef job(**kwargs): ...", "'site'"),
        ("@task(cron='often')\ndef job(): ...", r"@task\(cron=…\)"),
        ("@task(cron='* * * * *', every=5)\ndef job(): ...", "mutually exclusive"),
        ("@task(overlap='skip')\ndef job(): ...", "requires the cron or every"),
        ("@task(every=5)\ndef job(): ...\ntask(every=6)(job.func)", "already has a schedule"),
    ],
)
def test_invalid_schedule_is_rejected(define: Define, source: str, message: str) -> None:
    with pytest.raises(InvalidTask, match=f"tests.jobs.job.*{message}"):
        define(source)


@pytest.mark.parametrize(
    ("topic", "paused"),
    [
        ("tests.jobs.report", {"report"}),
        ("django.tasks", {"report"}),
        ("django.tasks.async", {"fetch"}),
    ],
)
def test_pause_that_stops_a_task_skips_its_ticks(
    define: Define, topic: str, paused: set[str]
) -> None:
    jobs = define(
        """
        @task(every=EVERY)
        def report(): calls.append("report")

        @task(every=EVERY)
        async def fetch(): calls.append("fetch")
        """,
        EVERY=EVERY,
    )
    queue = get_queue()
    queue.pause_topic(topic)

    tick()
    statuses = {status.topic: (status.state, status.became) for status in upcoming(queue)}
    queue.resume_topic(topic)
    run_until_empty()

    assert statuses == {
        f"tests.jobs.{name}": ("paused", "paused") if name in paused else ("active", "published")
        for name in ("report", "fetch")
    }
    assert set(jobs.calls) == {"report", "fetch"} - paused


def test_dedup_key_does_not_apply_to_scheduled_calls(define: Define) -> None:
    define("@task(every=EVERY, dedup_key='{site}')\ndef report(**filters): ...", EVERY=EVERY)

    for _ in range(2):
        run_now(get_queue(), "tests.jobs.report")
        assert run_until_empty().processed == 1
