"""Test the warnings about steps that may not run or be waited for, and the manual's advice."""

from __future__ import annotations

import contextvars
import datetime
import logging
from typing import Any

import pytest
from django.core.signals import request_started
from django.utils import timezone

from groupqueue import Outgoing, Snooze, get_queue, handler, publish
from groupqueue.management.blocked_work import QueueWatcher
from groupqueue.publishing import validate_message
from groupqueue.registry import step_warnings
from groupqueue.tasks import cancel, enqueue_many
from groupqueue.tasks.rerunning import enqueue_again
from groupqueue.testing import capture_published, simulated_commits
from groupqueue.transport import django_test_hooks
from tests.configuration import configure_queues, configure_tasks
from tests.markdown import DOCS, blocks
from tests.tasks.conftest import Define
from tests.tasks.settings_block import _block  # noqa: F401 - a fixture
from tests.tasks.step_helpers import ORDER, define_steps, read_checks, read_warnings, run_queues

pytestmark = pytest.mark.django_db

Log = pytest.LogCaptureFixture
MAIL = {"queue_name": "mail"}
KEY = {"dedup_key": "{event_id}"}


def get_order(number: Any = 1, event_id: Any = None) -> str:
    return f"order-{number}"


class Order:
    @classmethod
    def get_group(cls, number: int = 1, event_id: Any = None) -> str:
        return get_order(number)


def in_hours(hours: float) -> datetime.datetime:
    return timezone.now() + datetime.timedelta(hours=hours)


def run_example(page: str) -> dict[str, Any]:
    [example] = blocks((DOCS / page).read_text(), "python")
    return example.run()


@pytest.mark.parametrize(
    ("first", "second", "check"),
    [
        ({}, {}, None),
        ({}, MAIL, "W021"),
        ({}, MAIL | {"group": "order-{event_id!s}"}, "W021"),
        ({"group": get_order}, MAIL | {"group": get_order}, "W021"),
        ({"group": Order.get_group}, MAIL | {"group": Order.get_group}, "W021"),
        ({"group": "{number}"}, MAIL | {"group": "{number}"}, "W021"),
        ({"group": "{number}"}, MAIL | {"group": "{event_id}"}, None),
        ({}, MAIL | {"group": "mail-{number}"}, None),
        (KEY, KEY | {"group": None}, "W022"),
        ({"dedup_key": "e-{number}"}, {"dedup_key": "e-{event_id}"}, "W022"),
        ({"dedup_key": "charge-{event_id}"}, {"dedup_key": "ship-{event_id}"}, None),
        (KEY, KEY | MAIL | {"group": None}, None),
        ({"expires_in": 15}, {}, "W023"),
        ({"expires_in": 15}, {"group": None}, None),
        ({"expires_in": 15, "on_exhausted": "dead_letter"}, {}, None),
    ],
)
def test_declarations(define: Define, first: Any, second: Any, check: str | None) -> None:
    define_steps(define, first, second)

    found = read_checks()

    assert list(found) == ([check] if check else [])
    assert all("jobs.charge" in text and "jobs.ship" in text for text in found.values())


@pytest.mark.parametrize(
    ("pattern", "options", "checks"),
    [
        ("tests.jobs.ship", MAIL, ["W021"]),
        ("*.sh*", MAIL, ["W021"]),
        ("tests.*", MAIL, []),
        ("tests.*", KEY, ["W022"]),
        ("*.ship", {"queue_name": "unknown"}, []),
        ("tests.*", {"dedup_key": "{"}, []),
    ],
)
def test_task_options(
    define: Define, settings: Any, pattern: str, options: Any, checks: list[str]
) -> None:
    define_steps(define)
    configure_tasks(settings, TASK_OPTIONS={pattern: options})

    assert list(read_checks()) == checks


@pytest.mark.parametrize(("group", "checks"), [(ORDER, ["W022"]), ("log-{number}", [])])
def test_shards_compare_keys_within_a_group(
    define: Define, settings: Any, group: str, checks: list[str]
) -> None:
    configure_queues(settings, SHARDS=2)
    define_steps(define, KEY, KEY | {"group": group})

    assert list(read_checks()) == checks


@pytest.mark.parametrize(
    ("first", "second", "check"),
    [(MAIL, {}, "W021"), (KEY, KEY, "W022"), ({"expires_in": 600}, {}, "W023")],
)
@pytest.mark.parametrize("is_silenced", [False, True])
def test_silencing_a_check_silences_its_logged_warning(
    define: Define,
    settings: Any,
    caplog: Log,
    *,
    first: Any,
    second: Any,
    check: str,
    is_silenced: bool,
) -> None:
    configure_queues(settings, DEDUP_BY="key")
    settings.SILENCED_SYSTEM_CHECKS = [f"groupqueue.{check}"] if is_silenced else []
    jobs = define_steps(define, first, second)
    jobs.charge.enqueue()
    jobs.ship.enqueue()
    run_queues()

    assert len(read_checks()) == len(read_warnings(caplog)) == (0 if is_silenced else 1)


@pytest.mark.parametrize("option", ["group", "dedup_key"])
@pytest.mark.parametrize(
    ("rule", "number", "count"),
    [
        (ORDER, None, 1),
        ("order-{number[id]}", {"id": None}, 1),
        (get_order, None, 1),
        (ORDER, "None", 0),
        (get_order, "None", 0),
        ("None-{number}", 1, 0),
        (ORDER, "", 1),
        ("order-{number[id]}", {"id": ""}, 1),
        ("order-{number[id]}-{number[part]}", {"id": 1, "part": ""}, 0),
        (ORDER, 0, 0),
        ("orders", "", 0),
    ],
)
def test_none_in_a_name(
    define: Define, caplog: Log, *, option: str, rule: Any, number: Any, count: int
) -> None:
    jobs = define_steps(define, {"group": None, option: rule})

    enqueue_many(jobs.charge, [(number, None)] * 3)

    assert read_warnings(caplog) == ["task_name_has_none"] * count
    assert caplog.text.count(" [task_name_has_none]\n") == count


@pytest.mark.parametrize("option", ["group", "dedup_key"])
def test_function_that_returns_none_keeps_calls_apart(
    define: Define, caplog: Log, option: str
) -> None:
    jobs = define_steps(define, {"group": None, option: lambda number: None}, error=ValueError())
    enqueue_many(jobs.charge, [(None,)] * 3)

    assert len({item.group for item in run_queues() if item.outcome == "retry"}) == 3
    assert not read_warnings(caplog)


@pytest.mark.parametrize(
    ("name", "count"),
    [
        (ORDER, 1),
        ("order-{order_id}", 1),
        ("%s\n{number.real}", 1),
        ('{"number": 1}', 0),
        ("{", 0),
        ("a {b}", 0),
    ],
)
def test_text_in_using_stays_text(define: Define, caplog: Log, name: str, count: int) -> None:
    result = define_steps(define).ship.using(group=name).enqueue()

    assert result.task.group == name
    assert read_warnings(caplog) == ["task_name_is_literal"] * count


def test_names_neither_flood_the_log_nor_fill_memory(
    define: Define, caplog: Log, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(step_warnings, "MAX_GROUPS", 5)
    monkeypatch.setattr(step_warnings, "MAX_PASSABLE_STEPS", 5)
    jobs = define_steps(define)
    with capture_published():
        for step in (jobs.charge.using(run_after=in_hours(1)), jobs.ship.using(**MAIL)):
            for number in range(20):
                step.using(group=f"secret-{number}-{{number}}").enqueue()

    assert read_warnings(caplog) == [
        *["task_name_is_literal"] * 2,
        "task_queues_differ",
        "task_may_be_passed",
    ]
    assert "secret" not in caplog.text
    assert len(step_warnings._first_steps) == len(step_warnings._passable_steps.get()) == 5


@pytest.mark.parametrize(("first", "second", "count"), [(2, 1, 1), (1, 2, 0), (-1, -2, 0)])
def test_two_delays(define: Define, caplog: Log, first: int, second: int, count: int) -> None:
    jobs = define_steps(define)
    jobs.charge.using(run_after=in_hours(first)).enqueue()
    jobs.ship.using(run_after=in_hours(second)).enqueue()

    assert read_warnings(caplog) == ["task_may_be_passed"] * count


@pytest.mark.django_db(transaction=True)
async def test_delay_in_async_code(define: Define, caplog: Log) -> None:
    jobs = define_steps(define)
    await jobs.charge.using(run_after=in_hours(1)).aenqueue()
    await jobs.ship.aenqueue()

    assert read_warnings(caplog) == ["task_may_be_passed"]


@pytest.mark.django_db(transaction=True)
def test_reminder_from_another_request_is_not_a_step(define: Define, caplog: Log) -> None:
    jobs = define_steps(define)
    reminder = jobs.charge.using(run_after=in_hours(1))
    reminder.enqueue()
    request_started.send(None)
    contextvars.copy_context().run(reminder.enqueue)
    jobs.ship.enqueue()

    assert not read_warnings(caplog)


@pytest.mark.parametrize(
    ("body", "order", "count"),
    [
        ("def start(): jobs.charge.enqueue()", ["ship", "charge"], 1),
        ("async def start(): await jobs.charge.aenqueue()", ["ship", "charge"], 1),
        ("def start(): jobs.charge.call()", ["charge", "ship"], 0),
        ("def start(): jobs.charge.using(run_after=later).enqueue()", ["ship"], 0),
    ],
)
def test_second_half(define: Define, caplog: Log, body: str, order: list[str], count: int) -> None:
    jobs = define_steps(define)
    source = f"@task(group='order-1')\n{body}"
    define(source, "tests.halves", jobs=jobs, later=in_hours(1)).start.enqueue()
    jobs.ship.enqueue()

    assert not run_queues()
    assert jobs.calls == order
    assert read_warnings(caplog) == ["task_joins_own_group"] * count


def test_manuals_filter_silences_one_task(
    define: Define, caplog: Log, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(logging.getLogger("groupqueue"), "filters", [])
    run_example("reference/checks.md")["DELIBERATE"].add(("task_name_has_none", "tests.jobs.ship"))
    jobs = define_steps(define)

    jobs.ship.enqueue(None)
    assert not read_warnings(caplog)
    jobs.charge.enqueue(None)
    assert read_warnings(caplog)


def deploy(define: Define, group: str) -> Any:
    return define_steps(define, {"group": group}, {"group": group})


@pytest.mark.parametrize(
    ("old", "new", "count"),
    [
        (ORDER, "order:{number}", 1),
        (ORDER, "order-{event_id}", 1),
        (None, ORDER, 1),
        (ORDER, ORDER, 0),
    ],
)
def test_deploy_changes_the_group(
    define: Define, caplog: Log, old: Any, new: str, count: int
) -> None:
    jobs = define_steps(define, {"group": old})
    enqueue_many(jobs.charge, [(1,), (2,)])
    for group in ("chosen", lambda: "computed", lambda: None):
        jobs.ship.using(group=group).enqueue()
    deploy(define, new)

    assert not run_queues()
    assert read_warnings(caplog) == ["task_group_changed"] * count


@pytest.mark.parametrize(
    ("options", "error", "outcome"),
    [({"retry_for": 15}, ValueError(), "halt"), ({}, Snooze(3600), "release")],
)
def test_deadline_and_wait_that_hold_the_group(
    define: Define, caplog: Log, options: Any, error: Exception, outcome: str
) -> None:
    jobs = define_steps(define, options, error=error)
    jobs.charge.enqueue()
    jobs.ship.using(group=get_order(1)).enqueue()

    assert run_queues(advance=True)[-1].outcome == outcome
    assert not (jobs.calls)
    assert not (read_checks())
    assert not (read_warnings(caplog))


@pytest.mark.parametrize(("group", "count"), [("order:{number}", 1), (ORDER, 0)])
def test_starting_worker_checks_the_group_of_a_halted_call(
    define: Define, caplog: Log, group: str, count: int
) -> None:
    define_steps(define, {"max_attempts": 1}, error=ValueError()).charge.enqueue()
    run_queues()
    deploy(define, group)

    assert QueueWatcher("default").read()
    assert read_warnings(caplog) == ["task_group_changed"] * count


def test_step_hands_over_to_another_queue(define: Define, caplog: Log) -> None:
    jobs = define_steps(define, {"max_attempts": 1}, MAIL | {"group": None}, ValueError())
    source = f"@task(group={ORDER!r})\ndef hand_over(number): jobs.ship.enqueue(number)"
    jobs.charge.enqueue()
    define(source, "tests.halves", jobs=jobs).hand_over.enqueue(1)
    run_queues()
    assert not jobs.calls

    jobs.errors.clear()
    get_queue().resume("order-1")
    run_queues()

    assert jobs.calls == ["charge", "ship"]
    assert not (read_checks())
    assert not (read_warnings(caplog))


def test_cancelling_the_later_step_first(define: Define) -> None:
    jobs = define_steps(define, {"max_attempts": 1}, error=ValueError())
    results = [jobs.charge.enqueue(), jobs.ship.enqueue()]
    for result in reversed(results):
        run_queues()
        assert cancel(result)

    assert not (run_queues())
    assert not (jobs.calls)


def test_coalescing_replaces_a_failed_step(define: Define) -> None:
    jobs = define_steps(define, {"coalesce": True, "backoff": (60, 60)}, error=ValueError())
    first = jobs.charge.enqueue(event_id="first")
    run_queues()
    jobs.errors.clear()
    jobs.charge.enqueue(event_id="second")
    jobs.ship.enqueue()
    run_queues(advance=True)

    assert jobs.calls == ["charge", "ship"]
    assert jobs.charge.get_result(first.id).kwargs == {"event_id": "second"}


def test_dead_lettered_group_runs_a_step_that_comes_later(define: Define) -> None:
    options = {"max_attempts": 1, "on_exhausted": "dead_letter_group"}
    jobs = define_steps(define, options, error=ValueError())
    jobs.charge.enqueue()
    for expected in ([], ["ship"]):
        jobs.ship.enqueue()
        run_queues()
        assert jobs.calls == expected


def test_request_that_timed_out_is_repeated_with_the_same_key(define: Define) -> None:
    jobs = define("""
        @task(once=True, takes_context=True)
        def charge(context):
            calls.append(context.task_result.id)
            if len(calls) == 1:
                raise TimeoutError
    """)
    result = jobs.charge.enqueue()
    run_queues(advance=True)

    assert jobs.calls == [result.id, result.id]


def test_group_function_in_using_is_not_content(define: Define) -> None:
    charge = define_steps(define, KEY).charge
    charge.enqueue()
    charge.using(group=get_order).enqueue()

    assert not run_queues()


def test_running_a_call_again_keeps_its_own_group(define: Define, caplog: Log) -> None:
    jobs = define_steps(define)
    jobs.ship.using(group=lambda: "own").enqueue()
    simulated_commits.send_pending()
    [original] = get_queue().peek("own").messages
    enqueue_again("default", original, "own", "again")
    run_queues()

    assert jobs.calls == ["ship", "ship"]
    assert not read_warnings(caplog)


def test_coalescing_task_can_enqueue_itself(define: Define, caplog: Log) -> None:
    jobs = define("""
        @task(group="index", coalesce=True)
        def refresh():
            calls.append("refresh")
            if len(calls) == 1:
                refresh.enqueue()
    """)
    jobs.refresh.enqueue()
    run_queues()

    assert len(jobs.calls) == 2
    assert not read_warnings(caplog)


@pytest.mark.parametrize(
    ("options", "warnings"),
    [
        ({"delay": 600}, ["task_may_be_passed"]),
        ({"delay": 0}, []),
        ({"delay": 600, "hold": True}, []),
        ({"delay": 600, "width": 2}, []),
        ({"expires_in": 600}, ["task_may_be_passed"]),
        ({"expires_in": 600, "topic": "optional"}, []),
        ({"queue": "mail"}, ["task_queues_differ"]),
        ({"group": "order-None"}, ["task_name_has_none"]),
        ({"dedup_key": "paid-None"}, ["task_name_has_none"]),
        ({"group": "tag-None", "payload": {"tag": "None"}}, []),
    ],
)
def test_message_before_a_task(define: Define, caplog: Log, options: Any, warnings: Any) -> None:
    handler("optional", on_exhausted="dead_letter")(lambda delivery: None)
    jobs = define_steps(define)

    publish(**{"topic": "paid", "payload": {}, "group": "order-1"} | options)
    jobs.ship.enqueue()

    assert read_warnings(caplog) == warnings


def test_validated_message_is_not_a_step(define: Define, caplog: Log) -> None:
    jobs = define_steps(define)
    validate_message(Outgoing("remind", {}, group="order-1", delay=600))
    jobs.ship.enqueue()

    assert not read_warnings(caplog)


def test_topics_neither_flood_the_log_nor_hide_other_warnings(caplog: Log) -> None:
    with capture_published():
        for number in range(step_warnings.MAX_CAUSES + 1):
            publish(f"topic{number}", {}, group="order-None")
        publish("remind", {}, group="order-1", delay=600)
        publish("ship", {}, group="order-1")

    flood = ["task_name_has_none"] * step_warnings.MAX_CAUSES
    assert read_warnings(caplog) == [*flood, "task_may_be_passed"]


def test_reminder_from_another_test_is_not_a_step(define: Define, caplog: Log) -> None:
    jobs = define_steps(define)
    jobs.charge.using(run_after=in_hours(1)).enqueue()
    django_test_hooks.reset_queues()
    jobs.ship.enqueue()

    assert not read_warnings(caplog)
