"""Run Django tasks, each with its own options.

All sync tasks share the topic of `run`, and all async tasks that of `arun`. A worker doesn't call
these two handlers. For each message, it asks `_resolve` for a *variant*: a copy of the handler that
has the task's retry options, timeout and `once`, and whose function is `_run` or `_arun`.

Those functions record a success. A failure is recorded by the signal receivers below, because the
task's status depends on whether the worker then decides to retry.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple, NoReturn, cast

from asgiref.sync import sync_to_async
from django.core.signals import setting_changed
from django.dispatch import receiver

from groupqueue import signals
from groupqueue.conf import get_backend_alias
from groupqueue.conf.handler_options import HandlerOptions
from groupqueue.core.delivery import Delivery, current_delivery
from groupqueue.core.display_names import get_name
from groupqueue.core.task_results import Unrecorded
from groupqueue.exceptions import GroupQueueError, HandlerTimeout, UnknownTask
from groupqueue.handlers import Handler, exits
from groupqueue.tasks import lookup, options
from groupqueue.tasks.backport_interop import has_custom_receivers, log_as_expected
from groupqueue.tasks.coalescing import get_window_ms, has_equal_arguments
from groupqueue.tasks.compat import (
    Task,
    task_backends,
    task_started,
)
from groupqueue.tasks.enqueue_warnings import warn_if_group_changed
from groupqueue.tasks.lazy_values import LAZY_TYPES, check_has_run
from groupqueue.tasks.loading import load_task
from groupqueue.tasks.progress import check_cancellation, redis_threads
from groupqueue.tasks.running import arun, run
from groupqueue.worker.call import HandlerCall
from groupqueue.worker.execution import stray_loops, task_progress
from groupqueue.worker.execution.failures import message_declined, task_cancelled
from groupqueue.worker.execution.sync_to_async_threads import detach_stray_loop
from groupqueue.worker.tasks.attempt_status import Attempt, recover_result
from groupqueue.worker.tasks.call_errors import translate_error
from groupqueue.worker.tasks.next_steps import warn_if_steps_wait

MAX_CHECKED_CALLS = 100
"""How many calls of each task to check for a changed group. The oldest usually come first."""


class _Variant(NamedTuple):
    task: Task[..., Any]
    handler: Handler[Any]


_variants: dict[tuple[str, str, str, bool], _Variant] = {}
"""A cache by topic, the task's path, the backend's alias, and whether the message may coalesce."""
_checked_calls: Counter[str] = Counter()


def _resolve(base: Handler[Any], delivery: Delivery) -> Handler[Any]:
    """Return the handler for a message's task.

    If the task cannot be loaded, return a handler that raises the error.
    """
    payload = delivery.payload
    try:
        path = payload["task"]
        alias = get_backend_alias(payload)
        task = load_task(path)
        may_coalesce = "coalesce" in payload
        key = (base.topic, path, alias, may_coalesce)
        variant = _variants.get(key)
        if variant is None or variant.task is not task:  # Its module may have been reloaded.
            variant = _Variant(task, _build_variant(base, task, payload))
            _variants[key] = variant
        if _checked_calls[path] < MAX_CHECKED_CALLS:
            _checked_calls[path] += 1
            warn_if_group_changed(path, payload)
    except Exception as error:
        return _build_failing_variant(base, payload, error)
    return variant.handler


def _build_variant(base: Handler[Any], task: Task[..., Any], payload: Any) -> Handler[Any]:
    alias = get_backend_alias(payload)
    run_task = _arun if base.is_async else _run
    function = partial(run_task, task, _get_backend_class(alias))
    name = get_name(base.topic, payload)
    task_options = options.get_options(task, alias)
    variant = options.build_variant(base, name, function, alias, task_options)
    # Coalescing discards calls, so both the enqueuing code and this worker's code must ask for it.
    if "coalesce" in payload and task_options.get("coalesce"):
        variant.coalesce = True
        variant.has_equal_arguments = partial(has_equal_arguments, task)
        variant.window_ms = get_window_ms(task_options)
    return variant


def _get_backend_class(alias: str) -> type:
    if alias not in task_backends:
        raise UnknownTask(
            f"the task's backend {alias!r} is not defined in this worker's TASKS setting"
        )
    return type(task_backends[alias])


def _build_failing_variant(base: Handler[Any], payload: Any, error: Exception) -> Handler[Any]:
    """Return a handler that raises `error`, with any retry options that TASK_OPTIONS gives it."""

    def fail(*_: object) -> NoReturn:
        raise error

    name = get_name(base.topic, payload)
    try:
        alias = get_backend_alias(payload)
        task_options = options.apply_settings(name, alias, declared={})
        return options.build_variant(base, name, fail, alias, task_options)
    except Exception:  # The payload or the settings are invalid.
        return base.variant(name, fail, HandlerOptions())


def _run(
    task: Task[..., Any], sender: type, delivery: Delivery, once: Callable[..., Any] | None = None
) -> None:
    """Run one attempt of a task. `sender` is its backend's class, for Django's signals.

    For a task with the `once` option, the worker passes a function as `once`. It runs `call` in a
    transaction and returns its value, or returns None if an earlier delivery has committed.
    """
    attempt = Attempt(delivery)
    needs_history = task.takes_context or has_custom_receivers(task_started)
    attempt.start(task, sender, needs_history=needs_history)
    pid = os.getpid()

    def call(_: Delivery) -> bool:
        args, kwargs = attempt.get_arguments()
        token = current_delivery.set(delivery)  # For report_progress() and raise_if_cancelled().
        outer_loop = stray_loops.get_loop()
        try:
            value = task.call(*args, **kwargs)
        except SystemExit as error:
            if os.getpid() != pid or not exits.is_return(error):  # A forked child must exit.
                raise
            value = None
        except Exception as error:
            translate_error(task, args, kwargs, error)
            raise
        finally:
            stray_loops.detach(task.module_path, keep=outer_loop)  # Receivers may query next.
            current_delivery.reset(token)
            if delivery.reporter:
                delivery.reporter.close()
        if issubclass(type(value), LAZY_TYPES):
            check_has_run(task, value)
        attempt.keep(value)  # Before the commit, since a commit hook may fail or hang.
        return True

    try:
        has_run = once(call, delivery) if once else call(delivery)
        if attempt.announces_success:
            _check_transactions(delivery)
    except (Exception, SystemExit) as error:
        if os.getpid() == pid and _may_be_cancelled(run, delivery, error):
            check_cancellation(delivery)
        raise
    if not has_run:
        attempt.skip()
    if delivery._next_step:
        warn_if_steps_wait(delivery)
    attempt.succeed(sender)


async def _arun(
    task: Task[..., Any], sender: type, delivery: Delivery, once: Callable[..., Any] | None = None
) -> None:
    """Async version of `_run`."""
    attempt = Attempt(delivery)
    has_receivers = has_custom_receivers(task_started)
    needs_history = task.takes_context or has_receivers
    await _call_sync(
        partial(attempt.start, task, sender, needs_history=needs_history),
        uses_redis=attempt.must_record_start(needs_history=needs_history),
        has_receivers=has_receivers,
    )
    pid = os.getpid()

    async def call(_: Delivery) -> bool:
        args, kwargs = attempt.get_arguments()
        current_delivery.set(delivery)
        try:
            value = await task.acall(*args, **kwargs)
        except SystemExit as error:
            if os.getpid() != pid or not exits.is_return(error):  # A forked child must exit.
                raise
            value = None
        except Exception as error:
            translate_error(task, args, kwargs, error)
            raise
        finally:
            detach_stray_loop()
            current_delivery.set(None)  # reset() fails if the coroutine is garbage collected.
            if delivery.reporter:
                await _call_sync(delivery.reporter.close, uses_redis=True, has_receivers=False)
        if issubclass(type(value), LAZY_TYPES):
            check_has_run(task, value)
        attempt.keep(value)  # Before the commit, since a commit hook may fail or hang.
        return True

    try:
        if once:
            has_run = await once(call, delivery)
        else:
            has_run = await call(delivery)
        if attempt.announces_success:
            await _check_transactions(delivery)
    except (Exception, SystemExit, asyncio.CancelledError) as error:  # A timeout causes the last.
        if os.getpid() == pid and _may_be_cancelled(arun, delivery, error):
            check = partial(check_cancellation, delivery)
            await _call_sync(check, uses_redis=True, has_receivers=False)
        raise
    if not has_run:
        await _call_sync(attempt.skip, uses_redis=attempt.stores_result, has_receivers=False)
    if delivery._next_step:
        warn = partial(warn_if_steps_wait, delivery)
        await _call_sync(warn, uses_redis=True, has_receivers=False)
    await _call_sync(
        partial(attempt.succeed, sender),
        uses_redis=attempt.must_record_success(),
        has_receivers=attempt.has_finish_receivers,
    )


def _check_transactions(delivery: Delivery) -> Any:
    """Run the worker's check early, so that writes which it rolls back aren't called a success."""
    return cast(Callable[[], HandlerCall], delivery.get_call)().check()


def _may_be_cancelled(base: Handler[Any], delivery: Delivery, error: BaseException) -> bool:
    """Return whether a cancellation would change how an error is settled; see `failures`."""
    return not _resolve(base, delivery).options.is_expected(error)


async def _call_sync(function: Callable[[], Any], *, uses_redis: bool, has_receivers: bool) -> Any:
    """Call a sync function from async code, using a thread only if the function may block.

    Signal receivers must run in the thread that holds the task's database connection.
    """
    if has_receivers:
        return await sync_to_async(function)()
    if uses_redis:
        return await sync_to_async(function, thread_sensitive=False, executor=redis_threads)()
    return function()


def _record_failure(
    delivery: Delivery,
    error: BaseException,
    retry_seconds: float | None,
    unrecorded: Unrecorded = "start",
    **_: object,
) -> None:
    """Record a failed attempt. If it won't be retried, also send `task_finished`."""
    if isinstance(error, HandlerTimeout) and delivery.crashes:
        # A later delivery, which didn't run the task, may be reporting an earlier one's timeout.
        unrecorded = "crash"
    attempt = Attempt(delivery)
    if retry_seconds is not None:
        attempt.fail(error, "READY", unrecorded)
        return
    is_recorded = attempt.fail(error, "FAILED", unrecorded)
    if is_recorded:  # Otherwise, another worker has taken over.
        _send_failed(attempt, delivery, error)


@receiver(message_declined, sender=run)
@receiver(message_declined, sender=arun)
def _record_expected_error(delivery: Delivery, error: BaseException, **_: object) -> None:
    attempt = Attempt(delivery)
    if attempt.decline(error):
        with log_as_expected(error):
            _send_failed(attempt, delivery, error)


@receiver(task_cancelled, sender=run)
@receiver(task_cancelled, sender=arun)
def _record_cancellation(delivery: Delivery, error: BaseException, **_: object) -> None:
    attempt = Attempt(delivery)
    attempt.is_cancelled = True
    if attempt.fail(error, "FAILED", unrecorded="start"):
        _send_failed(attempt, delivery, error)


def _send_failed(attempt: Attempt, delivery: Delivery, error: BaseException) -> None:
    path = delivery.payload["task"]
    module = path.rpartition(".")[0]
    if module not in sys.modules:
        return  # Importing the task has failed, or is what crashed the earlier workers.
    with contextlib.suppress(UnknownTask):
        sender = _get_backend_class(get_backend_alias(delivery.payload))
        attempt.send_failed(load_task(path), sender, error)


def _record_crash(
    delivery: Delivery | None, error: str, exception: BaseException | None, **_: object
) -> None:
    """Mark a task as failed if it reached the crash limit and so has no exception to record."""
    if delivery is not None and exception is None:
        _record_failure(delivery, GroupQueueError(error), retry_seconds=None, unrecorded="crash")


@receiver(setting_changed)
def _clear_variants(**_: object) -> None:
    _variants.clear()
    _checked_calls.clear()


for _base in (run, arun):
    _base.set_resolver(partial(_resolve, _base))
    _base.get_result = recover_result
    # The project's receivers may read the task's status, or never return.
    signals.connect_first(signals.message_failed, _record_failure, sender=_base)
    signals.connect_first(signals.group_halted, _record_crash, sender=_base)
    signals.connect_first(signals.message_dead, _record_crash, sender=_base)
lookup.before_read.append(task_progress.unsettled.flush)
