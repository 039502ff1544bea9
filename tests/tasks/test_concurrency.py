"""Tests for the `concurrency` and `concurrency_key` options of tasks."""

from __future__ import annotations

import datetime
from typing import TYPE_CHECKING, Any

import pytest
import redis
from django.db import transaction
from django.utils import timezone

from groupqueue import get_queue
from groupqueue.core.generated_groups import CONCURRENCY_PREFIX
from groupqueue.exceptions import GroupFull, InvalidMessage
from groupqueue.periodic import run_now
from groupqueue.tasks import cancel, enqueue_many, get_progress, report_progress
from groupqueue.tasks.checks import check_task_options
from groupqueue.tasks.compat import InvalidTask
from groupqueue.testing import run_until_empty
from tests.admin.conftest import admin_url, get_page
from tests.configuration import configure_queue, configure_tasks
from tests.table_rows import row
from tests.tasks.conftest import Define
from tests.tasks.job_helpers import GROUP, claim_all, get_route, get_status, run_failures
from tests.tasks.schedule_helpers import EVERY, tick

if TYPE_CHECKING:
    from pytest_django import Settings


@pytest.fixture(autouse=True)
def _queue(default_client: redis.Redis, settings: Settings) -> None:
    configure_queue(settings, BACKOFF=(60, 300), ON_EXHAUSTED="halt_named")


def test_tasks_with_equal_keys_share_the_limit(define: Define) -> None:
    jobs = define(
        """
        @task(concurrency=2, concurrency_key="imports:{tenant}")
        def first(tenant): pass

        @task(concurrency=2, concurrency_key=lambda tenant: f"imports:{tenant}")
        async def second(tenant): pass
        """
    )
    for tenant in "aabb":
        jobs.first.enqueue(tenant)
        jobs.second.enqueue(tenant=tenant)

    keys = sorted(lease.group.removeprefix(CONCURRENCY_PREFIX) for lease in claim_all())

    assert keys == ["imports:a", "imports:a", "imports:b", "imports:b"]


def test_backlog_takes_one_turn(define: Define) -> None:
    jobs = define(
        """
        @task(concurrency=3)
        def mail(): calls.append("mail")

        @task
        def reset(): calls.append("reset")
        """
    )
    for _ in range(10):
        jobs.mail.enqueue()
    jobs.reset.enqueue()

    assert run_until_empty().processed == 11
    assert jobs.calls.index("reset") == 1


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("route", ["direct", "delayed", "durable"])
def test_failing_call_blocks_no_other(define: Define, settings: Settings, route: str) -> None:
    if route == "durable":
        configure_queue(settings, OUTBOX=True, DURABLE=True)
    jobs = define("@task(concurrency=1, max_attempts=2, once=True)\ndef job(n): 1 / n")
    job = jobs.job
    if route == "delayed":
        job = job.using(run_after=timezone.now() + datetime.timedelta(hours=1))
    with transaction.atomic():
        results = [job.enqueue(0), job.enqueue(1)]
    if route == "delayed":
        for result in results:
            get_queue().reschedule(result.id, delay=0)

    assert run_failures() == ["retry"]
    assert list(map(get_status, results)) == ["READY", "SUCCESSFUL"]
    assert run_failures(advance_parked=True) == ["dead"]
    assert get_status(results[0]) == "FAILED"
    get_queue().redrive()
    assert get_queue().explain(GROUP).group.width == 1


def test_latest_limit_applies_to_the_whole_backlog(define: Define) -> None:
    job = define("@task(concurrency=1)\ndef job(): pass").job
    for _ in range(5):
        job.enqueue()
    assert len(claim_all()) == 1

    job.using(concurrency=3).enqueue()

    assert len(claim_all()) == 2


def test_operator_controls_outlast_the_backlog(define: Define) -> None:
    job = define("@task(concurrency=3)\ndef job(): pass").job
    queue = get_queue()
    queue.pause(GROUP)
    queue.set_rate("1/h", group=GROUP)
    job.enqueue()
    assert run_until_empty().processed == 0
    queue.resume(GROUP)
    assert run_until_empty().processed == 1

    job.enqueue()

    assert run_until_empty().processed == 0


@pytest.mark.django_db(transaction=True)
def test_admin_shows_the_key_and_its_slots(define: Define, admin_client: Any) -> None:
    define("@task(concurrency=3)\ndef job(): pass").job.enqueue()
    claim_all()

    html = get_page(admin_client, admin_url("group"), group=GROUP).html

    assert GROUP in html
    assert "1 / 3" in html


def test_depth_limit_counts_only_calls_that_have_not_started(
    define: Define, settings: Settings
) -> None:
    configure_queue(settings, MAX_GROUP_DEPTH=1)
    job = define("@task(concurrency=1)\ndef job(): pass").job
    job.enqueue()
    claim_all()
    job.enqueue()

    with pytest.raises(GroupFull):
        job.enqueue()


def test_options_are_merged_with_the_settings(define: Define, settings: Settings) -> None:
    six = {"concurrency": 6}
    keyed = CONCURRENCY_PREFIX + "k7"
    for declared, entries, expected in [
        ("", {"*": six}, (GROUP, 6)),
        ("concurrency=1", {"*": six}, (GROUP, 1)),
        ("concurrency=1", {"*": six | {"concurrency_key": "all"}}, (GROUP, 1)),
        ("concurrency=1", {"*": {"concurrency_key": "k{n}"}}, (keyed, 1)),
        ("concurrency=1", {"*": {"group": "g"}}, (GROUP, 1)),
        ("concurrency=1", {"tests.jobs.job": six}, (GROUP, 6)),
        ("concurrency_key='k{n}'", {"*": six}, (keyed, 6)),
        ("concurrency_key=lambda n: None", {"*": six}, (GROUP, 6)),
        ("group='g'", {"*": six | {"concurrency_key": "{other}"}}, ("g", None)),
        ("group='g'", {"tests.jobs.job": six | {"group": None}}, (GROUP, 6)),
        ("", {"*": {"group": "g"}, "tests.*": six}, ("g", None)),
        ("", {"*": six, "tests.jobs.job": {"group": "g"}}, ("g", None)),
        ("", {"*": six, "tests.jobs.job": {"concurrency": None}}, (None, None)),
        ("", {"*": {"concurrency_key": "k{n}"}}, (None, None)),
    ]:
        with row(f"{declared} {entries}"):
            configure_tasks(settings, TASK_OPTIONS=entries)
            job = define(f"@task({declared})\ndef job(n): pass").job
            assert get_route(job, 7) == expected
            assert check_task_options() == []


def test_using_takes_precedence_over_a_pattern(define: Define, settings: Settings) -> None:
    configure_tasks(settings, TASK_OPTIONS={"*": {"concurrency": 6}})
    job = define("@task\ndef job(): pass").job

    assert get_route(job.using(group="g")) == ("g", None)
    assert get_route(job.using(concurrency_key="{a}")) == (CONCURRENCY_PREFIX + "{a}", 6)


def test_task_of_a_result_derives_its_key_again(define: Define) -> None:
    job = define("@task(concurrency=2, concurrency_key='{n}')\ndef job(n): pass").job
    result = job.enqueue(1)

    for again in (result.task, job.get_result(result.id).task):
        assert again.group is None
        assert get_route(again, 2) == (CONCURRENCY_PREFIX + "2", 2)


def test_invalid_options_are_rejected(define: Define, settings: Settings) -> None:
    for options, text in [
        *(({"concurrency": value}, "1 to 1,?000") for value in (0, 1001, True, 2.5, "3")),
        ({"concurrency": 1, "group": "g"}, "in order"),
        ({"concurrency_key": "k"}, "requires concurrency"),
        ({"concurrency": 1, "concurrency_key": "{typo}"}, "typo"),
        ({"concurrency": 1, "concurrency_key": 7}, "concurrency_key"),
    ]:
        with row(str(options)):
            configure_tasks(settings)
            with pytest.raises(InvalidTask, match=text):
                define("@task(**options)\ndef job(): pass", options=options)
            define("@task\ndef job(): pass")
            configure_tasks(settings, TASK_OPTIONS={"tests.jobs.job": options})
            assert [error.id for error in check_task_options()] == ["groupqueue.E008"]


def test_group_conflicts_with_a_limit_from_elsewhere(define: Define, settings: Settings) -> None:
    with pytest.raises(InvalidTask, match="in order"):
        define("@task(concurrency=1)\ndef job(): pass").job.using(group="g")

    job = define("@task(group='g')\ndef job(): pass").job
    configure_tasks(settings, TASK_OPTIONS={"tests.jobs.job": {"concurrency": 2}})

    assert "in order" in check_task_options()[0].msg
    with pytest.raises(InvalidTask, match="in order"):
        job.enqueue()


@pytest.mark.parametrize("backend", ["GroupQueueBackend", "ImmediateBackend", "DummyBackend"])
def test_every_backend_validates_the_key(define: Define, settings: Settings, backend: str) -> None:
    settings.TASKS = {"default": {"BACKEND": f"groupqueue.tasks.{backend}"}}
    job = define("@task(concurrency=1, concurrency_key=lambda key: key)\ndef job(key): pass").job

    job.enqueue("a")
    for key in (7, ""):
        with pytest.raises(InvalidMessage, match=r"concurrency_key of tests\.jobs\.job"):
            job.enqueue(key)


def test_ticks_count_towards_a_declared_limit(define: Define) -> None:
    job = define("@task(concurrency=1, every=EVERY)\ndef job(): pass", EVERY=EVERY).job

    tick()
    assert get_queue().explain(GROUP).group.width == 1
    job.enqueue()

    assert len(claim_all()) == 1


def test_pattern_leaves_ticks_in_order(define: Define, settings: Settings) -> None:
    configure_tasks(settings, TASK_OPTIONS={"*": {"concurrency": 6}})
    define("@task(every=EVERY)\ndef job(): pass", EVERY=EVERY)

    tick()
    run_now(get_queue(), "tests.jobs.job")

    assert [lease.group for lease in claim_all()] == ["tests.jobs.job"]


def test_statuses_and_cancelling_deep_in_a_backlog(define: Define) -> None:
    job = define("@task(concurrency=2)\ndef job(): pass").job
    delayed = job.using(run_after=timezone.now() + datetime.timedelta(hours=1)).enqueue()
    results = enqueue_many(job, [()] * 1100)  # More than one script reads.
    get_queue().reschedule(delayed.id, delay=0)  # The oldest id is now last.
    claim_all()

    assert list(map(get_status, results[:3])) == ["RUNNING", "RUNNING", "READY"]
    assert not cancel(results[1])
    for result in (results[2], results[1050], delayed):
        assert get_status(result) == "READY"
        assert cancel(result.id)
        assert get_status(result) == "FAILED"
    assert claim_all() == []


def test_running_call_reports_progress_and_frees_its_slot_when_cancelled(define: Define) -> None:
    source = """
        from groupqueue.tasks import cancel, raise_if_cancelled

        @task(concurrency=1, takes_context=True)
        def job(context, should_stop):
            report_progress(1, 2)
            calls.append(get_progress(context.task_result).done)
            if should_stop:
                cancel(context.task_result)
            raise_if_cancelled()
        """
    jobs = define(source, report_progress=report_progress, get_progress=get_progress)
    results = [jobs.job.enqueue(should_stop=True), jobs.job.enqueue(should_stop=False)]

    run_until_empty()

    assert jobs.calls == [1, 1]
    assert list(map(get_status, results)) == ["FAILED", "SUCCESSFUL"]


def test_call_without_a_stored_result_can_be_cancelled(define: Define) -> None:
    job = define("@task(concurrency=1, result_retention=0)\ndef job(): pass").job

    assert cancel(job.enqueue())
    assert run_until_empty().processed == 0
