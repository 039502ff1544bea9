"""Tests for the behaviour of tasks with the settings block of docs/production.md."""

from __future__ import annotations

import sys
from functools import partial
from typing import TYPE_CHECKING, Any

import pytest
from django.db import transaction

from groupqueue import get_queue, handler, publish
from groupqueue.conf import get_config
from groupqueue.exceptions import ConfigurationError, HandlerTimeout
from groupqueue.periodic import get_schedules, run_now, upcoming
from groupqueue.tasks import compat, schedules
from groupqueue.tasks.checks import check_task_options
from groupqueue.testing import run_until_empty
from groupqueue.transport import connections
from tests.configuration import configure_queues
from tests.docs.project import SETTINGS_BLOCK
from tests.tasks.conftest import Define
from tests.tasks.schedule_helpers import EVERY, tick
from tests.tasks.settings_block import _block  # noqa: F401 - a fixture

if TYPE_CHECKING:
    from pathlib import Path

    from pytest_django import Settings

pytestmark = pytest.mark.django_db(transaction=True)


def route(settings: Settings, queues: dict[str, Any], **backend: object) -> None:
    entries = {pattern: {"queue_name": name} for pattern, name in queues.items()}
    backend["OPTIONS"] = {"TASK_OPTIONS": entries}
    settings.TASKS = {"default": settings.TASKS["default"] | backend}


def run_failures() -> list[str]:
    return [item.outcome for item in run_until_empty(raise_errors=False).failures]


def get_logged(caplog: pytest.LogCaptureFixture, action: str) -> list[str]:
    return [item.getMessage() for item in caplog.records if getattr(item, "action", "") == action]


def test_retries_last_as_long_as_documented() -> None:
    policy = get_config().policy

    shortest, longest = (
        sum(policy.backoff_seconds(count, jitter) for count in range(1, policy.max_attempts))
        for jitter in (0, 1)
    )

    assert (round(shortest / 60), round(longest / 60), policy.outage_seconds) == (9, 19, 3600)


@pytest.mark.parametrize("error", [ValueError(), HandlerTimeout("late")], ids=repr)
@pytest.mark.parametrize("keyword", ["def", "async def"])
@pytest.mark.parametrize(
    ("group", "outcome"), [(None, "dead"), ("order:1", "halt"), ("tests.jobs.job", "halt")]
)
def test_only_named_groups_halt(
    define: Define, settings: Settings, *, error: Exception, keyword: str, group: Any, outcome: str
) -> None:
    configure_queues(settings, MAX_ATTEMPTS=1, MAX_CRASHES=1, SHARDS=2)
    jobs = define(f"@task(group=group)\n{keyword} job(): raise error", group=group, error=error)
    jobs.job.using(dedup_key="key").enqueue()

    assert run_failures() == [outcome]


def test_batch_with_named_and_ungrouped_messages(settings: Settings) -> None:
    configure_queues(settings, MAX_ATTEMPTS=1)
    handler("sum", batch=10, across_groups=True)(lambda _: 1 / 0)
    ungrouped = publish("sum", 1, group=None)
    publish("sum", 2, group="sum")

    failures = run_until_empty(raise_errors=False).failures

    assert {item.group: item.outcome for item in failures} == {ungrouped: "dead", "sum": "halt"}


@pytest.mark.parametrize("group", [None, "site"])
@pytest.mark.parametrize("is_task", [True, False])
def test_failed_ticks_and_manual_runs_are_dead_lettered(
    define: Define, settings: Settings, group: str | None, *, is_task: bool
) -> None:
    configure_queues(settings, MAX_ATTEMPTS=1)
    if is_task:
        define("@task(every=EVERY, group=group)\ndef job(): 1 / 0", EVERY=EVERY, group=group)
    else:
        handler("tests.jobs.job", every=EVERY, group=group)(lambda _: 1 / 0)

    tick()
    run_now(get_queue(), "tests.jobs.job")

    assert run_failures() == ["dead", "dead"]
    assert upcoming(get_queue())[0].state == "active"


def test_other_messages_halt_the_named_group_of_a_schedule(define: Define) -> None:
    jobs = define(
        """
        @task(every="1h", group="site", max_attempts=1)
        def report(): 1 / 0

        @task(group="site", max_attempts=1)
        def edit(): 1 / 0
        """
    )
    jobs.edit.enqueue()
    jobs.report.using(group="other").enqueue()

    assert run_failures() == ["halt", "halt"]


def test_tick_of_a_task_that_cannot_be_imported_is_dead_lettered(define: Define) -> None:
    define("@task(every=EVERY)\ndef job(): ...", EVERY=EVERY)
    tick()
    del sys.modules["tests.jobs"]
    schedules._declared.clear()

    result = run_until_empty(raise_errors=False, advance_parked=True)

    assert result.failures[-1].outcome == "dead"


@pytest.mark.parametrize(("overlap", "expected"), [(None, ("skip", 1)), ("queue", ("queue", 2))])
def test_ticks_do_not_pile_up_behind_a_retry(
    define: Define, settings: Settings, overlap: str | None, expected: tuple[str, int]
) -> None:
    configure_queues(settings, BACKOFF=(300, 300))
    define("@task(every=EVERY, overlap=overlap)\ndef job(): 1 / 0", EVERY=EVERY, overlap=overlap)
    run_now(get_queue(), "tests.jobs.job")
    assert run_failures() == ["retry"]

    tick()

    [status] = upcoming(get_queue())
    assert (status.overlap, status.backlog) == expected


def test_empty_url_counts_as_unset(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("REDIS_URL", "")

    names = SETTINGS_BLOCK.run(INSTALLED_APPS=[], BASE_DIR="/site", DATABASES={"default": {}})

    assert names["GROUPQUEUE"]["default"]["CONNECTION"] == "embedded:///site/.groupqueue"


@pytest.mark.parametrize("ending", [" ", '"'])
def test_stray_end_of_url_is_named(settings: Settings, ending: str) -> None:
    configure_queues(settings, CONNECTION=f"redis://127.0.0.1:1/0{ending}")

    with pytest.raises(ConfigurationError, match="ends with a space or a quotation mark"):
        connections.location("default")


def test_embedded_server_requires_debug_or_a_test_run(
    settings: Settings, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    configure_queues(settings, CONNECTION=f"embedded://{tmp_path}")
    assert connections.location("default").startswith("unix://")

    monkeypatch.setattr(connections.key_prefix_for_tests, "is_django_test_run", lambda: False)
    with pytest.raises(ConfigurationError, match="REDIS_URL"), transaction.atomic():
        publish("note", 1, group=None)

    settings.DEBUG = True
    assert connections.location("default").startswith("unix://")
    settings.DEBUG = False
    configure_queues(settings, EMBEDDED_REQUIRES_DEBUG=False)
    assert connections.location("default").startswith("unix://")


@pytest.mark.parametrize(
    ("queues", "declared", "using", "expected"),
    [
        ({"tests.*": "slow"}, "default", None, "slow"),
        ({"tests.*": "slow"}, "mail", None, "mail"),
        ({"tests.jobs.job": "slow"}, "mail", None, "slow"),
        ({"tests.*": "slow", "tests.jobs.job": "default"}, "default", None, "default"),
        ({"tests.jobs.job": "slow"}, "default", "default", "default"),
        ({"tests.jobs.job": "slow"}, "mail", "mail", "mail"),
        ({}, "mail", "default", "default"),
    ],
)
def test_task_options_select_the_queue(
    define: Define, settings: Settings, *, queues: Any, declared: str, using: Any, expected: str
) -> None:
    jobs = define("@task(queue_name=declared)\ndef job(): return 7", declared=declared)
    route(settings, queues)

    result = jobs.job.using(queue_name=using).enqueue()

    assert run_until_empty(expected).processed == 1
    stored = jobs.job.get_result(result.id)
    assert result.task.queue_name == stored.task.queue_name == expected
    assert (stored.return_value, check_task_options()) == (7, [])


def test_task_options_move_schedules_and_tasks_of_the_standard_decorator(
    define: Define, settings: Settings
) -> None:
    route(settings, {"tests.*": "slow"})
    jobs = define(
        "@task(every='1h')\ndef report(): ...\n@standard\ndef job(): ...", standard=compat.task
    )

    assert jobs.job.enqueue().task.queue_name == "slow"
    assert (list(get_schedules("slow")), get_schedules("default")) == (["tests.jobs.report"], {})


@pytest.mark.parametrize(("name", "allowed"), [("typo", []), ("slow", ["default"])])
def test_unusable_queue_in_task_options_is_reported(
    define: Define, settings: Settings, name: str, allowed: list[str]
) -> None:
    jobs = define("@task\ndef job(): ...")
    route(settings, {"tests.*": name}, QUEUES=allowed)

    [error] = check_task_options()

    assert (error.id, repr(name) in error.msg) == ("groupqueue.E008", True)
    with pytest.raises((compat.InvalidTask, ConfigurationError), match=name):
        jobs.job.enqueue()


def test_enqueuing_on_commit_warns_once_per_call_site(
    define: Define, settings: Settings, caplog: pytest.LogCaptureFixture
) -> None:
    settings.DEBUG = True
    job = define("@task\ndef job(number): ...").job

    for _ in range(2):
        with transaction.atomic():
            transaction.on_commit(partial(job.enqueue, 1))
            transaction.on_commit(lambda: job.enqueue(2))

    logged = get_logged(caplog, "task_enqueued_after_commit")
    assert len(logged) == len(set(logged)) == 2
    assert all("tests.jobs.job" in text and __file__ in text for text in logged)
    assert run_until_empty().processed == 4


@pytest.mark.parametrize("case", ["production", "no outbox", "no transaction", "receiver"])
def test_enqueuing_does_not_warn_otherwise(
    define: Define, settings: Settings, caplog: pytest.LogCaptureFixture, case: str
) -> None:
    settings.DEBUG = case != "production"
    configure_queues(settings, OUTBOX=case != "no outbox", DURABLE=False)
    job = define("@task\ndef job(): ...").job

    def receive(**_: object) -> None:
        compat.task_enqueued.disconnect(receive)
        job.enqueue()

    if case == "no transaction":
        job.enqueue()
        transaction.on_commit(job.enqueue)
    else:
        with transaction.atomic():
            job.enqueue()
            if case == "receiver":
                compat.task_enqueued.connect(receive)
            else:
                transaction.on_commit(job.enqueue)

    assert run_until_empty().processed == 2
    assert not get_logged(caplog, "task_enqueued_after_commit")


DECORATED = """
import functools

def passing(function):
    return functools.wraps(function)(lambda *args, **kwargs: function(*args, **kwargs))

def consuming(function):
    return functools.wraps(function)(lambda tenant, *args, **kwargs: function(*args, **kwargs))

@task(takes_context=True)
def plain(context, order, cents=0): ...

@task
@passing
def passed(order): ...

@task
@consuming
def consumed(order): ...
"""


@pytest.mark.parametrize(
    ("name", "args", "kwargs", "expected"),
    [
        ("plain", [], {"ordr": "secret"}, "'ordr'"),
        ("plain", [], {"cents": "secret"}, "'order'"),
        ("plain", ["secret"], {"order": 1}, "'order'"),
        ("plain", ["secret", 2, 3], {}, "(context, order, cents)"),
        ("passed", [], {"ordr": "secret"}, "'ordr'"),
        ("plain", [1], {"cents": 2}, None),
        ("passed", [], {}, None),
        ("consumed", ["tenant", 1], {}, None),
    ],
)
def test_wrong_arguments_warn_once(
    define: Define,
    caplog: pytest.LogCaptureFixture,
    *,
    name: str,
    args: list[Any],
    kwargs: dict[str, Any],
    expected: str | None,
) -> None:
    job = getattr(define(DECORATED), name)

    statuses = [job.enqueue(*args, **kwargs).status for _ in range(2)]

    logged = get_logged(caplog, "task_arguments_mismatch")
    assert statuses == ["READY", "READY"]
    assert [expected in text and "secret" not in text for text in logged] == [True] * bool(expected)
