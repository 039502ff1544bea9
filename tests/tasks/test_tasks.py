"""Do tasks of Django's framework run in the order of their groups, and tell what became of them?"""

from __future__ import annotations

import datetime
import importlib
import importlib.util
import logging
import sys
import time
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import pytest
import redis
from django.db import transaction

from groupqueue import Outgoing, get_queue, publish, publish_many
from groupqueue.core.keys import ShardKeys, shard_prefix
from groupqueue.exceptions import UnknownQueue
from groupqueue.tasks import DummyBackend, GroupQueueBackend, compat, task
from groupqueue.tasks.compat import InvalidTask, TaskResultDoesNotExist, task_backends
from groupqueue.testing import arun_until_empty, capture_published, run_until_empty
from tests.shards.conftest import group_in_shard, reshard
from tests.table_rows import row
from tests.tasks import shop

if TYPE_CHECKING:
    from pytest_django import Settings

KEYS = ShardKeys(shard_prefix("default"))
BACKEND = "groupqueue.tasks.GroupQueueBackend"


@pytest.fixture(autouse=True)
def client(default_client: redis.Redis, settings: Settings) -> Iterator[redis.Redis]:
    """Start with an empty queue, whose retries do not become due during a test."""
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | {"BACKOFF": (60, 300)}}
    yield default_client
    shop.ran.clear()
    shop.meanwhile.clear()


@pytest.fixture
def told() -> Iterator[list[tuple[str, str]]]:
    """What the framework's signals tell: which one, and the state of the task."""
    heard: list[tuple[str, str]] = []
    signals = ("task_enqueued", "task_started", "task_finished")
    receivers = {}
    for name in signals:

        def hear(sender: object, task_result: Any, name: str = name, **_: object) -> None:
            assert sender is GroupQueueBackend
            heard.append((name, str(task_result.status)))

        receivers[name] = hear
        getattr(compat, name).connect(hear)
    yield heard
    for name, hear in receivers.items():
        getattr(compat, name).disconnect(hear)


def test_a_result_is_right_at_every_moment(client: redis.Redis) -> None:
    enqueued = shop.charge.enqueue(17, cents=250)
    seen = [shop.charge.get_result(enqueued.id)]
    shop.meanwhile += [
        lambda: seen.append(shop.charge.get_result(enqueued.id)),
        # As if the worker had died, and its lease run out.
        lambda: client.delete(KEYS.lock("order:17")),
        lambda: seen.append(shop.charge.get_result(enqueued.id)),
    ]

    run_until_empty(raise_errors=False)

    seen.append(shop.charge.get_result(enqueued.id))
    assert [result.status for result in seen] == ["READY", "RUNNING", "READY", "SUCCESSFUL"]
    result = seen[-1]
    assert (result.return_value, result.args, result.kwargs) == (
        {"charged": 250},
        [17],
        {"cents": 250},
    )
    assert result.enqueued_at == enqueued.enqueued_at <= result.started_at <= result.finished_at
    assert result.task.group == "order:17"
    assert 0 < client.pttl(KEYS.named(f"result:{enqueued.id}")) <= 86_400_000


def test_a_retried_task_is_ready_again_and_counts_its_attempts(client: redis.Redis) -> None:
    identifier = shop.come_back.enqueue(2).id

    run_until_empty(raise_errors=False)

    waiting = shop.come_back.get_result(identifier)
    assert (waiting.status, waiting.attempts, waiting.finished_at) == ("READY", 1, None)
    assert [error.exception_class.__name__ for error in waiting.errors] == ["Retry"]

    run_until_empty(advance_parked=True, raise_errors=False)

    waiting.refresh()
    assert (waiting.status, waiting.return_value) == ("SUCCESSFUL", 3)
    assert (waiting.worker_ids, len(waiting.errors)) == (["run_until_empty"] * 3, 2)


@pytest.mark.parametrize(
    ("failing", "error"),
    [("fail", LookupError), ("fail_async", LookupError), ("return_a_set", TypeError)],
)
def test_a_task_that_is_given_up_has_failed_until_it_is_tried_anew(
    settings: Settings,
    caplog: pytest.LogCaptureFixture,
    told: list[tuple[str, str]],
    failing: str,
    error: type[Exception],
) -> None:
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | {"MAX_ATTEMPTS": 1}}
    failing_task = getattr(shop, failing)
    identifier = failing_task.enqueue().id

    run_until_empty(raise_errors=False)

    result = failing_task.get_result(identifier)
    assert (result.status, result.attempts) == ("FAILED", 1)
    assert [one.exception_class for one in result.errors] == [error]
    assert failing in result.errors[0].traceback or error is TypeError
    assert told == [
        ("task_enqueued", "READY"),
        ("task_started", "RUNNING"),
        ("task_finished", "FAILED"),
    ]
    [logged] = [record for record in caplog.records if "state=FAILED" in record.getMessage()]
    assert logged.exc_info is not None
    assert logged.levelno == logging.ERROR

    get_queue().resume(identifier)  # it halted its group

    result.refresh()
    assert result.status == "READY"


def test_a_task_that_an_operator_sets_aside_has_failed_until_it_is_put_back() -> None:
    first, second = shop.charge.enqueue(17), shop.charge.enqueue(17)
    queue = get_queue()

    def states() -> list[str]:
        return [str(shop.charge.get_result(one.id).status) for one in (first, second)]

    queue.skip("order:17", first.id)
    assert states() == ["FAILED", "READY"]
    queue.redrive()
    assert states() == ["READY", "READY"]
    queue.purge("order:17")
    assert states() == ["FAILED", "FAILED"]
    assert "thrown away" in shop.charge.get_result(first.id).errors[0].traceback


def test_groups_come_from_arguments_functions_and_callers() -> None:
    bare = compat.Task(func=shop.note.func, **_settings_of(shop.note))
    cases = {
        "template": (shop.charge, {"order_id": 17}, "order:17"),
        "function": (shop.ship, {"order_id": 17}, "order:17"),
        "function without a group": (shop.ship, {"order_id": 0}, None),
        "Django's decorator": (shop.note, {"what": "x"}, None),
        "a caller's": (shop.note.using(group="a {what}"), {"what": "x"}, "a {what}"),
        "a caller's function": (shop.note.using(group=lambda what: what), {"what": "x"}, "x"),
        "a task of another backend": (bare, {"what": "x"}, None),
    }
    for title, (called, arguments, group) in cases.items():
        with row(title), capture_published() as published:
            called.enqueue(**arguments)

            assert [message.group for message in published] == [group]


def test_the_task_of_a_result_names_its_group_and_can_be_enqueued_for_another() -> None:
    for called, first, second in [
        (shop.charge, "order:1", "order:99"),
        (shop.ship, "order:1", "order:99"),
        (shop.charge.using(group="a{b}"), "a{b}", "a{b}"),
    ]:
        result = called.enqueue(1)
        for again in (result.task, called.get_result(result.id).task.using(priority=1)):
            with row(f"{called.name} {first}"), capture_published() as published:
                assert (again.group, again.enqueue(99).task.group) == (first, second)
                assert [message.group for message in published] == [second]


def _settings_of(declared: Any) -> dict[str, Any]:
    names = ("priority", "backend", "queue_name", "run_after")
    return {name: getattr(declared, name) for name in names}


def test_a_group_that_can_be_no_name_is_refused_when_the_task_is_declared(
    settings: Settings,
) -> None:
    for group in ("order:{order}", "order:{}", "order:{0}", "order:{order_id", "", 17):
        with row(repr(group)), pytest.raises(InvalidTask, match="group"):
            task(group=group)(shop.charge.func)
    plain = compat.ImmediateBackend
    settings.TASKS = {"default": {"BACKEND": f"{plain.__module__}.{plain.__name__}"}}
    with pytest.raises(InvalidTask, match=r"groupqueue\.tasks\.ImmediateBackend"):
        task(group="order:{order_id}")(shop.charge.func)


def test_priority_and_moment_are_those_of_the_message() -> None:
    moment = datetime.datetime(2100, 1, 1, tzinfo=datetime.UTC)
    with capture_published() as published:
        for priority in (-100, -51, -50, -1, 0, 1, 50, 51, 100):
            shop.note.using(priority=priority).enqueue("x")
        shop.note.using(run_after=moment).enqueue("x")

    assert [message.priority for message in published] == [0, 0, 1, 1, 2, 3, 3, 4, 4, 2]
    assert published[-1].eta == moment


def test_a_task_that_waits_for_its_moment_is_ready_however_long(client: redis.Redis) -> None:
    moment = datetime.datetime(2100, 1, 1, tzinfo=datetime.UTC)

    alone = shop.note.using(run_after=moment).enqueue("x")
    in_group = shop.charge.using(run_after=moment).enqueue(17)

    for declared, enqueued in ((shop.note, alone), (shop.charge, in_group)):
        assert declared.get_result(enqueued.id) == enqueued
        assert enqueued.task.run_after == moment
    kept_ms = client.pttl(KEYS.named(f"result:{in_group.id}"))
    assert moment.timestamp() < time.time() + kept_ms / 1000
    for enqueued in (alone, in_group):
        assert get_queue().cancel(enqueued.id)
        assert enqueued.task.get_result(enqueued.id).status == "FAILED"


@pytest.mark.django_db(transaction=True)
def test_a_task_waits_for_the_commit_unless_the_options_say_otherwise(
    settings: Settings, told: list[tuple[str, str]]
) -> None:
    with transaction.atomic():
        result = shop.charge.enqueue(17)
        with pytest.raises(TaskResultDoesNotExist):
            shop.charge.get_result(result.id)
        assert (result.enqueued_at, told) == (None, [])

    assert shop.charge.get_result(result.id).enqueued_at == result.enqueued_at
    assert told == [("task_enqueued", "READY")]

    with transaction.atomic():
        undone = shop.charge.enqueue(18)
        transaction.set_rollback(True)

    with pytest.raises(TaskResultDoesNotExist):
        shop.charge.get_result(undone.id)

    settings.TASKS = {"default": {"BACKEND": BACKEND, "OPTIONS": {"ON_COMMIT": False}}}
    with transaction.atomic():
        assert shop.charge.get_result(shop.charge.enqueue(19).id).status == "READY"


@pytest.mark.django_db(transaction=True)
def test_a_task_that_has_not_left_the_outbox_is_ready(settings: Settings) -> None:
    keys = {"OUTBOX": True, "MAX_GROUP_DEPTH": 1}
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | keys}
    purged, result = shop.charge.enqueue(17), shop.charge.enqueue(17)

    get_queue().purge("order:17")  # there is room for the second one, which is not sent yet

    assert shop.charge.get_result(purged.id).status == "FAILED"
    assert shop.charge.get_result(result.id).status == "READY"


@pytest.mark.django_db(transaction=True)
def test_tasks_of_one_transaction_are_sent_together(client: redis.Redis) -> None:
    def calls() -> int:
        return int(client.info("commandstats").get("cmdstat_evalsha", {"calls": 0})["calls"])

    with transaction.atomic():
        for number in range(20):
            shop.note.enqueue(number)
        before = calls()

    assert calls() - before == 1
    assert run_until_empty().processed == 20


async def test_async_code_enqueues_async_tasks_and_reads_results() -> None:
    result = await shop.ship.aenqueue(17)

    await arun_until_empty()

    result = await shop.ship.aget_result(result.id)
    assert (result.status, result.return_value) == ("SUCCESSFUL", "parcel 17")


def test_a_message_has_no_module_imported_that_is_none_of_the_projects() -> None:
    payload = {"task": "antigravity.fly", "using": {"backend": "default"}}
    publish("django.tasks", payload, group="g")

    [failure] = run_until_empty(raise_errors=False).failures

    assert str(failure.error).startswith("'antigravity.fly' is in no installed app")
    assert "antigravity" not in sys.modules


def test_what_is_no_task_is_not_run_and_has_no_result() -> None:
    message = publish("orders.paid", 17, group=None)
    with pytest.raises(TaskResultDoesNotExist):
        shop.note.get_result(message)
    get_queue().purge(message)
    payload = {"task": "os.getpid", "args": [], "kwargs": {}, "using": {"backend": "default"}}
    publish("django.tasks", payload, group="g")

    [failure] = run_until_empty(raise_errors=False).failures

    assert (failure.outcome, str(failure.error)) == (
        "retry",
        "'os.getpid' is no task, but builtin_function_or_method",
    )


def test_a_queue_that_does_not_exist_is_an_error(settings: Settings) -> None:
    settings.TASKS = {"default": {"BACKEND": BACKEND, "QUEUES": []}}

    with pytest.raises(UnknownQueue, match="'mail'"):
        shop.note.using(queue_name="mail").enqueue("x")


@pytest.mark.django_db
def test_a_projects_test_runs_tasks_on_a_server_in_memory(
    groupqueue_server: redis.Redis, told: list[tuple[str, str]]
) -> None:
    grouped, alone = shop.charge.enqueue(17), shop.note.enqueue("x")

    run_until_empty()

    assert [result.refresh() or result.status for result in (grouped, alone)] == ["SUCCESSFUL"] * 2
    assert told.count(("task_enqueued", "READY")) == 2


def test_the_backends_for_tests_take_groups(settings: Settings) -> None:
    settings.TASKS = {
        "default": {"BACKEND": "groupqueue.tasks.DummyBackend"},
        "immediate": {"BACKEND": "groupqueue.tasks.ImmediateBackend"},
    }

    shop.charge.enqueue(17)
    assert shop.charge.using(backend="immediate").enqueue(18).return_value == {"charged": 100}

    noted = task_backends["default"]
    assert isinstance(noted, DummyBackend)
    assert [(result.args, result.task.group) for result in noted.results] == [([17], "order:17")]
    assert shop.ran == [(18, 100)]


def test_the_package_can_be_imported_without_the_framework(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(importlib.util, "find_spec", lambda _: None)
    for name in [name for name in sys.modules if name.startswith("groupqueue.tasks")]:
        monkeypatch.delitem(sys.modules, name)

    package = importlib.import_module("groupqueue.tasks")

    with pytest.raises(ImportError, match="pip install 'groupqueue\\[django-tasks\\]'"):
        _ = package.task


def test_results_are_found_in_any_shard_and_after_a_change_of_their_number(
    settings: Settings,
) -> None:
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | {"SHARDS": 2}}
    results = [shop.charge.enqueue(order) for order in range(8)] + [shop.note.enqueue("alone")]

    for shards, status in ((3, "READY"), (2, "SUCCESSFUL")):
        reshard(shards)
        assert {each.task.get_result(each.id).status for each in results} == {status}
        run_until_empty()


def test_a_task_has_its_result_though_its_group_was_between_two_shards(settings: Settings) -> None:
    settings.GROUPQUEUE = dict(settings.GROUPQUEUE)  # so that the layout is forgotten afterwards
    group = group_in_shard(1, 2)
    publish_many([Outgoing("t", 1, group=group)] * 1500)
    reshard(2, until="pack")

    result = shop.note.using(group=group).enqueue("late")

    reshard(2)
    assert shop.note.get_result(result.id).status == "READY"


def test_deferred_task_behind_many_newer_messages_is_ready() -> None:
    tomorrow = datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=1)
    waiting, cancelled = (shop.charge.using(run_after=tomorrow).enqueue(17) for _ in range(2))
    newer = [Outgoing("other", number, group="order:17") for number in range(2500)]
    publish_many(newer)
    assert get_queue().reschedule(waiting.id, delay=0)
    assert get_queue().cancel(cancelled.id)
    publish_many(newer)
    assert get_queue().peek("order:17", start=2500, limit=1).messages[0].id == waiting.id

    assert shop.charge.get_result(waiting.id).status == "READY"
    assert shop.charge.get_result(cancelled.id).status == "FAILED"
