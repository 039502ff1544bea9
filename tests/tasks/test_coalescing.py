"""Tests for the `coalesce` and `window` options of tasks."""

from __future__ import annotations

import datetime
from typing import TYPE_CHECKING, Any

import pytest
import redis
from django.db import transaction
from django.utils import timezone

from groupqueue import get_queue
from groupqueue.conf import get_config
from groupqueue.core.generated_groups import COALESCE_PREFIX, CONCURRENCY_PREFIX
from groupqueue.core.settlements import Settlement
from groupqueue.outbox.models import OutgoingMessage
from groupqueue.tasks import cancel, enqueue_many, get_progress, raise_if_cancelled, report_progress
from groupqueue.tasks.checks import check_task_options
from groupqueue.tasks.compat import InvalidTask
from groupqueue.tasks.routing import get_message_group
from groupqueue.testing import capture_published, run_until_empty
from groupqueue.transport.connections import get_transport
from groupqueue.worker.dispatch import batching_windows
from groupqueue.worker.options import WorkerOptions
from tests.configuration import configure_queue, configure_tasks
from tests.durable.conftest import relay
from tests.management.conftest import run_cli
from tests.shards.conftest import Configure, configure, group_in_shard, reshard  # noqa: F401
from tests.table_rows import row
from tests.tasks.conftest import Define
from tests.tasks.job_helpers import (
    claim_all,
    define_jobs,
    get_route,
    get_status,
    plan,
    run_failures,
)
from tests.tasks.schedule_helpers import EVERY, tick
from tests.worker.local_worker import LocalWorker

if TYPE_CHECKING:
    from pytest_django import Settings

DAY_SECONDS = 86_400


@pytest.fixture(autouse=True)
def _queue(default_client: redis.Redis, settings: Settings) -> None:
    configure_queue(settings, BACKOFF=(3600, 3600), ON_EXHAUSTED="halt_named")


@pytest.fixture
def _durable(transactional_db: None, settings: Settings) -> None:
    configure_queue(settings, OUTBOX=True, DURABLE=True)


# Which calls merge


@pytest.mark.parametrize("keyword", ["def", "async def"])
def test_equal_calls_run_once_and_share_the_result(
    define: Define, finished: list[Any], keyword: str
) -> None:
    jobs = define_jobs(define, keyword, window="1h")
    results = [jobs.job.enqueue(n) for n in [1, 2] * 20]
    other = jobs.other.enqueue(1)

    assert run_until_empty().processed == 3

    assert sorted(jobs.calls) == [-1, 1, 2]
    assert {result.id for result in finished} == {results[-2].id, results[-1].id, other.id}
    assert [jobs.job.get_result(result.id).return_value for result in results] == [100, 50] * 20
    assert not get_queue().check_integrity().faults


@pytest.mark.long
def test_backlogs_beyond_one_script_call_run_once(define: Define) -> None:
    jobs = define_jobs(define)
    results = enqueue_many(jobs.job, [(1,), {"n": 2}] * 1200)

    assert {call.deliveries[0].id for call in plan()} == {result.id for result in results[-2:]}
    assert get_status(results[0]) == "RUNNING"


def test_spelling_of_the_arguments_does_not_matter(define: Define) -> None:
    job = define(
        """
        @task(coalesce=True, takes_context=True)
        def job(context, a, b=(1, 2), *rest, c=object(), **extra): pass
        """
    ).job
    equal_calls = [
        [job.enqueue(1), job.enqueue(a=1.0), job.enqueue(1, [1, 2]), job.enqueue(b=(1, 2), a=1)],
        [job.enqueue({"x": 1, "y": 2}), job.enqueue({"y": 2, "x": 1})],
        [job.enqueue(1, x=1, y=2), job.enqueue(1, y=2, x=1)],
        [job.enqueue("1")],
        [job.enqueue(a=True)],
        [job.enqueue(1, [2, 1])],
        [job.enqueue(1, [1, 2], 3)],
        [job.enqueue(1, c=None)],
        [job.enqueue(1, a=2)],  # These don't fit the signature.
    ]

    groups = [{get_message_group(result.task) for result in results} for results in equal_calls]

    assert all(len(names) == 1 for names in groups)
    assert len(set().union(*groups)) == len(groups)


@pytest.mark.parametrize(
    ("old_args", "new_args", "expected"),
    [
        (["csv"], ["xlsx"], ["csv", "xlsx"]),
        (["csv"], [], ["csv", "xlsx"]),
        ([], ["xlsx"], ["xlsx"]),
    ],
)
def test_changed_default_merges_only_calls_that_run_with_equal_arguments(
    define: Define, old_args: list[str], new_args: list[str], expected: list[str]
) -> None:
    source = "@task(coalesce=True)\ndef export(report, kind=DEFAULT): calls.append(kind)"
    old = define(source, DEFAULT="csv").export.enqueue(7, *old_args)
    jobs = define(source, DEFAULT="xlsx")
    new = jobs.export.enqueue(7, *new_args)

    run_until_empty()

    assert get_message_group(old.task) == get_message_group(new.task)
    assert jobs.calls == expected


def test_edited_call_is_not_replaced_by_one_with_its_old_arguments(define: Define) -> None:
    jobs = define_jobs(define, max_attempts=1, on_exhausted="halt")
    group = get_message_group(jobs.job.enqueue(0).task)
    assert run_failures() == ["halt"]
    jobs.job.enqueue(0)

    assert run_cli("edit", group, "--set", "args.0=2", "--yes").code == 0
    run_until_empty(raise_errors=False)

    assert jobs.calls == [0, 2, 0]


def test_group_name_is_stable_and_derived_again(define: Define) -> None:
    job = define_jobs(define).job
    result = job.enqueue(1)
    expected = COALESCE_PREFIX + "tests.jobs.job:f7658f6bfabfb2d14e8ad36c209a5cc8"

    for task in (job, result.task, job.get_result(result.id).task):
        assert task.group is None
        assert get_route(task, 17) == (expected, None)


def test_call_during_a_run_waits_and_causes_another_run(define: Define) -> None:
    def enqueue_again() -> None:
        if len(jobs.calls) == 1:
            jobs.job.enqueue()
            jobs.job.enqueue()
            assert claim_all() == []

    jobs = define("@task(coalesce=True)\ndef job(): calls.append(1); work()", work=enqueue_again)
    jobs.job.enqueue()

    assert run_until_empty().processed == 2


def test_only_consecutive_calls_of_one_task_merge_in_a_group(define: Define) -> None:
    jobs = define_jobs(define, group="g")
    tasks = [jobs.job, jobs.job, jobs.other, jobs.other, jobs.job]
    results = [task.enqueue(n) for n, task in enumerate(tasks, 1)]

    run_until_empty()

    assert jobs.calls == [2, -4, 5]
    assert jobs.job.get_result(results[0].id).return_value == 50


@pytest.mark.parametrize("is_added", [True, False])
def test_publisher_and_worker_must_both_have_the_option(define: Define, *, is_added: bool) -> None:
    old = define_jobs(define, group="g", coalesce=not is_added)
    old.job.enqueue(1)
    old.job.enqueue(2)
    new = define_jobs(define, group="g", coalesce=is_added)
    new.job.enqueue(3)

    run_until_empty()

    assert new.calls == [1, 2, 3]


def test_longer_lease_leaves_coalescing_calls_to_the_planner(define: Define) -> None:
    define("@task(group='g')\ndef plain(): pass", "tests.plain").plain.enqueue()
    jobs = define_jobs(define, group="g")
    jobs.job.enqueue()
    worker = LocalWorker(batch=10)
    [owned] = worker.claim()

    assert worker.run_call(worker.start(owned)) is None


def test_call_that_crashed_is_superseded_in_isolation(define: Define) -> None:
    jobs = define_jobs(define, group="g")
    jobs.job.enqueue(1)
    for _ in range(2):
        [lease] = claim_all()
        get_transport().fetch("worker", [Settlement.crash(lease, 0, "killed")], 0, visibility=60)
    jobs.job.enqueue(2)

    run_until_empty()

    assert jobs.calls == [2]


@pytest.mark.parametrize(("group", "runs"), [(None, 1), ("g", 2)])
def test_delayed_call_replaces_a_newer_one_only_if_they_are_equal(
    define: Define, group: str | None, runs: int
) -> None:
    job = define_jobs(define, group=group).job
    delayed = job.using(run_after=timezone.now() + datetime.timedelta(hours=1)).enqueue()
    job.enqueue()
    assert run_until_empty().processed == 1
    job.enqueue()
    get_queue().reschedule(delayed.id, delay=0)

    assert run_until_empty().processed == runs


def test_call_that_expires_sooner_replaces_no_other(define: Define) -> None:
    job = define_jobs(define).job
    job.using(expires_in="1h").enqueue()
    lasting = job.enqueue()
    job.using(expires_in="1h").enqueue()

    assert [call.deliveries[0].id for call in plan()] == [lasting.id]


def test_ticks_merge_with_other_calls(define: Define) -> None:
    job = define("@task(coalesce=True, every=EVERY)\ndef job(): pass", EVERY=EVERY).job
    job.enqueue()
    tick()

    assert run_until_empty().processed == 1


# Results, failures and cancelling


@pytest.mark.parametrize(("group", "outcome"), [(None, "dead"), ("g", "halt")])
def test_exhausted_run_fails_every_call(define: Define, group: str | None, outcome: str) -> None:
    job = define_jobs(define, group=group, max_attempts=1).job
    first = job.enqueue(0)
    job.enqueue(0)

    assert run_failures() == [outcome]
    assert get_status(first) == "FAILED"
    assert first.errors[0].exception_class is ZeroDivisionError


@pytest.mark.parametrize(("index", "expected"), [(0, [3]), (1, [3]), (2, [2])])
def test_cancelling_a_waiting_call_leaves_the_others(
    define: Define, index: int, expected: list[int]
) -> None:
    jobs = define_jobs(define, group="g")
    results = [jobs.job.enqueue(n) for n in (1, 2, 3)]

    assert cancel(results[index])
    run_until_empty()

    assert jobs.calls == expected
    assert get_status(results.pop(index)) == "FAILED"
    assert set(map(get_status, results)) == {"SUCCESSFUL"}


def test_shared_run_reports_progress_and_is_not_asked_to_stop(define: Define) -> None:
    def work() -> None:
        assert not any(map(cancel, results))
        report_progress(1, 2)
        raise_if_cancelled()
        assert get_status(results[0]) == "RUNNING"
        assert get_progress(results[0]).done == 1

    job = define("@task(coalesce=True)\ndef job(): work()", work=work).job
    results = [job.enqueue(), job.enqueue()]

    run_until_empty()

    assert set(map(get_status, results)) == {"SUCCESSFUL"}


@pytest.mark.parametrize("retention", [0, 3600])
def test_only_an_operator_can_cancel_a_shared_run(
    define: Define, default_client: redis.Redis, retention: int
) -> None:
    def merge_other_calls() -> None:
        for _ in range(3):
            job.enqueue(1)
            job.enqueue(1)
            run_until_empty()

    job = define_jobs(define, result_retention=retention).job
    results = [job.enqueue(0), job.enqueue(0)]
    mark = f"{get_queue().prefix}:task:{results[1].id}"
    assert run_failures() == ["retry"]
    merge_other_calls()

    assert not any(map(cancel, results))
    assert default_client.ttl(mark) > DAY_SECONDS
    assert run_cli("cancel", results[1].id, "--yes").code == 0
    merge_other_calls()
    assert 0 < default_client.ttl(mark) <= DAY_SECONDS


def test_merged_calls_move_to_another_shard(define: Define, configure: Configure) -> None:  # noqa: F811
    configure(1)
    job = define_jobs(define, group=group_in_shard(1, 2), backoff=(3600, 3600)).job
    results = [job.enqueue(0), job.enqueue(0)]
    assert run_failures() == ["retry"]
    configure(2)
    reshard(2)

    assert not any(map(cancel, results))
    job.enqueue(4)
    run_until_empty(advance_parked=True)
    assert job.get_result(results[0].id).return_value == 25


# Losing Redis's data


@pytest.mark.usefixtures("_durable")
@pytest.mark.parametrize("once", [False, True])
def test_lost_survivor_is_restored_and_cannot_be_cancelled(
    define: Define, default_client: redis.Redis, *, once: bool
) -> None:
    jobs = define_jobs(define, once=once)
    with transaction.atomic():
        results = [jobs.job.enqueue() for _ in range(4)]
        assert cancel(results.pop())
    assert cancel(results.pop())
    assert [call.deliveries[0].id for call in plan()] == [results[1].id]
    relay()
    default_client.flushdb()

    assert not cancel(results[1])
    relay()
    assert not cancel(results[1])
    run_until_empty()
    assert jobs.calls == [1]


@pytest.mark.usefixtures("_durable")
def test_tick_does_not_replace_a_durable_call(define: Define, default_client: redis.Redis) -> None:
    job = define("@task(coalesce=True, every=EVERY)\ndef job(): pass", EVERY=EVERY).job
    job.enqueue()
    tick()
    plan()
    relay()
    default_client.flushdb()
    relay()

    assert run_until_empty().processed == 1


@pytest.mark.usefixtures("_durable")
def test_resent_call_that_once_skips_replaces_no_other(
    define: Define, default_client: redis.Redis
) -> None:
    jobs = define_jobs(define, once=True)
    jobs.job.enqueue()
    slow_row = OutgoingMessage.objects.get()  # Its transaction will commit after the next run.
    OutgoingMessage.objects.all().delete()
    default_client.flushdb()
    jobs.job.enqueue()
    worker = LocalWorker()
    worker.run_call(worker.start(*worker.claim()))
    default_client.flushdb()
    slow_row.save()

    relay()
    run_until_empty()

    assert jobs.calls == [1, 1]


# Windows


@pytest.mark.parametrize("keyword", ["def", "async def"])
def test_window_parks_calls_except_in_run_until_empty(define: Define, keyword: str) -> None:
    jobs = define_jobs(define, keyword, window="1h")
    first = jobs.job.enqueue()

    assert plan() == []
    assert (get_status(first), first.attempts) == ("READY", 0)
    assert not get_queue().check_integrity().faults
    jobs.job.enqueue()
    assert run_until_empty().processed == 1


def test_window_is_swept_only_while_it_is_open(
    define: Define, default_client: redis.Redis, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(batching_windows.PeriodicThread, "start", lambda _: None)
    monkeypatch.setattr(batching_windows, "MIN_SWEEP_INTERVAL_MS", 0)
    monkeypatch.setattr(batching_windows, "new_transport", lambda *_, **__: get_transport())
    sweeper = batching_windows.WindowSweeper(WorkerOptions(queues=("default",)))
    config = get_config("default")
    job = define_jobs(define, group="g", window="10h").job
    job.enqueue()
    plan(watch_window=sweeper.watch)
    due_ms = default_client.zscore(f"{config.prefix}:ready:2", "g")
    sweeper._sweep_shard(config, 0)

    job.using(expires_in="2h").enqueue()
    sweeper._sweep_shard(config, 0)

    assert default_client.zscore(f"{config.prefix}:ready:2", "g") < due_ms
    run_until_empty()
    sweeper._sweep_shard(config, 0)
    assert not sweeper._watched[config.prefix]


# Options


def test_options_are_merged_with_the_settings(define: Define, settings: Settings) -> None:
    on = {"coalesce": True}
    for declared, entries, group_prefix, coalesces in [
        ("", {"*": on}, COALESCE_PREFIX, True),
        ("window=5", {"*": on}, COALESCE_PREFIX, True),
        ("", {"*": {"concurrency": 6}, "tests.*": on}, COALESCE_PREFIX, True),
        ("coalesce=True", {"*": {"concurrency": 6}}, COALESCE_PREFIX, True),
        ("coalesce=True", {"*": {"group": "named"}}, COALESCE_PREFIX, True),
        ("coalesce=True, group=lambda: None", {}, COALESCE_PREFIX, True),
        ("concurrency=1", {"*": on | {"window": 5}}, CONCURRENCY_PREFIX, False),
        ("group='named'", {"*": on}, "named", False),
        ("", {"*": {"group": "named"}, "tests.*": on}, "named", False),
        ("", {"*": on | {"group": "named"}}, "named", True),
        ("group='named'", {"tests.jobs.job": on}, "named", True),
        ("coalesce=False", {"*": on | {"window": 5}}, "None", False),
        ("coalesce=True, window=5", {"tests.jobs.job": {"coalesce": False}}, "None", False),
        ("", {"*": {"window": 5}}, "None", False),
    ]:
        with row(f"{declared} {entries}"), capture_published() as published:
            configure_tasks(settings, TASK_OPTIONS=entries)
            define(f"@task({declared})\ndef job(): pass").job.enqueue()
            assert str(published[0].group).startswith(group_prefix)
            assert ("coalesce" in published[0].payload) == coalesces
            assert check_task_options() == []


def test_invalid_options_are_rejected(define: Define, settings: Settings) -> None:
    for options, text in [
        ({"coalesce": "yes"}, "'yes'"),
        ({"window": 5}, "requires coalesce"),
        ({"coalesce": False, "window": 5}, "requires coalesce"),
        ({"coalesce": True, "concurrency": 2}, "cannot be combined"),
        *(({"coalesce": True, "window": bad}, repr(bad)) for bad in (0, True, "soon", 10**9)),
    ]:
        with row(str(options)):
            configure_tasks(settings)
            with pytest.raises(InvalidTask, match=text):
                define("@task(**options)\ndef job(): pass", options=options)
            define("@task\ndef job(): pass")
            configure_tasks(settings, TASK_OPTIONS={"tests.jobs.job": options})
            assert [error.id for error in check_task_options()] == ["groupqueue.E008"]


def test_immediate_backend_runs_every_call(define: Define, settings: Settings) -> None:
    settings.TASKS = {"default": {"BACKEND": "groupqueue.tasks.ImmediateBackend"}}
    jobs = define_jobs(define, window="1h")

    jobs.job.enqueue()
    jobs.job.enqueue()

    assert jobs.calls == [1, 1]
