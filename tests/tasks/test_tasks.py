"""Tests for the Django Tasks backends: groups, execution and results."""

from __future__ import annotations

import datetime
import importlib
import importlib.util
import logging
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any

import pytest
import redis
from django.db import transaction

from groupqueue import Outgoing, get_queue, publish, publish_many
from groupqueue.core.keys import shard_prefix
from groupqueue.exceptions import UnknownQueue, UnknownTask
from groupqueue.tasks import DummyBackend, GroupQueueBackend, compat, loading, task
from groupqueue.tasks.compat import InvalidTask, TaskResultDoesNotExist, task_backends
from groupqueue.testing import arun_until_empty, capture_published, run_until_empty
from support.keys import ShardKeys
from tests.shards.conftest import group_in_shard, reshard
from tests.table_rows import row
from tests.tasks import shop

if TYPE_CHECKING:
    from pytest_django import Settings

KEYS = ShardKeys(shard_prefix("default"))
BACKEND = "groupqueue.tasks.GroupQueueBackend"


@pytest.fixture(autouse=True)
def client(default_client: redis.Redis, settings: Settings) -> redis.Redis:
    """Provide a client for an empty queue whose retry delay is longer than any test."""
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | {"BACKOFF": (60, 300)}}
    return default_client


@pytest.fixture
def task_signals() -> Iterator[list[tuple[str, str]]]:
    """The signal name and task status for each signal sent by the Tasks framework."""
    received: list[tuple[str, str]] = []
    signals = ("task_enqueued", "task_started", "task_finished")
    receivers = {}
    for name in signals:

        def receive(sender: object, task_result: Any, name: str = name, **_: object) -> None:
            assert sender is GroupQueueBackend
            received.append((name, str(task_result.status)))

        receivers[name] = receive
        getattr(compat, name).connect(receive)
    yield received
    for name, receive in receivers.items():
        getattr(compat, name).disconnect(receive)


def test_result_status_follows_the_task_lifecycle(client: redis.Redis) -> None:
    enqueued = shop.charge.enqueue(17, cents=250)
    results = [shop.charge.get_result(enqueued.id)]
    shop.charge_hooks += [
        lambda: results.append(shop.charge.get_result(enqueued.id)),
        # Simulate a crashed worker whose lease has expired.
        lambda: client.delete(KEYS.lock("order:17")),
        lambda: results.append(shop.charge.get_result(enqueued.id)),
    ]

    run_until_empty(raise_errors=False)

    results.append(shop.charge.get_result(enqueued.id))
    assert [result.status for result in results] == ["READY", "RUNNING", "READY", "SUCCESSFUL"]
    result = results[-1]
    assert (result.return_value, result.args, result.kwargs) == (
        {"charged": 250},
        [17],
        {"cents": 250},
    )
    assert result.enqueued_at == enqueued.enqueued_at <= result.started_at <= result.finished_at
    assert result.task.group == "order:17"
    assert 0 < client.pttl(KEYS.named(f"result:{enqueued.id}")) <= 86_400_000


def test_task_waiting_for_retry_has_ready_status_and_attempt_count(client: redis.Redis) -> None:
    result_id = shop.come_back.enqueue(2).id

    run_until_empty(raise_errors=False)

    waiting = shop.come_back.get_result(result_id)
    assert (waiting.status, waiting.attempts, waiting.finished_at) == ("READY", 1, None)
    assert [error.exception_class.__name__ for error in waiting.errors] == ["Retry"]

    run_until_empty(advance_parked=True, raise_errors=False)

    waiting.refresh()
    assert (waiting.status, waiting.return_value) == ("SUCCESSFUL", 3)
    assert (waiting.worker_ids, len(waiting.errors)) == (["run_until_empty"] * 3, 2)


@pytest.mark.parametrize(
    ("failing", "error"),
    [("fail", LookupError), ("fail_async", LookupError)],
)
def test_task_that_exhausts_its_attempts_has_failed_status_until_resumed(
    settings: Settings,
    caplog: pytest.LogCaptureFixture,
    task_signals: list[tuple[str, str]],
    failing: str,
    error: type[Exception],
) -> None:
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | {"MAX_ATTEMPTS": 1}}
    failing_task = getattr(shop, failing)
    result_id = failing_task.enqueue().id

    run_until_empty(raise_errors=False)

    result = failing_task.get_result(result_id)
    assert (result.status, result.attempts) == ("FAILED", 1)
    assert [task_error.exception_class for task_error in result.errors] == [error]
    assert failing in result.errors[0].traceback
    assert task_signals == [
        ("task_enqueued", "READY"),
        ("task_started", "RUNNING"),
        ("task_finished", "FAILED"),
    ]
    [logged] = [record for record in caplog.records if "state=FAILED" in record.getMessage()]
    assert logged.exc_info is not None
    assert logged.levelno == logging.ERROR

    get_queue().resume(result_id)  # An ungrouped task's group is named after its id.

    result.refresh()
    assert result.status == "READY"


def test_skipped_task_has_failed_status_until_redriven() -> None:
    first, second = shop.charge.enqueue(17), shop.charge.enqueue(17)
    queue = get_queue()

    def states() -> list[str]:
        return [str(shop.charge.get_result(result.id).status) for result in (first, second)]

    queue.skip("order:17", first.id)
    assert states() == ["FAILED", "READY"]
    queue.redrive()
    assert states() == ["READY", "READY"]
    queue.purge("order:17")
    assert states() == ["FAILED", "FAILED"]
    assert "deleted" in shop.charge.get_result(first.id).errors[0].traceback


def test_group_can_be_set_by_a_template_a_function_or_the_using_method() -> None:
    bare = compat.Task(func=shop.note.func, **_get_options(shop.note))
    cases = {
        "template": (shop.charge, {"order_id": 17}, "order:17"),
        "function": (shop.ship, {"order_id": 17}, "order:17"),
        "function without a group": (shop.ship, {"order_id": 0}, None),
        "Django's decorator": (shop.note, {"text": "x"}, None),
        "using() with a name": (shop.note.using(group="a {text}"), {"text": "x"}, "a {text}"),
        "using() with a function": (shop.note.using(group=lambda text: text), {"text": "x"}, "x"),
        "plain Task": (bare, {"text": "x"}, None),
    }
    for title, (task_under_test, arguments, group) in cases.items():
        with row(title), capture_published() as published:
            task_under_test.enqueue(**arguments)

            assert [message.group for message in published] == [group]


def test_reenqueued_task_resolves_its_group_again() -> None:
    for task_under_test, first, second in [
        (shop.charge, "order:1", "order:99"),
        (shop.ship, "order:1", "order:99"),
        (shop.charge.using(group="a{b}"), "a{b}", "a{b}"),
    ]:
        result = task_under_test.enqueue(1)
        for result_task in (
            result.task,
            task_under_test.get_result(result.id).task.using(priority=1),
        ):
            with row(f"{task_under_test.name} {first}"), capture_published() as published:
                assert (result_task.group, result_task.enqueue(99).task.group) == (first, second)
                assert [message.group for message in published] == [second]


def _get_options(source_task: Any) -> dict[str, Any]:
    names = ("priority", "backend", "queue_name", "run_after")
    return {name: getattr(source_task, name) for name in names}


def test_invalid_group_is_rejected_at_definition(
    settings: Settings,
) -> None:
    for group in ("order:{order}", "order:{}", "order:{0}", "order:{order_id", "", 17):
        with row(repr(group)), pytest.raises(InvalidTask, match="group"):
            task(group=group)(shop.charge.func)
    plain = compat.ImmediateBackend
    settings.TASKS = {"default": {"BACKEND": f"{plain.__module__}.{plain.__name__}"}}
    with pytest.raises(InvalidTask, match=r"groupqueue\.tasks\.ImmediateBackend"):
        task(group="order:{order_id}")(shop.charge.func)


def test_decorator_forwards_options(settings: Settings) -> None:
    settings.TASKS = settings.TASKS | {"other": {"BACKEND": BACKEND, "QUEUES": []}}
    options = {"priority": 5, "queue_name": "mail", "backend": "other", "takes_context": True}

    for kwargs in ({}, options):
        assert task(**kwargs)(shop.come_back.func) == compat.task(**kwargs)(shop.come_back.func)


def test_priority_and_run_after_map_to_message_options() -> None:
    run_after = datetime.datetime(2100, 1, 1, tzinfo=datetime.UTC)
    with capture_published() as published:
        for priority in (-100, -51, -50, -1, 0, 1, 50, 51, 100):
            shop.note.using(priority=priority).enqueue("x")
        shop.note.using(run_after=run_after).enqueue("x")

    assert [message.priority for message in published] == [0, 0, 1, 1, 2, 3, 3, 4, 4, 2]
    assert published[-1].eta == run_after


def test_deferred_task_has_ready_status_until_it_is_cancelled(client: redis.Redis) -> None:
    run_after = datetime.datetime(2100, 1, 1, tzinfo=datetime.UTC)

    ungrouped = shop.note.using(run_after=run_after).enqueue("x")
    grouped = shop.charge.using(run_after=run_after).enqueue(17)

    for source_task, enqueued in ((shop.note, ungrouped), (shop.charge, grouped)):
        assert source_task.get_result(enqueued.id) == enqueued
        assert enqueued.task.run_after == run_after
    ttl_ms = client.pttl(KEYS.named(f"result:{grouped.id}"))
    assert run_after.timestamp() < time.time() + ttl_ms / 1000
    for enqueued in (ungrouped, grouped):
        assert get_queue().cancel(enqueued.id)
        assert enqueued.task.get_result(enqueued.id).status == "FAILED"


def test_cancelled_task_is_reported_as_failed_without_affecting_other_tasks() -> None:
    run_after = datetime.datetime(2100, 1, 1, tzinfo=datetime.UTC)
    results = [shop.charge.enqueue(17) for _ in range(2)]
    results.append(shop.charge.using(run_after=run_after).enqueue(17))

    get_queue().cancel(results[-1].id)

    statuses = [shop.charge.get_result(result.id).status for result in results]
    assert statuses == ["READY", "READY", "FAILED"]


def test_get_result_finds_nothing_for_an_empty_id() -> None:
    with pytest.raises(TaskResultDoesNotExist):
        shop.charge.get_result("")


@pytest.mark.django_db(transaction=True)
def test_enqueue_waits_for_commit_unless_disabled(
    settings: Settings, task_signals: list[tuple[str, str]]
) -> None:
    with transaction.atomic():
        result = shop.charge.enqueue(17)
        with pytest.raises(TaskResultDoesNotExist):
            shop.charge.get_result(result.id)
        assert (result.enqueued_at, task_signals) == (None, [])

    assert shop.charge.get_result(result.id).enqueued_at == result.enqueued_at
    assert task_signals == [("task_enqueued", "READY")]

    with transaction.atomic():
        rolled_back = shop.charge.enqueue(18)
        transaction.set_rollback(True)

    with pytest.raises(TaskResultDoesNotExist):
        shop.charge.get_result(rolled_back.id)

    settings.TASKS = {"default": {"BACKEND": BACKEND, "OPTIONS": {"ON_COMMIT": False}}}
    with transaction.atomic():
        assert shop.charge.get_result(shop.charge.enqueue(19).id).status == "READY"


@pytest.mark.django_db(transaction=True)
def test_task_in_outbox_has_ready_status(settings: Settings) -> None:
    options = {"OUTBOX": True, "MAX_GROUP_DEPTH": 1}
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | options}
    purged, result = shop.charge.enqueue(17), shop.charge.enqueue(17)

    get_queue().purge("order:17")  # The second task is still in the outbox.

    assert shop.charge.get_result(purged.id).status == "FAILED"
    assert shop.charge.get_result(result.id).status == "READY"


@pytest.mark.django_db(transaction=True)
def test_tasks_in_a_transaction_are_batched(client: redis.Redis) -> None:
    def calls() -> int:
        return int(client.info("commandstats").get("cmdstat_evalsha", {"calls": 0})["calls"])

    with transaction.atomic():
        for number in range(20):
            shop.note.enqueue(number)
            shop.charge.enqueue(number)
        before = calls()

    assert calls() - before == 1
    assert run_until_empty().processed == 40


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("options", [{}, {"OUTBOX": True}, {"OUTBOX": True, "DURABLE": True}])
def test_task_and_its_record_are_stored_in_one_round_trip(
    client: redis.Redis, settings: Settings, options: dict[str, bool]
) -> None:
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | options}
    task = shop.charge.using(dedup_key="first")
    original = task.enqueue(17)  # Loads the script.
    before = client.info("commandstats")["cmdstat_evalsha"]["calls"]

    result = shop.charge.enqueue(17)

    assert client.info("commandstats")["cmdstat_evalsha"]["calls"] - before == 1
    assert shop.charge.get_result(result.id).status == "READY"
    assert client.ttl(KEYS.named(f"result:{result.id}")) > 29 * 86_400
    assert task.enqueue(17).id == original.id
    assert len(client.keys("*:result:*")) == 2


def test_enqueue_does_not_validate_or_inspect_a_task_again(monkeypatch: pytest.MonkeyPatch) -> None:
    shop.charge.enqueue(17)
    monkeypatch.setattr(compat.BaseTaskBackend, "validate_task", pytest.fail)
    monkeypatch.setattr("inspect.signature", pytest.fail)

    assert shop.charge.enqueue(18).task.group == "order:18"


async def test_tasks_can_be_enqueued_and_their_results_read_asynchronously() -> None:
    result = await shop.ship.aenqueue(17)

    await arun_until_empty()

    result = await shop.ship.aget_result(result.id)
    assert (result.status, result.return_value) == ("SUCCESSFUL", "parcel 17")


@pytest.mark.parametrize("path", ["library.script.run", "library.script"])
def test_modules_outside_the_project_are_not_imported(
    path: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    library = ModuleType("library")
    library.__path__ = [str(tmp_path)]
    monkeypatch.setitem(sys.modules, "library", library)
    marker = tmp_path / "imported"
    (tmp_path / "script.py").write_text(f"open({str(marker)!r}, 'w').close()")
    # Since Django 6.2, import_string() first tries to import the whole path.
    monkeypatch.setattr(loading, "import_string", importlib.import_module, raising=False)
    payload = {"task": path, "using": {"backend": "default"}}
    publish("django.tasks", payload, group="g")

    [failure] = run_until_empty(raise_errors=False).failures

    assert isinstance(failure.error, UnknownTask)
    assert repr(path) in str(failure.error)
    assert not marker.exists()


def test_undecorated_function_is_not_run_and_has_no_result() -> None:
    message = publish("orders.paid", 17, group=None)
    with pytest.raises(TaskResultDoesNotExist):
        shop.note.get_result(message)
    get_queue().purge(message)
    payload = {"task": "os.getpid", "args": [], "kwargs": {}, "using": {"backend": "default"}}
    publish("django.tasks", payload, group="g")

    [failure] = run_until_empty(raise_errors=False).failures

    assert (failure.outcome, type(failure.error)) == ("retry", UnknownTask)
    assert "'os.getpid'" in str(failure.error)


def test_unknown_queue_is_rejected(settings: Settings) -> None:
    settings.TASKS = {"default": {"BACKEND": BACKEND, "QUEUES": []}}

    with pytest.raises(UnknownQueue, match="'mail'"):
        shop.note.using(queue_name="mail").enqueue("x")


@pytest.mark.django_db
def test_tasks_run_on_fake_redis(
    groupqueue_server: redis.Redis, task_signals: list[tuple[str, str]]
) -> None:
    grouped, ungrouped = shop.charge.enqueue(17), shop.note.enqueue("x")

    run_until_empty()

    assert [result.refresh() or result.status for result in (grouped, ungrouped)] == [
        "SUCCESSFUL"
    ] * 2
    assert task_signals.count(("task_enqueued", "READY")) == 2


def test_dummy_and_immediate_backends_accept_groups(settings: Settings) -> None:
    settings.TASKS = {
        "default": {"BACKEND": "groupqueue.tasks.DummyBackend"},
        "immediate": {"BACKEND": "groupqueue.tasks.ImmediateBackend"},
    }

    shop.charge.enqueue(17)
    assert shop.charge.using(backend="immediate").enqueue(18).return_value == {"charged": 100}

    backend = task_backends["default"]
    assert isinstance(backend, DummyBackend)
    assert [(result.args, result.task.group) for result in backend.results] == [([17], "order:17")]
    assert shop.calls == [(18, 100)]


def test_package_can_be_imported_without_django_tasks_framework(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(importlib.util, "find_spec", lambda _: None)
    monkeypatch.delattr("groupqueue.tasks")  # Importing the package again replaces it.
    for name in [name for name in sys.modules if name.startswith("groupqueue.tasks")]:
        monkeypatch.delitem(sys.modules, name)

    package = importlib.import_module("groupqueue.tasks")

    with pytest.raises(ImportError, match='pip install "groupqueue\\[django-tasks\\]"'):
        _ = package.task


def test_results_survive_resharding(
    settings: Settings,
) -> None:
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | {"SHARDS": 2}}
    results = [shop.charge.enqueue(order) for order in range(8)] + [shop.note.enqueue("alone")]

    for shards, status in ((3, "READY"), (2, "SUCCESSFUL")):
        reshard(shards)
        assert {result.task.get_result(result.id).status for result in results} == {status}
        run_until_empty()


def test_task_enqueued_during_resharding_has_a_result(settings: Settings) -> None:
    settings.GROUPQUEUE = dict(settings.GROUPQUEUE)  # Resets the cached shard layout on teardown.
    group = group_in_shard(1, 2)
    publish_many([Outgoing("t", 1, group=group)] * 1500)
    reshard(2, until="pack")

    result = shop.note.using(group=group).enqueue("late")

    reshard(2)
    assert shop.note.get_result(result.id).status == "READY"


def test_deferred_task_has_ready_status_in_a_large_backlog() -> None:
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
