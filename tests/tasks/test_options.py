"""Tests for task names, options, return values and behaviour during deployments."""

from __future__ import annotations

import dataclasses
import datetime
import functools
import importlib
import io
from decimal import Decimal
from typing import TYPE_CHECKING, Any

import pytest
import redis
from django.contrib.auth.models import Group
from django.core.management import call_command
from django.db import connection, connections, transaction

from groupqueue import HaltFilter, get_queue
from groupqueue.checks import check_tasks
from groupqueue.core import calls
from groupqueue.core.display_names import to_label
from groupqueue.core.topic_statistics import TopicStats
from groupqueue.exceptions import HandlerError, UnknownTask
from groupqueue.outbox.backlog import get_outbox_databases
from groupqueue.tasks import GroupQueueBackend, compat, task
from groupqueue.tasks.checks import (
    check_task_options,
    check_task_retry_limits,
)
from groupqueue.tasks.compat import InvalidTask, TaskResultDoesNotExist
from groupqueue.testing import capture_published, run_until_empty
from groupqueue.transport.connections import get_transport
from groupqueue.transport.diagnostics import doctor, preflight
from groupqueue.worker.supervisor.health import Health
from groupqueue.worker.tasks.attempt_status import Attempt
from tests.configuration import configure_tasks
from tests.table_rows import row
from tests.tasks import shop
from tests.tasks.conftest import Define
from tests.tasks.job_helpers import run_failures

if TYPE_CHECKING:
    from pytest_django import Settings


@pytest.fixture(autouse=True)
def client(default_client: redis.Redis, settings: Settings) -> redis.Redis:
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | {"BACKOFF": (60, 300)}}
    return default_client


def command(*arguments: str) -> str:
    call_command("group_queues", *arguments, stdout=(output := io.StringIO()))
    return output.getvalue()


def test_tasks_are_shown_and_filtered_by_import_path(define: Define) -> None:
    jobs = define("".join(f"@task(max_attempts=1, group='{n}')\ndef {n}(): 1 / 0\n" for n in "ab"))
    first, _, queue = jobs.a.enqueue(), jobs.b.enqueue(), get_queue()
    assert "tests.jobs.a" in command("peek", "a")

    assert run_failures() == ["halt", "halt"]

    names = {(kind.topic, kind.name) for kind in queue.errors().kinds}
    assert names == {("django.tasks", "tests.jobs.a"), ("django.tasks", "tests.jobs.b")}
    assert "tests.jobs.b" in command("errors")
    topics = ("tests.jobs.a", "django.tasks", "tests.jobs.c")
    assert [len(queue.halted(HaltFilter(topic=topic))) for topic in topics] == [1, 2, 0]
    queue.skip("a", first.id)
    assert "tests.jobs.a" in command("dead", "--topic", "django.tasks")
    assert "tests.jobs.a" in command("dead", "--topic", "tests.jobs.a")
    assert "tests.jobs.a" not in command("dead", "--topic", "tests.jobs.b")


def test_topic_totals_are_correct_with_many_task_names() -> None:
    transport = get_transport("default")
    labels = [to_label("django.tasks", f"job{number}") for number in range(150)] + ["orders.paid"]
    for chunk in calls.common.chunked([(label, TopicStats(handled=1)) for label in labels], 100):
        transport.perform(calls.worker.report_metrics(transport.prefix, chunk))

    trend = get_queue().trend()

    totals = {item.topic: item.handled for item in trend.topics}
    assert totals == {"django.tasks": 150, "orders.paid": 1}
    assert "job0" in {item.name for item in trend.names}


def test_metrics_include_topic_and_task_name() -> None:
    prometheus = pytest.importorskip("groupqueue.integrations.prometheus")
    health, transport = Health([]), get_transport("default")
    for label in ("plain", to_label("django.tasks", "shop.job")):
        health.add_metrics("default", label, "handled=1")
        transport.perform(
            calls.worker.report_metrics(transport.prefix, [(label, TopicStats(handled=1))])
        )

    text = prometheus.worker_metrics(health)
    text += prometheus.queue_metrics({"default": prometheus.read(get_queue())})

    for series in (
        'handled_messages_total{queue="default",topic="plain"}',
        'handled_messages_total{name="shop.job",queue="default",topic="django.tasks"}',
        'topic_handled_per_minute{queue="default",topic="django.tasks"}',
        'name_handled_per_minute{name="shop.job",queue="default",topic="django.tasks"}',
    ):
        assert series in text


def test_first_attempt_is_counted_even_if_the_worker_crashed(
    define: Define, client: redis.Redis
) -> None:
    result = define("@task(group='g')\ndef job(): pass").job.enqueue()
    client.hset(f"{get_transport('default').prefix}:attempts", "g", 1)  # Left behind by a crash.

    run_until_empty()

    result.refresh()
    assert result.worker_ids == ["unknown", "run_until_empty"]


def test_tasks_framework_logs_task_start_and_success(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", compat.Task.__module__.removesuffix(".base"))
    shop.note.enqueue("x")

    run_until_empty()

    assert "state=RUNNING" in caplog.text
    assert "state=SUCCESSFUL" in caplog.text


def test_task_options_are_applied_in_order_of_precedence(
    define: Define, settings: Settings
) -> None:
    jobs = define("@task(max_attempts=2, group='declared')\ndef job(n): 1 / 0")
    entries = {
        "tests.*": {"on_exhausted": "dead_letter"},
        "*": {"on_exhausted": "halt", "max_attempts": 4, "group": "pattern"},
    }
    configure_tasks(settings, TASK_OPTIONS=entries)
    assert jobs.job.enqueue(1).task.group == "declared"
    assert run_failures(advance_parked=True) == ["retry", "dead"]

    exact = {"max_attempts": 1, "group": "exact:{n}"}
    configure_tasks(settings, TASK_OPTIONS=entries | {"tests.jobs.job": exact})
    assert jobs.job.get_result(jobs.job.enqueue(1).id).task.enqueue(2).task.group == "exact:2"
    assert jobs.job.using(group="declared").enqueue(1).task.group == "declared"
    assert run_failures() == ["dead"] * 3


def test_invalid_options_are_rejected(settings: Settings) -> None:
    for name, value in {
        "max_attempts": -3,
        "backoff": "fast",
        "max_block": "long",
        "on_exhausted": "drop",
        "on_error": {"no.such.Error": "halt"},
        "timeout": -3,
        "once": "nowhere",
        "dedup_key": 17,
        "expires_in": -3,
        "group": "{",
    }.items():
        with row(name):
            configure_tasks(settings)
            with pytest.raises(InvalidTask, match=name):
                task(**{name: value})(shop.note.func)
            configure_tasks(settings, TASK_OPTIONS={"shop.*": {name: value}})
            [error] = check_task_options()
            assert error.is_serious()
            assert name in error.msg
    for options, text in [
        ({"TASK_OPTIONS": {"*": {"max_attempt": 1}}}, "max_attempts"),
        ({"TASK_OPTIONS": {"tests.tasks.shop.note": {"group": "{typo}"}}}, "typo"),
        ({"TASK_OPTIONS": {"tests.tasks.shop.typo": {}}}, "typo"),
        ({"TASK_OPTIONS": {"max_attempts": 1}}, "max_attempts"),
        ({"DATABASE": "nowhere"}, "nowhere"),
        ({"RESULT_RETENTION": -3}, "-3"),
    ]:
        configure_tasks(settings, **options)
        [error] = [*check_tasks(), *check_task_options()]
        assert text in error.msg


def test_unknown_option_error_lists_the_valid_options() -> None:
    with pytest.raises(TypeError, match=r"'max_retries'.*max_attempts"):
        task(max_retries=3)(shop.note.func)


def test_options_of_a_backend_subclass_are_checked(define: Define, settings: Settings) -> None:
    define("class Backend(Base): pass", Base=GroupQueueBackend)
    for options, error_count in [
        ({"OWN_OPTION": 1}, 0),
        ({"DATABASE": "nowhere"}, 1),
        ({"TASK_OPTIONS": []}, 1),
    ]:
        settings.TASKS = {"default": {"BACKEND": "tests.jobs.Backend", "OPTIONS": options}}
        assert len(compat.task_backends["default"].check()) == error_count


def test_check_warns_about_unreachable_max_block_in_on_error(
    define: Define, settings: Settings
) -> None:
    on_error = {"builtins.OSError": {"max_block": "3d"}}
    define("@task(on_error=on_error)\ndef job(): pass", on_error=on_error)
    configure_tasks(settings, TASK_OPTIONS={"shop.*": {"on_error": on_error}})

    for_pattern, for_task = check_task_retry_limits()

    assert "'shop.*'" in for_pattern.msg
    assert "'tests.jobs.job'" in for_task.msg


def test_invalid_max_block_does_not_crash_the_checks(settings: Settings) -> None:
    configure_tasks(settings, TASK_OPTIONS={"shop.*": {"max_block": "long"}})

    [error] = [*check_task_options(), *check_task_retry_limits()]

    assert error.id == "groupqueue.E008"


def test_task_keeps_its_options_when_rebuilt_with_a_wrapper_function(define: Define) -> None:
    jobs = define("@task(group='g{n}', on_error={ArithmeticError: 'halt'})\ndef job(n): 1 / 0")
    original = jobs.job
    wrapper = functools.wraps(original.func)(lambda n: original.func(n=n))
    for task_class in (type(original), compat.Task):
        jobs.job = task_class(
            func=wrapper, priority=0, backend="default", queue_name="default", run_after=None
        )
        jobs.job.enqueue(task_class.__name__)

        [failure] = run_until_empty(raise_errors=False).failures

        assert (failure.group, failure.outcome) == (f"g{task_class.__name__}", "halt")


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("outbox", [False, True])
def test_enqueuing_a_duplicate_task_returns_the_original_id(
    settings: Settings, *, outbox: bool
) -> None:
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | {"OUTBOX": outbox}}
    charge = shop.charge.using(dedup_key="a {literal} key")
    results = [charge.enqueue(17), charge.enqueue(17)]
    with transaction.atomic():
        shop.note.enqueue("other")
        results.append(charge.enqueue(17))

    assert len({result.id for result in results}) == 1
    assert run_until_empty().processed == 2


def test_expiry_is_passed_to_the_message() -> None:
    with capture_published() as published:
        shop.note.using(expires_in=90).enqueue("x")

    assert published[0].expires_in == 90


def test_result_ttl_is_based_on_the_expiry_time_of_the_task(client: redis.Redis) -> None:
    result = shop.note.using(expires_in="2h").enqueue("x")

    ttl_seconds = client.ttl(f"{get_transport('default').prefix}:result:{result.id}")

    assert round(ttl_seconds / 3600) == 2 + 24


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("value", ["lost", "kept", "recorded"])
@pytest.mark.parametrize(
    "source",
    [
        "def job(): return Group.objects.create(name='x').name",
        "async def job(): return (await Group.objects.acreate(name='x')).name",
    ],
)
def test_exactly_once_task_is_not_run_again_on_redelivery(
    define: Define,
    monkeypatch: pytest.MonkeyPatch,
    finished: list[Any],
    source: str,
    value: str,
) -> None:
    is_recorded = value == "recorded"
    result = define(f"@task(once=True)\n{source}", Group=Group).job.enqueue()
    assert get_outbox_databases("default") == ("default",)
    succeed = Attempt.succeed

    def fail_after_commit(*arguments: Any) -> None:
        if is_recorded:
            succeed(*arguments)
        raise RuntimeError

    with monkeypatch.context() as patch:
        patch.setattr(Attempt, "succeed", fail_after_commit)
        if value == "lost":  # As if the process had died. Otherwise the settlement stores it.
            patch.setattr(Attempt, "keep", lambda *_: None)
        assert run_failures() == ["retry"]
    run_until_empty(advance_parked=True)

    result.refresh()
    assert (result.status, result.return_value) == ("SUCCESSFUL", None if value == "lost" else "x")
    assert (Group.objects.count(), len(finished)) == (1, 1 + is_recorded)


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("kind", ["def", "async def"])
def test_exactly_once_task_reads_its_record_only_if_it_is_skipped(
    define: Define, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    def record_and_fail(attempt: Attempt, sender: type) -> None:
        attempt._record("SUCCESSFUL", attempt._encoded_value, "start")
        raise RuntimeError

    def record(attempt: Attempt, state: Any, *arguments: Any, **keywords: Any) -> None:
        states.append(state)
        original(attempt, state, *arguments, **keywords)

    states: list[str] = []
    original = Attempt._record
    result = define(f"@task(once=True, group='g')\n{kind} job(): return 'x'").job.enqueue()
    with monkeypatch.context() as patch:
        patch.setattr(Attempt, "_record", record)
        patch.setattr(Attempt, "succeed", record_and_fail)
        assert run_failures() == ["retry"]
    assert states[0] == "SUCCESSFUL"
    get_queue().skip("g", result.id)
    get_queue().redrive()  # The next delivery counts as the first.
    run_until_empty()

    result.refresh()
    assert (result.status, result.return_value) == ("SUCCESSFUL", "x")


@pytest.mark.django_db(transaction=True)
def test_exactly_once_task_is_not_marked_successful_if_commit_fails(
    define: Define, finished: list[Any]
) -> None:
    source = (
        "@task(once=True, max_attempts=1)\ndef job(): links.create(group_id=9, permission_id=0)"
    )
    define(source, links=Group.permissions.through.objects).job.enqueue()

    assert run_failures() == ["halt"]
    assert [result.status for result in finished] == ["FAILED"]


def test_enqueue_waits_for_commit_on_the_configured_database(
    settings: Settings, monkeypatch: pytest.MonkeyPatch, django_db_blocker: Any
) -> None:
    monkeypatch.setitem(
        connections.settings, "sales", connection.settings_dict | {"NAME": ":memory:"}
    )
    configure_tasks(settings, DATABASE="sales")
    with django_db_blocker.unblock():
        for is_rolled_back in (True, False):
            with transaction.atomic(using="sales"):
                assert shop.note.enqueue(is_rolled_back).enqueued_at is None
                transaction.set_rollback(is_rolled_back, using="sales")
        connections["sales"].connection.close()
        del connections["sales"]

    run_until_empty()

    assert shop.calls == [False]
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | {"OUTBOX": True}}
    assert "OUTBOX" in check_tasks()[0].msg


@pytest.mark.parametrize("keyword", ["def", "async def"])
def test_task_with_unknown_argument_waits_for_an_updated_worker(
    define: Define, keyword: str
) -> None:
    header = f"@task(max_attempts=1, backoff=(1, 1), on_error={{Exception: 'halt'}})\n{keyword} job"
    define(f"{header}(a, b): pass").job.enqueue(1, b=2)
    define(f"{header}(a): pass")

    [failure] = run_until_empty(raise_errors=False).failures

    assert (failure.outcome, type(failure.error)) == ("retry", UnknownTask)
    assert failure.parked_seconds >= 30
    # A TypeError raised inside the task function is an ordinary failure.
    define(f"{header}(a, b): len(a)")
    assert run_failures(advance_parked=True) == ["halt"]


DECORATORS = """
import functools

def forward(function):
    return functools.wraps(function)(lambda *args, **kwargs: function(*args, **kwargs))

def consume_option(function):
    return functools.wraps(function)(lambda *args, option: function(*args))
"""


def test_signature_mismatch_is_distinguished_from_type_error_in_decorated_task(
    define: Define,
) -> None:
    header = f"{DECORATORS}@task(max_attempts=1)\n"
    # The new version has dropped an argument that the old worker still requires.
    define(f"{header}@forward\ndef job(a, b): pass").job.enqueue(1)
    assert run_failures() == ["retry"]

    define(f"{header}@consume_option\ndef job(a): len(a)").job.enqueue(1, option=2)
    assert run_failures() == ["halt"]


def test_task_with_unknown_backend_waits_for_an_updated_worker(
    define: Define, settings: Settings
) -> None:
    old = settings.TASKS
    settings.TASKS = new = old | {"new": old["default"]}
    jobs = define("@task(max_attempts=1)\ndef job(): pass")
    jobs.job.using(backend="new").enqueue()

    settings.TASKS = old
    [failure] = run_until_empty(raise_errors=False).failures
    settings.TASKS = new

    assert (failure.outcome, type(failure.error)) == ("retry", UnknownTask)
    assert run_until_empty(advance_parked=True).processed == 1


@pytest.mark.parametrize(
    "source",
    [
        "@forward\nasync def job(): pass",
        "async def job(): return job.func()",
        "def job(): yield",
        "@forward\nasync def job(): yield",
    ],
)
def test_task_fails_if_its_body_never_runs(define: Define, source: str) -> None:
    result = define(f"{DECORATORS}@task(max_attempts=1)\n{source}").job.enqueue()

    [failure] = run_until_empty(raise_errors=False).failures

    result.refresh()
    assert (result.status, type(failure.error)) == ("FAILED", HandlerError)


def test_attempt_number_stays_correct_after_old_attempt_records_are_discarded(
    settings: Settings,
) -> None:
    configure_tasks(settings, TASK_OPTIONS={"*": {"max_attempts": 60}})
    result = shop.come_back.enqueue(54)

    run_failures(advance_parked=True)

    result.refresh()
    assert result.return_value == 55


def test_unimportable_tasks_are_reported(define: Define, caplog: pytest.LogCaptureFixture) -> None:
    for source in (
        "__name__ = '__main__'\n@task\ndef job(): pass",
        "def plain(): pass\njob = task(plain)",
        "@task\ndef other(): pass\njob = task(once=True)(other.func)",
    ):
        job = define(source).job
        with row(source), pytest.raises(InvalidTask):
            job.enqueue()
    job = define("@task\ndef job(): pass", "elsewhere").job
    job.enqueue()
    result = job.enqueue()
    assert [record.action for record in caplog.records] == ["task_outside_apps"]

    define("", "elsewhere")

    with pytest.raises(TaskResultDoesNotExist):
        result.refresh()


def test_unserializable_return_value_does_not_fail_the_task(define: Define) -> None:
    circular: list[object] = []
    circular.append(circular)
    for value, stored in [
        ({"a": Decimal("1.50"), "b": datetime.date(2030, 1, 2)}, {"a": "1.50", "b": "2030-01-02"}),
        *((value, None) for value in ({1}, float("nan"), b"\xff", circular, "x" * 2_000_000)),
        ((letter for letter in "ab"), None),
    ]:
        result = define("@task\ndef job(): return value", value=value).job.enqueue()
        assert run_until_empty().processed == 1
        result.refresh()
        assert result.return_value == stored


def test_storing_a_result_adds_one_round_trip(
    settings: Settings, client: redis.Redis, finished: list[Any]
) -> None:
    def count_calls() -> int:
        shop.charge.enqueue(17)
        before = client.info("commandstats")["cmdstat_evalsha"]["calls"]
        run_until_empty()
        return int(client.info("commandstats")["cmdstat_evalsha"]["calls"] - before)

    count_calls()  # Loads the scripts.
    with_results = count_calls()
    configure_tasks(settings, RESULT_RETENTION=0)

    assert with_results - count_calls() == 1
    assert len(client.keys("*:result:*")) == 2
    for result in finished[1], finished[2]:
        assert (result.return_value, result.worker_ids) == ({"charged": 100}, ["run_until_empty"])
    with pytest.raises(TaskResultDoesNotExist):
        finished[2].refresh()


def test_record_is_not_read_back_after_a_success_without_receivers(monkeypatch) -> None:
    result = shop.charge.enqueue(17)
    with monkeypatch.context() as patch:
        patch.delattr("groupqueue.core.calls.tasks.decode_record")
        run_until_empty()

    result.refresh()
    assert (result.status, result.return_value) == ("SUCCESSFUL", {"charged": 100})


def test_attempts_and_errors_are_reported_when_results_are_disabled(
    settings: Settings, client: redis.Redis, finished: list[Any]
) -> None:
    configure_tasks(settings, RESULT_RETENTION=0)
    shop.come_back.enqueue(2)
    shop.fail_async.enqueue()

    run_failures(advance_parked=True)

    outcomes = {(str(result.status), result.attempts, len(result.errors)) for result in finished}
    assert outcomes == {("SUCCESSFUL", 3, 0), ("FAILED", 5, 1)}
    assert not client.keys("*:result:*")


def test_doctor_reports_high_memory_use_by_task_results(monkeypatch: pytest.MonkeyPatch) -> None:
    for _ in range(5):
        shop.note.enqueue("x" * 100_000)
    run_until_empty()
    read_info, memory = preflight.read_info, {"used_memory": 900_000, "maxmemory": 1_000_000}
    monkeypatch.setattr(
        preflight,
        "read_info",
        lambda *args: (memory,) if args[1:] == ("memory",) else read_info(*args),
    )

    [finding] = [finding for finding in doctor.check_queue("default") if finding.id == "memory"]

    assert "0.5 MB" in finding.text or "0.6 MB" in finding.text  # By allocator.
    assert "drop-results --older-than 1h --queue default" in finding.hint
    assert "RESULT_RETENTION" in finding.hint


def test_signals_and_exceptions_of_django_tasks_backport_are_supported(define: Define) -> None:
    backport = pytest.importorskip("django_tasks")
    signals, received = importlib.import_module("django_tasks.signals"), []
    job = define("@task\ndef job(): pass", task=backport.task).job

    def receive(task_result: Any, **_: object) -> None:
        received.append(task_result.status)

    connected = (signals.task_enqueued, signals.task_started, signals.task_finished)
    for signal in connected:
        signal.connect(receive)
    result = job.enqueue()
    run_until_empty()
    for signal in connected:
        signal.disconnect(receive)

    assert received == ["READY", "RUNNING", backport.TaskResultStatus.SUCCESSFUL]
    with pytest.raises(backport.exceptions.TaskResultDoesNotExist):
        backport.default_task_backend.get_result("unknown")
    with pytest.raises(backport.exceptions.TaskResultMismatch):
        shop.note.get_result(result.id)
    name = "InvalidTask" if hasattr(backport.exceptions, "InvalidTask") else "InvalidTaskError"
    with pytest.raises(getattr(backport.exceptions, name)):
        job.using(priority=1000)


def test_options_of_other_task_queues_name_their_equivalents():
    with pytest.raises(TypeError, match=r"(?s)mean 'takes_context'.*mean 'queue_name'.*every"):
        task(bind=True, queue="mail", schedule=5)(shop.charge.func)
    with pytest.raises(TypeError, match="'run_after'"):
        shop.charge.using(countdown=60)


def test_queue_missing_from_the_backend_names_the_setting(settings):
    settings.TASKS = {"default": {"BACKEND": "groupqueue.tasks.GroupQueueBackend"}}

    with pytest.raises(InvalidTask, match=r"'mail'.*TASKS\['default'\]\['QUEUES'\]"):
        shop.charge.using(queue_name="mail")


@pytest.mark.parametrize("signature", ["a, b=2", "a, /, b=2", "a, *, b=2", "context, a, b=2"])
def test_group_template_binds_arguments_like_a_call(define: Define, signature: str) -> None:
    options = f"group='{{a}}-{{b}}', takes_context={'context' in signature}"
    job = define(f"@task({options})\ndef job({signature}): pass").job

    assert job.enqueue(1).task.group == "1-2"
    assert job.enqueue(1, b=3).task.group == "1-3"
    for args, kwargs in [((1,), {"a": 1}), ((1,), {"c": 1}), ((1, 2, 3), {}), ((), {})]:
        with pytest.raises(TypeError, match="takes different arguments"):
            job.enqueue(*args, **kwargs)


def test_options_of_an_earlier_enqueue_are_not_reused(define: Define, settings: Settings) -> None:
    job = define("@task(group='declared')\ndef job(): pass").job

    groups = [item.enqueue().task.group for item in (job, job.using(group="used"), job)]
    configure_tasks(settings, TASK_OPTIONS={"tests.jobs.job": {"group": "configured"}})

    assert [*groups, job.enqueue().task.group] == ["declared", "used", "declared", "configured"]


def test_enqueue_is_logged_without_other_receivers(
    define: Define, caplog: pytest.LogCaptureFixture
) -> None:
    job = define("@task\ndef job(): pass").job

    with caplog.at_level("DEBUG", compat.Task.__module__.removesuffix(".base")):
        result = job.enqueue()

    assert f"id={result.id}" in caplog.text


def test_replacing_a_chosen_or_derived_group_gives_a_template(define: Define) -> None:
    job = define("@task(group='declared:{n}')\ndef job(n): pass").job

    for source in (job.using(group="chosen"), job.enqueue(1).task):
        assert dataclasses.replace(source, group="new:{n}").enqueue(2).task.group == "new:2"
