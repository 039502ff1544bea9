"""Tests for tasks and handlers that call `sys.exit()`."""

from __future__ import annotations

import contextlib
import dataclasses
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import pytest
from asgiref.sync import sync_to_async
from django.contrib.auth.models import Group
from django.db import IntegrityError, connections, transaction

from groupqueue import get_queue, handler, publish, registry
from groupqueue.common import os_signals
from groupqueue.handlers import exits
from groupqueue.tasks.compat import task_started
from groupqueue.testing import run_until_empty
from tests.configuration import configure_queue


@pytest.fixture(autouse=True)
def _durable(db, default_client, settings, monkeypatch) -> None:
    configure_queue(settings, OUTBOX=True, DURABLE=True)
    monkeypatch.setattr(registry, "_handlers", dict(registry._handlers))
    monkeypatch.setattr(os_signals, "_installed", {})


def run_and_count_unfinished() -> int:
    run_until_empty(raise_errors=False)
    return len(get_queue().peek("g").messages)


@pytest.mark.parametrize("status", [0, 1])
@pytest.mark.parametrize("once", [False, True])
@pytest.mark.parametrize("kind", ["task", "async task", "handler", "async handler"])
def test_only_a_successful_exit_counts_as_a_return(define, kind, once, status) -> None:
    def work(*_: object) -> None:
        Group.objects.create(name="written")
        sys.exit(status)

    async def awork(*_: object) -> None:
        await sync_to_async(work)()

    if "task" in kind:
        body = "async def job(): await awork()" if "async" in kind else "def job(): work()"
        define(f"@task(group='g', once={once})\n{body}", work=work, awork=awork).job.enqueue()
    else:
        handler("exits", once=once)(awork if "async" in kind else work)
        publish("exits", None, group="g")

    assert run_and_count_unfinished() == status
    assert Group.objects.exists() is not (once and status == 1)


@pytest.mark.parametrize("is_eager", [False, True])
def test_exit_without_a_status_returns_none(define, settings, is_eager) -> None:
    if is_eager:
        backend = "groupqueue.tasks.ImmediateBackend"
        settings.TASKS = {"default": {"BACKEND": backend, "OPTIONS": {"EAGER": True}}}
    result = define("@task\ndef job(): exit()", exit=sys.exit).job.enqueue()

    run_until_empty()

    result.refresh()
    assert (result.status, result.return_value, result.attempts) == ("SUCCESSFUL", None, 1)


@transaction.atomic
def exit_in_atomic_function() -> None:
    Group.objects.create(name="written")
    sys.exit(0)


def exit_in_atomic_block() -> None:
    with contextlib.ExitStack() as stack:
        stack.enter_context(transaction.atomic())
        exit_after_atomic_block()


def exit_after_atomic_block() -> None:
    with transaction.atomic():
        Group.objects.create(name="written")
    sys.exit(0)


@pytest.mark.parametrize("once", [False, True])
@pytest.mark.parametrize(
    "work", [exit_in_atomic_function, exit_in_atomic_block, exit_after_atomic_block]
)
def test_exit_that_rolls_back_a_transaction_is_a_failure(define, work, once) -> None:
    define(f"@task(group='g', once={once})\ndef job(): work()", work=work).job.enqueue()

    is_finished = run_and_count_unfinished() == 0

    assert is_finished == Group.objects.exists() == (work is exit_after_atomic_block)


@dataclasses.dataclass(frozen=True)
class Done(Exception):
    """A project's own way to end a command. It rejects new attributes."""


class Exit(RuntimeError):
    """Like the exception of click and Typer."""

    __slots__ = ("exit_code",)

    def __init__(self) -> None:
        self.exit_code = 0


def write_and_raise(error: Exception, *, is_rolled_back: bool) -> None:
    with transaction.atomic():
        Group.objects.create(name="written")
        if is_rolled_back:
            raise error
    raise error


def run_command(*, is_rolled_back: bool) -> None:
    """Exit while handling the exception, as Typer and older versions of click do."""
    try:
        write_and_raise(Done(), is_rolled_back=is_rolled_back)
    except Done:
        sys.exit(0)


def run_click_command(*, is_rolled_back: bool) -> None:
    """Exit after handling the exception, as click 8.5 does."""
    with contextlib.suppress(Exit):
        write_and_raise(Exit(), is_rolled_back=is_rolled_back)
    sys.exit(0)


COMMAND_TASKS = {
    "sync": "def job(): command()",
    "async": "async def job(): await acommand()",
    "async, in an except block": (
        "async def job():\n    try: raise KeyError\n    except KeyError: await acommand()"
    ),
}


def use_eager_backend(settings: Any) -> None:
    settings.TASKS = {"default": {"BACKEND": "groupqueue.tasks.ImmediateBackend"}}


@pytest.mark.parametrize("is_rolled_back", [False, True])
@pytest.mark.parametrize("mode", ["queued", "once", "eager"])
@pytest.mark.parametrize("kind", COMMAND_TASKS)
@pytest.mark.parametrize("run", [run_command, run_click_command])
def test_exception_that_becomes_an_exit_fails_after_a_rollback(  # noqa: PLR0917
    define, settings, run, kind, mode, is_rolled_back
) -> None:
    if mode == "eager":
        use_eager_backend(settings)
    command = partial(run, is_rolled_back=is_rolled_back)
    source = f"@task(max_attempts=1, once={mode == 'once'})\n{COMMAND_TASKS[kind]}"
    result = define(source, command=command, acommand=sync_to_async(command)).job.enqueue()

    if mode != "eager":
        run_until_empty(raise_errors=False)
        result.refresh()

    assert result.status == ("FAILED" if is_rolled_back else "SUCCESSFUL")
    assert Group.objects.exists() is not is_rolled_back


def test_exit_by_click_fails_after_a_rollback_in_another_thread(transactional_db, define) -> None:
    def roll_back() -> None:
        with contextlib.closing(connections["default"]), transaction.atomic():
            raise Exit

    def work() -> None:
        with contextlib.suppress(Exit), ThreadPoolExecutor(1) as pool:
            pool.submit(roll_back).result()  # As in a command that calls asyncio.run().
        sys.exit(0)

    result = define("@task(max_attempts=1)\ndef job(): work()", work=work).job.enqueue()
    run_until_empty(raise_errors=False)
    result.refresh()

    assert [error.exception_class for error in result.errors] == [SystemExit]


def test_rollback_by_click_does_not_affect_the_exit_of_a_later_call(define) -> None:
    def work(is_first: bool) -> None:  # noqa: FBT001
        if not is_first:
            sys.exit(0)
        with contextlib.suppress(Exit):  # As with standalone_mode=False.
            write_and_raise(Exit(), is_rolled_back=True)

    job = define("@task(group='g')\ndef job(is_first): work(is_first)", work=work).job
    job.enqueue(is_first=True)
    job.enqueue(is_first=False)

    assert run_and_count_unfinished() == 0


def exit_after_handled_rollback() -> None:
    with contextlib.suppress(ValueError), transaction.atomic():
        raise ValueError
    sys.exit(0)


def exit_if_already_done() -> None:
    try:
        with transaction.atomic():
            Group.objects.bulk_create([Group(name="same"), Group(name="same")])
    except IntegrityError:
        sys.exit(0)
    raise AssertionError


@pytest.mark.parametrize("work", [exit_after_handled_rollback, exit_if_already_done])
def test_rollback_before_the_exit_is_no_failure(define, work) -> None:
    define("@task(group='g')\ndef job(): work()", work=work).job.enqueue()

    assert run_and_count_unfinished() == 0


@pytest.mark.parametrize("is_rolled_back", [False, True])
@pytest.mark.parametrize("kind", ["sync", "async"])
def test_rollback_of_the_caller_does_not_affect_an_eager_task(
    define, settings, kind, is_rolled_back
) -> None:
    use_eager_backend(settings)
    command = partial(run_command, is_rolled_back=is_rolled_back)
    source = f"@task\n{COMMAND_TASKS[kind]}"
    job = define(source, command=command, acommand=sync_to_async(command)).job

    try:
        with exits.RollbackWatcher(), transaction.atomic():
            raise ValueError
    except ValueError:
        result = job.enqueue()

    assert result.status == ("FAILED" if is_rolled_back else "SUCCESSFUL")


def exit_without_arguments(signum: int, frame: Any) -> None:
    del signum, frame
    sys.exit(0)


def raise_error(signum: int, frame: Any) -> None:
    raise ValueError


@pytest.mark.parametrize(
    "callback",
    [
        lambda signum, frame: sys.exit(0),
        partial(lambda *_: sys.exit(0), "first"),
        exit_without_arguments,
        raise_error,
        signal.default_int_handler,
    ],
)
def test_exit_caused_by_a_signal_is_a_failure(define, callback) -> None:
    def work() -> None:
        previous = signal.signal(signal.SIGTERM, callback)
        try:
            signal.raise_signal(signal.SIGTERM)
        except (KeyboardInterrupt, ValueError):
            sys.exit(0)
        finally:
            signal.signal(signal.SIGTERM, previous)

    define("@task(group='g')\ndef job(): work()", work=work).job.enqueue()

    with contextlib.suppress(SystemExit):  # It may be raised again, after the settlement.
        run_until_empty(raise_errors=False)

    assert get_queue().explain("g").group.failures == 1


def test_exit_is_a_failure_if_a_signal_may_have_set_a_flag(define) -> None:
    def work() -> None:
        signal.signal(signal.SIGTERM, lambda *_: None)
        signal.raise_signal(signal.SIGTERM)
        sys.exit(0)

    os_signals.install_signal_handler(signal.SIGTERM, lambda *_: None)
    define("@task(group='g')\ndef job(): work()", work=work).job.enqueue()

    assert run_and_count_unfinished() == 1


def test_exit_does_not_acknowledge_a_batch() -> None:
    handler("exits", batch=2)(lambda deliveries: sys.exit(0))
    for number in range(2):
        publish("exits", number, group="g")

    assert run_and_count_unfinished() == 2


def test_exit_in_a_receiver_does_not_stand_in_for_the_task(define, request) -> None:
    def receive(**_: object) -> None:
        sys.exit(0)

    task_started.connect(receive)
    request.addfinalizer(lambda: task_started.disconnect(receive))
    define("@task(group='g')\ndef job(): pass").job.enqueue()

    assert run_and_count_unfinished() == 1
