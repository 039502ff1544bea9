"""Tests for enqueuing many tasks at once, with the production settings."""

from __future__ import annotations

import contextlib
import datetime
from collections.abc import Iterator
from typing import Any

import pytest
from asgiref.sync import async_to_sync
from django.contrib.auth.models import Group
from django.db import connection, transaction
from django.test.utils import CaptureQueriesContext
from django.utils import timezone

from groupqueue.exceptions import InvalidMessage, PartlyPublished, PayloadTooLarge
from groupqueue.outbox import commit_times, queries
from groupqueue.outbox.models import OutgoingMessage
from groupqueue.publishing import sending
from groupqueue.tasks import GroupQueueBackend, aenqueue_many, cancel, compat, enqueue_many
from groupqueue.testing import capture_published, run_until_empty
from groupqueue.transport.deadlines import current_deadline
from groupqueue.transport.redis import RedisTransport
from tests.configuration import configure_queues
from tests.tasks.settings_block import _block  # noqa: F401 - a fixture

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True)]

SOURCE = """
@task(**options)
def job(key, value=0):
    calls.append((key, value))
    return value
"""
IN_AND_OUTSIDE_ATOMIC = pytest.mark.parametrize(
    "block", [transaction.atomic, contextlib.nullcontext]
)
OTHER_BACKENDS = [
    "groupqueue.tasks.ImmediateBackend",
    "groupqueue.tasks.DummyBackend",
    f"{compat.ImmediateBackend.__module__}.ImmediateBackend",
    f"{compat.DummyBackend.__module__}.DummyBackend",
]


class DoublingBackend(GroupQueueBackend):
    def enqueue(self, task: Any, args: Any, kwargs: Any) -> Any:
        return super().enqueue(task, [2 * value for value in args], kwargs)


@pytest.fixture
def enqueued() -> Iterator[list[Any]]:
    """The task results from `task_enqueued` signals."""
    results = []

    def receive(task_result: Any, **_: object) -> None:
        results.append(task_result)

    compat.task_enqueued.connect(receive)
    yield results
    compat.task_enqueued.disconnect(receive)


def enqueue_each(task: Any, arguments: list[tuple[Any, ...]]) -> list[Any]:
    return [task.enqueue(*args) for args in arguments]


@IN_AND_OUTSIDE_ATOMIC
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"group": "{key}", "once": True, "priority": 10},
        {"dedup_key": "{key}:{value}", "expires_in": "1h"},
        {"concurrency": 2, "concurrency_key": "{key}"},
        {"coalesce": True},
        {"coalesce": True, "group": "{key}"},
    ],
    ids=str,
)
def test_outcome_equals_that_of_a_loop(define, settings, enqueued, options, block) -> None:
    configure_queues(settings, SHARDS=2)
    jobs = define(SOURCE, options=options)

    def observe(enqueue: Any, queue: str) -> dict[str, Any]:
        enqueued.clear()
        jobs.calls.clear()
        with block():
            results = enqueue(
                jobs.job.using(queue_name=queue), [("a", 1), ("a", 1), ("b", 2), ("a", 3)]
            )
        assert all(result.enqueued_at for result in results)
        run_until_empty(queue=queue)
        ids = [result.id for result in results]
        return {
            "originals": [ids.index(result.id) for result in results],
            "signals": [ids.index(result.id) for result in enqueued],
            "groups": [result.task.group for result in results],
            "values": [jobs.job.get_result(result.id).return_value for result in results],
            "calls": sorted(jobs.calls),
        }

    assert observe(enqueue_many, "mail") == observe(enqueue_each, "slow")


def test_captured_messages_equal_those_of_a_loop(define) -> None:
    job = define(SOURCE, options={"concurrency": 3}).job

    with capture_published() as messages:
        job.enqueue(key=[1, 2])
        enqueue_many(job, [{"key": [1, 2]}])

    assert str(messages[0]) == str(messages[1])


@pytest.mark.parametrize("backend", ["groupqueue.tasks.GroupQueueBackend", *OTHER_BACKENDS])
def test_each_backend_enqueues_all_items_or_none(define, settings, enqueued, backend) -> None:
    settings.TASKS = {"default": {"BACKEND": backend}}
    job = define(SOURCE, options={}).job

    def reuse_a_list() -> Iterator[Any]:
        numbers = [1]
        yield (numbers,)
        numbers.append(2)
        yield {"key": numbers}

    with pytest.raises(TypeError, match="item 1 of enqueue_many: argument 'key'"):
        enqueue_many(job, [(1,), (object(),)])
    assert enqueue_many(job, []) == enqueued == []
    first, second = enqueue_many(job, reuse_a_list())

    assert (first.args, second.kwargs) == ([[1]], {"key": [1, 2]})
    assert [result.id for result in enqueued] == [first.id, second.id]


@pytest.mark.parametrize(
    ("item", "error"),
    [
        (["a", 1], TypeError),
        ("ab", TypeError),
        (None, TypeError),
        ({1: "a"}, TypeError),
        ({"unknown": "a"}, TypeError),
        (("unknown",), KeyError),
        (("long",), InvalidMessage),
        (("a", "x" * 5000), PayloadTooLarge),
    ],
    ids=lambda value: repr(value)[:20],
)
@pytest.mark.parametrize("backend", ["GroupQueueBackend", "ImmediateBackend"])
def test_invalid_item_is_named_and_nothing_is_enqueued(
    define, settings, backend, item, error
) -> None:
    configure_queues(settings, MAX_PAYLOAD_BYTES=4096)
    options = {"STRICT": True} if backend == "ImmediateBackend" else {}
    settings.TASKS = {"default": {"BACKEND": f"groupqueue.tasks.{backend}", "OPTIONS": options}}
    groups = {"a": "a", "long": "x" * 600}
    jobs = define(SOURCE, options={"group": lambda key, *_: groups[key]})

    with pytest.raises(error, match="item 2 of enqueue_many"):
        enqueue_many(jobs.job, [("a",), ("a",), item])

    assert not jobs.calls
    assert not OutgoingMessage.objects.exists()


def test_plain_function_is_rejected(define) -> None:
    with pytest.raises(TypeError, match="@task"):
        enqueue_many(define(SOURCE, options={}).job.func, [(1,)])


def test_subclass_of_the_backend_sees_each_call(define, settings) -> None:
    settings.TASKS = {"default": {"BACKEND": f"{__name__}.DoublingBackend"}}

    results = enqueue_many(define(SOURCE, options={}).job, [(1,), (2,)])

    assert [result.args for result in results] == [[2], [4]]


def test_calls_follow_their_transaction_and_keep_their_order(define, enqueued) -> None:
    jobs = define(SOURCE, options={"group": "all"})

    with transaction.atomic():
        jobs.job.enqueue(0)
        results = enqueue_many(jobs.job, [(1,), ("cancelled",), (2,)])
        with transaction.atomic():
            enqueue_many(jobs.job, [("rolled back",)] * 2)
            transaction.set_rollback(True)
        jobs.job.enqueue(3)
        assert cancel(results[1])
        assert not enqueued
    run_until_empty()

    assert [key for key, _ in jobs.calls] == [0, 1, 2, 3]


def test_async_version_accepts_a_queryset(define) -> None:
    jobs = define(SOURCE, options={})
    Group.objects.create(name="staff")

    async_to_sync(aenqueue_many)(jobs.job, Group.objects.values_list("name"))
    run_until_empty()

    assert jobs.calls == [("staff", 0)]


def test_tasks_stored_before_an_error_are_signalled(
    define, settings, enqueued, monkeypatch
) -> None:
    configure_queues(settings, OUTBOX=False, DURABLE=False, MAX_GROUP_DEPTH=2)
    monkeypatch.setattr(sending, "MAX_MESSAGES_PER_CALL", 2)

    with pytest.raises(PartlyPublished) as caught:
        enqueue_many(define(SOURCE, options={"group": "all"}).job, [(1,), (2,), (3,)])

    assert [result.id for result in enqueued] == list(caught.value.published_ids)
    assert len(enqueued) == 2


@pytest.mark.parametrize("option", ["group", "run_after", "expires_in"])
@pytest.mark.parametrize(
    "enqueue", [enqueue_many, pytest.param(enqueue_each, marks=pytest.mark.long)]
)
def test_large_commit_makes_few_calls_within_its_time_limit(
    define, monkeypatch, option, enqueue
) -> None:
    values = {
        "group": str,
        "run_after": timezone.now() + datetime.timedelta(hours=1),
        "expires_in": "1h",
    }
    job = define(SOURCE, options={}).job.using(**{option: values[option]})
    deadlines = []
    perform = RedisTransport.perform

    def record_deadline(transport: RedisTransport, call: Any) -> Any:
        deadlines.append(current_deadline.get())
        return perform(transport, call)

    with monkeypatch.context() as patch, transaction.atomic():
        patch.setattr(commit_times, "MAX_SECONDS_AFTER_COMMIT", 600)
        patch.setattr(RedisTransport, "perform", record_deadline)
        results = enqueue(job, [(number,) for number in range(3000)])

    assert 2 <= len(deadlines) <= 4  # Each of the two pages may read the server's clock first.
    assert None not in deadlines
    assert job.get_result(results[-1].id).status == "READY"


@IN_AND_OUTSIDE_ATOMIC
@pytest.mark.parametrize("seconds_after_commit", [0, 600])
@pytest.mark.parametrize("is_delayed", [False, True])
def test_tasks_left_to_a_worker_keep_their_order_and_options(
    define, monkeypatch, block, seconds_after_commit, is_delayed
) -> None:
    monkeypatch.setattr(queries, "MAX_BATCH_ROWS", 2)
    monkeypatch.setattr(commit_times, "MAX_SECONDS_AFTER_COMMIT", seconds_after_commit)
    monkeypatch.setattr(commit_times, "PUBLISHER_TIMEOUT_SECONDS", 0)
    jobs = define(SOURCE, options={"group": "all", "dedup_key": "{key}", "expires_in": "2h"})
    job = jobs.job
    if is_delayed:
        job = job.using(run_after=timezone.now() + datetime.timedelta(hours=1))
    numbers = [*range(7), 0, 6]

    with block():
        results = enqueue_many(job, [(number, number) for number in numbers])

    assert OutgoingMessage.objects.exists()
    assert run_until_empty().processed == (0 if is_delayed else 7)
    run_until_empty(advance_parked=True)
    assert [key for key, _ in jobs.calls] == list(range(7))
    assert [job.get_result(result.id).return_value for result in results] == numbers


def test_rows_are_inserted_together(define) -> None:
    job = define(SOURCE, options={}).job

    with transaction.atomic(), CaptureQueriesContext(connection) as captured:
        enqueue_many(job, [(number,) for number in range(100)])

    assert len(captured) == 1
