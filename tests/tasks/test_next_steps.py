"""Test the warning about a step that enqueues the next one, with the README's settings."""

from __future__ import annotations

import datetime
from typing import Any
from unittest import mock

import pytest
from django.db import transaction

from groupqueue import apublish, handler, publish
from groupqueue.core import calls
from groupqueue.core.delivery import current_delivery
from groupqueue.exceptions import ServerUnavailable
from groupqueue.tasks import enqueue_many
from groupqueue.testing import run_until_empty
from groupqueue.worker.tasks import next_steps
from tests.configuration import configure_queues
from tests.outbox.row_helpers import unsent
from tests.tasks.conftest import Define
from tests.tasks.settings_block import _block  # noqa: F401 - a fixture
from tests.tasks.step_helpers import define_steps, read_warnings, run_queues

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True)]

Log = pytest.LogCaptureFixture
WARNING = ["task_joins_own_group"]
LATER = datetime.datetime(2099, 1, 1, tzinfo=datetime.UTC)
START = """
    @task(group="order-{{number}}", **options)
    {prefix}def start(number=1, is_first=True):
        if is_first:
            {body}
"""
BODIES = {
    "task": "jobs.charge.enqueue(number)",
    "two tasks": "jobs.charge.enqueue(); jobs.charge.enqueue()",
    "many": "enqueue_many(jobs.charge, [()] * 3)",
    "message": "publish('paid', {}, group='order-1')",
    "itself": "start.enqueue(is_first=False)",
    "itself later": "start.using(run_after=LATER).enqueue(is_first=False)",
    "reminder and task": "jobs.charge.using(run_after=LATER).enqueue(); jobs.charge.enqueue()",
    "async task": "await jobs.charge.aenqueue()",
    "async message": "await apublish('paid', {}, group='order-1')",
}


def define_start(define: Define, jobs: Any, body: str, **options: Any) -> Any:
    handler("paid")(lambda delivery: None)
    source = START.format(prefix="async " if "await" in body else "", body=body)
    names = {"publish": publish, "apublish": apublish, "enqueue_many": enqueue_many, "LATER": LATER}
    return define(source, "tests.halves", jobs=jobs, options=options, **names).start


@pytest.mark.parametrize("body", BODIES.values(), ids=BODIES)
@pytest.mark.parametrize("once", [False, True])
@pytest.mark.parametrize("is_waiting", [False, True])
def test_warning_needs_a_waiting_step(
    define: Define, caplog: Log, body: str, *, once: bool, is_waiting: bool
) -> None:
    jobs = define_steps(define)
    start = define_start(define, jobs, body, once=once)
    with transaction.atomic():
        start.enqueue()
        jobs.ship.enqueue(1 if is_waiting else 2)

    assert not run_queues()
    warnings = [action for action in read_warnings(caplog) if action != "task_may_be_passed"]
    assert warnings == WARNING * is_waiting
    assert caplog.text.count(" [task_joins_own_group]\n") == is_waiting
    assert "call()" not in caplog.text


@pytest.mark.parametrize("options", [{"SHARDS": 3}, {"OUTBOX": False, "DURABLE": False}], ids=str)
@pytest.mark.parametrize("is_waiting", [False, True])
def test_other_settings(
    define: Define, settings: Any, caplog: Log, options: Any, *, is_waiting: bool
) -> None:
    configure_queues(settings, **options)
    jobs = define_steps(define)
    define_start(define, jobs, BODIES["task"]).enqueue()
    jobs.ship.enqueue(1 if is_waiting else 2)

    assert not run_queues()
    assert read_warnings(caplog) == WARNING * is_waiting


@pytest.mark.parametrize("body", [BODIES["task"], BODIES["itself later"]])
@pytest.mark.parametrize("once", [False, True])
def test_step_that_waits_in_the_outbox(
    define: Define, caplog: Log, body: str, *, once: bool
) -> None:
    jobs = define_steps(define)
    define_start(define, jobs, body, once=once).enqueue()
    with unsent():
        jobs.ship.enqueue()

    with mock.patch("groupqueue.testing.simulated_commits.flush_outbox", return_value=0):
        assert not run_queues()

    assert jobs.calls[0] == "ship"
    assert read_warnings(caplog) == WARNING


@pytest.mark.parametrize(
    ("body", "options"),
    [
        ("jobs.charge.using(run_after=LATER).enqueue()", {}),
        ("jobs.charge.enqueue(2)", {}),
        ("start.enqueue(is_first=False)", {"coalesce": True}),
    ],
)
def test_new_work_is_not_the_next_step(
    define: Define, caplog: Log, body: str, options: Any
) -> None:
    jobs = define_steps(define)
    define_start(define, jobs, body, **options).enqueue()
    jobs.ship.enqueue()

    assert not run_queues()
    assert not read_warnings(caplog)


def test_coalescing_tasks_own_call_is_not_a_waiting_step(define: Define, caplog: Log) -> None:
    body = "start.enqueue(is_first=False); jobs.charge.enqueue()"
    define_start(define, define_steps(define), body, coalesce=True).enqueue()

    assert not run_queues()
    assert not read_warnings(caplog)


def test_concurrent_group_has_no_steps(define: Define, caplog: Log) -> None:
    define_start(define, None, BODIES["message"]).enqueue()
    publish("paid", {}, group="order-1", width=2)

    assert not run_queues()
    assert not read_warnings(caplog)


@pytest.mark.parametrize(
    ("once", "key", "charges", "warnings"),
    [(False, None, 2, WARNING), (True, None, 1, []), (False, "charge-{number}", 1, [])],
)
def test_step_from_an_earlier_attempt(
    define: Define, caplog: Log, *, once: bool, key: str | None, charges: int, warnings: list[str]
) -> None:
    jobs = define_steps(define, {"dedup_key": key})
    jobs.finish = mock.Mock(side_effect=[ValueError, None])
    define_start(define, jobs, "jobs.charge.enqueue(); jobs.finish()", once=once).enqueue()

    assert len(run_queues(advance=True)) == 1
    assert jobs.calls == ["charge"] * charges
    assert read_warnings(caplog) == warnings


@pytest.mark.parametrize("body", [BODIES["task"], BODIES["async task"]])
def test_failed_check_does_not_fail_the_call(define: Define, caplog: Log, body: str) -> None:
    jobs = define_steps(define)
    define_start(define, jobs, body, once=True).enqueue()
    jobs.ship.enqueue()

    with mock.patch.object(calls.inspection, "peek", side_effect=ServerUnavailable("")) as peek:
        assert not run_queues()

    assert peek.called
    assert jobs.calls == ["ship", "charge"]
    assert not read_warnings(caplog)


@pytest.mark.parametrize(("seconds_left", "warnings"), [(1, []), (60, WARNING)])
def test_call_near_its_timeout_is_not_checked(
    define: Define, caplog: Log, monkeypatch: pytest.MonkeyPatch, seconds_left: int, warnings: Any
) -> None:
    jobs = define_steps(define)
    jobs.run_late = lambda: setattr(current_delivery.get().get_call(), "deadline", seconds_left)
    monkeypatch.setattr(next_steps, "time", mock.Mock(**{"monotonic.return_value": 0.0}))
    define_start(define, jobs, "jobs.charge.enqueue(); jobs.run_late()").enqueue()
    jobs.ship.enqueue()

    assert not run_queues()
    assert read_warnings(caplog) == warnings


def test_coalescing_call_is_not_behind_its_own_waiting_one(define: Define, caplog: Log) -> None:
    jobs = define_steps(define, {"coalesce": True})
    define_start(define, jobs, BODIES["task"]).enqueue()
    jobs.charge.enqueue(1)

    assert not run_queues()
    assert not read_warnings(caplog)


def test_checks_are_limited_and_resume(
    define: Define, caplog: Log, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = mock.Mock(**{"monotonic.return_value": 0.0})
    monkeypatch.setattr(next_steps, "time", clock)
    jobs = define_steps(define)
    start = define_start(define, jobs, BODIES["task"])
    enqueue_many(start, [(number,) for number in range(2 * next_steps.MAX_CHECKS)])

    with mock.patch.object(calls.inspection, "peek", wraps=calls.inspection.peek) as peek:
        assert not run_queues()

    assert peek.call_count == next_steps.MAX_CHECKS
    assert not read_warnings(caplog)
    clock.monotonic.return_value += next_steps.CHECK_PERIOD_SECONDS
    start.enqueue()
    jobs.ship.enqueue()
    run_queues()
    assert read_warnings(caplog) == WARNING


def test_error_note_names_the_task(define: Define) -> None:
    define_steps(define, error=ValueError()).charge.enqueue()

    with pytest.raises(ValueError, match=r"the task tests\.jobs\.charge in group 'order-1'"):
        run_until_empty()
