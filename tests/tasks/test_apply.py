"""Tests for running a task in place: `apply()`, `call()` and RAISE_ERRORS."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import datetime
import functools
import logging
import signal
import sys
from collections import namedtuple
from collections.abc import Iterator
from decimal import Decimal
from types import SimpleNamespace
from typing import Any
from unittest import mock
from uuid import UUID

import pytest
from asgiref.sync import async_to_sync
from django.contrib.auth.models import Group
from django.db import IntegrityError, connection, transaction
from django.utils import timezone

from groupqueue.exceptions import HandlerError, InvalidMessage
from groupqueue.tasks import compat, get_progress, report_progress
from groupqueue.testing import run_until_empty
from tests.configuration import use_immediate
from tests.tasks.conftest import Define

PURGE = "@task(takes_context=True)\ndef purge(context, days=30): return days"
FAILING = """
    @task(on_error={KeyError: "fail"})
    def job(name):
        raise {"expected": KeyError, "bug": ValueError, "exit": SystemExit}[name](1)
"""


@pytest.fixture
def without_server(settings: Any) -> None:
    del settings.GROUPQUEUE


@pytest.mark.usefixtures("without_server")
@pytest.mark.parametrize("prefix", ["", "async "])
@pytest.mark.parametrize("is_awaited", [False, True])
def test_task_gets_a_context_and_a_workers_arguments(
    define: Define, finished: list[Any], prefix: str, *, is_awaited: bool
) -> None:
    jobs = define(f"""
        @task(takes_context=True, group="price:{{price}}")
        {prefix}def job(context, items, price):
            result = context.task_result
            calls.append((items, price, context.attempt, result.status, result.task.group))
            return {{1: price}}
    """)
    job = jobs.job.using(run_after=timezone.now() + datetime.timedelta(days=1))
    apply = async_to_sync(job.aapply) if is_awaited else job.apply

    result = apply({7: (1, 2)}, price=Decimal("1.50"))

    assert jobs.calls == [({"7": [1, 2]}, Decimal("1.50"), 1, "RUNNING", "price:1.50")]
    assert (result.status, result.return_value) == ("SUCCESSFUL", {"1": "1.50"})
    assert result.enqueued_at <= result.started_at <= result.finished_at
    assert finished == [result]


@pytest.mark.usefixtures("without_server")
@pytest.mark.parametrize(
    ("name", "error_class", "level"),
    [("expected", KeyError, "INFO"), ("bug", ValueError, "ERROR"), ("exit", SystemExit, "ERROR")],
)
def test_error_is_returned(
    define: Define, caplog: pytest.LogCaptureFixture, name: str, error_class: type, level: str
) -> None:
    caplog.set_level(logging.INFO, compat.Task.__module__.removesuffix(".base"))

    result = define(FAILING).job.apply(name)

    [error] = result.errors
    assert (result.status, error.exception_class, error.message) == ("FAILED", error_class, "1")
    assert caplog.records[-1].levelname == level


def test_eager_setting_does_not_make_apply_raise(define: Define, settings: Any) -> None:
    use_immediate(settings, EAGER=True)

    assert define(FAILING).job.apply("bug").status == "FAILED"


@pytest.mark.parametrize(
    ("value", "error_class"), [(object(), TypeError), (float("nan"), InvalidMessage)]
)
def test_argument_that_cannot_be_enqueued_is_rejected(
    define: Define, value: object, error_class: type[Exception]
) -> None:
    jobs = define("@task\ndef job(value): calls.append(value)")

    with pytest.raises(error_class, match=r"tests\.jobs\.job"):
        jobs.job.apply(value)

    assert jobs.calls == []


@pytest.mark.django_db
@pytest.mark.parametrize(
    "body",
    [
        "def job(name): Group.objects.create(name=name)",
        "async def job(name): await Group.objects.acreate(name=name)",
    ],
)
def test_once_rolls_back(define: Define, body: str) -> None:
    job = define(f"@task(once=True)\n{body}; assert name == 'kept'", Group=Group).job

    statuses = [job.apply(name).status for name in ("kept", "undone")]

    assert statuses == ["SUCCESSFUL", "FAILED"]
    assert [group.name for group in Group.objects.all()] == ["kept"]


@pytest.mark.django_db(transaction=True)
def test_commit_hook_does_not_fail_a_task_that_has_committed(
    define: Define, caplog: pytest.LogCaptureFixture
) -> None:
    source = """
        @task(once=True, on_error={KeyError: "fail"})
        def job():
            transaction.on_commit(lambda: {}["hook"])
            return Group.objects.create(name="kept").name
    """

    result = define(source, Group=Group, transaction=transaction).job.apply()

    assert (result.status, result.return_value) == ("SUCCESSFUL", Group.objects.get().name)
    [record] = [record for record in caplog.records if record.levelname == "ERROR"]
    assert (record.action, record.exc_info[0]) == ("failed_when_done", KeyError)


@pytest.mark.parametrize("body", ["yield", "return asyncio.sleep(0)"])
def test_task_whose_body_has_not_run_fails(define: Define, body: str) -> None:
    result = define(f"@task\ndef job(): {body}", asyncio=asyncio).job.apply()

    assert (result.status, result.errors[0].exception_class) == ("FAILED", HandlerError)


@dataclasses.dataclass(frozen=True)
class FrozenError(Exception):
    pass


def test_frozen_error_is_not_masked_by_a_context_manager(define: Define) -> None:
    @contextlib.contextmanager
    def lock() -> Any:
        yield

    source = "@task\ndef job():\n    with lock(): raise FrozenError"

    result = define(source, lock=lock, FrozenError=FrozenError).job.apply()

    assert result.errors[0].exception_class is FrozenError


async def test_cancelling_aapply_reaches_its_caller(define: Define) -> None:
    started = asyncio.Event()
    source = "@task\nasync def job(): started.set(); await asyncio.Event().wait()"
    running = asyncio.create_task(define(source, started=started, asyncio=asyncio).job.aapply())
    await started.wait()

    running.cancel()

    with pytest.raises(asyncio.CancelledError):
        await running


@pytest.mark.usefixtures("default_client")
def test_inner_call_does_not_report_the_outer_tasks_progress(define: Define) -> None:
    source = """
        @task
        def inner(): report_progress(99, 100)

        @task
        def outer():
            report_progress(1, 2)
            return inner.apply().status
    """
    result = define(source, report_progress=report_progress).outer.enqueue()

    run_until_empty()

    result.refresh()
    assert (result.return_value, get_progress(result).done) == ("SUCCESSFUL", 1)


def test_apply_can_be_patched(define: Define) -> None:
    purge = define(PURGE).purge

    with mock.patch.object(purge, "apply", return_value="patched"):
        assert purge.apply() == "patched"

    assert purge.apply(365).return_value == 365


@pytest.mark.parametrize(
    "value", [365, 0, 1.5, True, "", b"x", [1], {}, Decimal(1), UUID(int=1), datetime.date.min]
)
def test_call_rejects_an_argument_as_the_context(define: Define, value: object) -> None:
    purge = define(PURGE).purge

    for call in (purge.call, async_to_sync(purge.acall), lambda value: purge.call(context=value)):
        with pytest.raises(TypeError, match=r"takes a context.*apply"):
            call(value)


@pytest.mark.parametrize(
    "context",
    [
        None,
        mock.MagicMock(),
        mock.Mock(spec=dict),
        SimpleNamespace(),
        namedtuple("Fake", "attempt")(1),
    ],
)
def test_call_accepts_a_fake_context(define: Define, context: object) -> None:
    purge = define(PURGE).purge

    assert purge.call(context, 365) == async_to_sync(purge.acall)(context, 365) == 365


@pytest.mark.parametrize(("options", "name"), [({"RAISE_ERRORS": False}, "bug"), ({}, "expected")])
def test_eager_backend_keeps_the_error_without_raising(
    define: Define, settings: Any, options: dict[str, bool], name: str
) -> None:
    use_immediate(settings, EAGER=True, **options)
    job = define(FAILING).job

    result = job.using(run_after=timezone.now() + datetime.timedelta(days=1)).enqueue(name)

    stored = job.get_result(result.id)
    assert (stored.status, stored.errors[0].message) == ("FAILED", "1")


def run_with(way: str, job: Any, settings: Any) -> Any:
    """Run a task in one of the ways that hide its exception, and return its result."""
    if way == "apply":
        return job.apply()
    if way == "run_until_empty":
        result = job.enqueue()
        run_until_empty(raise_errors=False)
        result.refresh()
        return result
    use_immediate(settings, EAGER=way == "eager", RAISE_ERRORS=False)
    return job.enqueue()


each_way = pytest.mark.parametrize("way", ["apply", "immediate", "eager", "run_until_empty"])


def exit_on_signal(signum: int, frame: Any) -> None:
    del signum, frame
    sys.exit(0)


def raise_on_signal(*_: object) -> None:
    raise TimeoutError


class RaisingHandler:
    def __call__(self, *_: object) -> None:
        raise TimeoutError


@pytest.fixture
def _restore_sigterm() -> Iterator[None]:
    previous = signal.getsignal(signal.SIGTERM)
    yield
    signal.signal(signal.SIGTERM, previous)


@pytest.mark.usefixtures("default_client", "_restore_sigterm")
@each_way
@pytest.mark.parametrize(
    ("callback", "body", "error_class"),
    [
        (exit_on_signal, "send()", SystemExit),
        (functools.partial(lambda *_: sys.exit(3), "first"), "send()", SystemExit),
        (raise_on_signal, "send()", TimeoutError),
        (RaisingHandler(), "send()", TimeoutError),
        (signal.SIG_IGN, "install(); send()", SystemExit),
        (exit_on_signal, "try: send()\n finally: raise ValueError", ValueError),
        (signal.default_int_handler, "try: send()\n except BaseException: exit(1)", SystemExit),
    ],
)
def test_signal_stops_the_caller(  # noqa: PLR0917
    define: Define, settings: Any, way: str, callback: Any, body: str, error_class: type[Exception]
) -> None:
    signal.signal(signal.SIGTERM, callback)
    job = define(
        f"@task\ndef job():\n {body}",
        send=lambda: signal.raise_signal(signal.SIGTERM),
        install=lambda: signal.signal(signal.SIGTERM, exit_on_signal),
        exit=sys.exit,
    ).job

    with pytest.raises(error_class):
        run_with(way, job, settings)


@pytest.mark.usefixtures("default_client", "_restore_sigterm")
@each_way
def test_error_from_the_tasks_own_signal_handler_is_its_result(
    define: Define, settings: Any, way: str
) -> None:
    def work() -> None:
        signal.signal(signal.SIGTERM, raise_on_signal)
        signal.raise_signal(signal.SIGTERM)

    job = define("@task(max_attempts=1)\ndef job(): work()", work=work).job

    assert run_with(way, job, settings).errors[-1].exception_class is TimeoutError


@pytest.mark.usefixtures("_restore_sigterm")
def test_ordinary_call_of_a_signal_handler_is_no_signal(define: Define) -> None:
    signal.signal(signal.SIGTERM, RaisingHandler())

    assert define("@task\ndef job(): work()", work=RaisingHandler()).job.apply().status == "FAILED"


def test_exit_is_a_result_while_the_caller_handles_an_interruption(define: Define) -> None:
    job = define("@task\ndef job(unused):\n del unused\n exit(1)", exit=sys.exit).job

    try:
        raise KeyboardInterrupt
    except KeyboardInterrupt:
        assert job.apply(None).status == "FAILED"


@pytest.mark.usefixtures("default_client")
@each_way
def test_django_is_not_left_patched(define: Define, settings: Any, way: str) -> None:
    jobs = define("@task\ndef inner(): pass\n@task\ndef job(): inner.apply()")

    assert run_with(way, jobs.job, settings).status == "SUCCESSFUL"
    assert transaction.Atomic.__exit__.__code__.co_filename == transaction.__file__


@pytest.mark.usefixtures("default_client")
@pytest.mark.django_db
@each_way
def test_savepoint_is_invisible_in_a_test_case(
    define: Define, settings: Any, django_assert_num_queries: Any, way: str
) -> None:
    def work() -> None:
        with transaction.atomic(durable=True, savepoint=False):
            Group.objects.count()

    job = define("@task\ndef job(): work()", work=work).job

    with django_assert_num_queries(1):
        assert run_with(way, job, settings).status == "SUCCESSFUL"


@pytest.mark.usefixtures("default_client")
@pytest.mark.django_db
@each_way
def test_writes_that_are_rolled_back_are_never_announced(
    define: Define, settings: Any, request: Any, way: str
) -> None:
    def work() -> None:
        transaction.on_commit(pytest.fail)
        with contextlib.suppress(IntegrityError):
            Group.objects.create(name="same")
            Group.objects.create(name="same")

    statuses = []

    def receive(task_result: Any, **_: object) -> None:
        statuses.append((task_result.status, Group.objects.count()))

    compat.task_finished.connect(receive)
    request.addfinalizer(lambda: compat.task_finished.disconnect(receive))

    result = run_with(
        way, define("@task(max_attempts=1)\ndef job(): work()", work=work).job, settings
    )

    assert statuses == [("FAILED", 0)]
    assert "transaction.atomic()" in result.errors[-1].message
    assert pytest.fail not in [hook for _savepoints, hook, _robust in connection.run_on_commit]


@pytest.mark.usefixtures("default_client")
@pytest.mark.django_db(transaction=True)
@each_way
def test_loss_of_the_callers_transaction_is_raised(define: Define, settings: Any, way: str) -> None:
    job = define("@task\ndef job(): connection.close()", connection=connection).job
    if way == "run_until_empty":
        job.enqueue()

    with transaction.atomic(), pytest.raises(transaction.TransactionManagementError, match="ended"):
        run_with(way, job, settings)


@pytest.mark.usefixtures("default_client")
@pytest.mark.django_db(transaction=True)
@each_way
@pytest.mark.parametrize("raises", [False, True])
def test_transaction_that_is_left_open_is_rolled_back(
    define: Define, settings: Any, way: str, *, raises: bool
) -> None:
    def work() -> None:
        transaction.set_autocommit(False)
        Group.objects.create(name="task")
        assert not raises

    job = define("@task(max_attempts=1)\ndef job(): work()", work=work).job

    assert run_with(way, job, settings).status == "FAILED"
    assert transaction.get_autocommit()
    assert not Group.objects.exists()


@pytest.mark.django_db(transaction=True)
def test_atomic_block_that_is_left_open_is_raised(define: Define) -> None:
    block = transaction.atomic()
    job = define("@task\ndef job(): block.__enter__()", block=block).job

    with pytest.raises(transaction.TransactionManagementError, match="left a transaction open"):
        job.apply()

    block.__exit__(None, None, None)


@pytest.mark.usefixtures("default_client")
@pytest.mark.django_db
def test_error_of_a_robust_hook_spares_the_test_case(define: Define, settings: Any) -> None:
    def hook() -> None:
        Group.objects.create(name="same")
        Group.objects.create(name="same")

    def work() -> None:
        Group.objects.create(name="task")
        transaction.on_commit(hook, robust=True)

    job = define("@task\ndef job(): work()", work=work).job

    assert run_with("run_until_empty", job, settings).status == "SUCCESSFUL"
    assert Group.objects.get().name == "task"
