"""The handlers that run Django tasks in a worker, each task with its own options."""

from __future__ import annotations

import contextlib
import inspect
import sys
import traceback
from collections.abc import Callable
from functools import partial
from types import AsyncGeneratorType, CoroutineType, GeneratorType
from typing import Any, NoReturn

from asgiref.sync import sync_to_async
from django.core.signals import setting_changed
from django.dispatch import receiver

from groupqueue import signals
from groupqueue.common.signatures import get_signature
from groupqueue.conf.handler_options import HandlerOptions
from groupqueue.core.delivery import Delivery
from groupqueue.core.display_names import get_name
from groupqueue.core.exception_chains import get_message
from groupqueue.core.task_results import Unrecorded
from groupqueue.exceptions import (
    GroupQueueError,
    HandlerError,
    HandlerTimeout,
    TaskCancelled,
    UnknownTask,
)
from groupqueue.handlers import Handler, handler
from groupqueue.tasks import checks, options  # noqa: F401 - registers a system check
from groupqueue.tasks.attempt_status import Attempt, recover_result, store_result
from groupqueue.tasks.backport_interop import has_custom_receivers
from groupqueue.tasks.coalescing import get_window_ms
from groupqueue.tasks.compat import (
    Task,
    task_backends,
    task_started,
)
from groupqueue.tasks.loading import load_task
from groupqueue.tasks.progress import current_delivery, redis_threads
from groupqueue.tasks.rerunning import enqueue_again
from groupqueue.tasks.schedules import find_schedules
from groupqueue.tasks.serialization import ASYNC_TOPIC, TOPIC

# During a deploy, an old worker may receive a task or an argument that only the new code defines.
# Retry for about an hour.
ON_ERROR: Any = {UnknownTask: {"max_attempts": 20}}

_LAZY_TYPES = (CoroutineType, GeneratorType, AsyncGeneratorType)

_variants: dict[tuple[str, str, str, bool], tuple[Task[..., Any], Handler[Any]]] = {}


@handler(TOPIC, on_error=ON_ERROR)
def run(delivery: Delivery) -> None:
    """Run a task. Workers use a copy of this handler that has the task's options."""
    _resolve(run, delivery)(delivery)
    store_result(delivery)


@handler(ASYNC_TOPIC, on_error=ON_ERROR)
async def arun(delivery: Delivery) -> None:
    """Run an async task. Workers use a copy of this handler that has the task's options."""
    await _resolve(arun, delivery)(delivery)
    await _call_sync(partial(store_result, delivery), uses_redis=True, has_receivers=False)


def _resolve(base: Handler[Any], delivery: Delivery) -> Handler[Any]:
    """Return the handler for a message's task.

    If the task cannot be loaded, return a handler that raises the error.
    """
    payload = delivery.payload
    try:
        path, alias = payload["task"], payload["using"]["backend"]
        task = load_task(path)
        may_coalesce = "coalesce" in payload
        key = base.topic, path, alias, may_coalesce
        cached = _variants.get(key)
        if cached is None or cached[0] is not task:
            function = partial(_arun if base.is_async else _run, task, _get_backend_class(alias))
            name, task_options = get_name(base.topic, payload), options.get_options(task, alias)
            variant = options.build_variant(base, name, function, alias, task_options)
            if may_coalesce and task_options.get("coalesce"):
                variant.coalesce = True
                variant.window_ms = get_window_ms(task_options)
            cached = task, variant
            _variants[key] = cached
    except Exception as error:
        return _build_failing_variant(base, payload, error)
    return cached[1]


def _find_variant(path: str) -> Handler[Any] | None:
    """Return a handler with the options that a task has on its own backend."""
    try:
        task = load_task(path)
        task_options = options.get_options(task, task.backend)
        return options.build_variant(run, path, task.func, task.backend, task_options)
    except Exception:  # Workers report this as the message's error.
        return None


def _get_backend_class(alias: str) -> type:
    if alias not in task_backends:
        raise UnknownTask(
            f"the task's backend {alias!r} is not defined in this worker's TASKS setting"
        )
    return type(task_backends[alias])


def _build_failing_variant(base: Handler[Any], payload: Any, error: Exception) -> Handler[Any]:
    def fail(*_: object) -> NoReturn:
        raise error

    name = get_name(base.topic, payload)
    try:
        alias = payload["using"]["backend"]
        return options.build_variant(
            base, name, fail, alias, options.apply_settings(name, alias, {})
        )
    except Exception:  # The payload or the settings are invalid.
        return base.variant(name, fail, HandlerOptions())


def _run(
    task: Task[..., Any], sender: type, delivery: Delivery, once: Callable[..., Any] | None = None
) -> None:
    attempt = Attempt(delivery)
    needs_history = task.takes_context or has_custom_receivers(task_started)
    attempt.start(task, sender, needs_history=needs_history)

    def call(_: Delivery) -> bool:
        args, kwargs = attempt.get_arguments()
        token = current_delivery.set(delivery)
        try:
            value = task.call(*args, **kwargs)
        except Exception as error:
            _translate_error(task, args, kwargs, error)
            raise
        finally:
            current_delivery.reset(token)
            if delivery.reporter:
                delivery.reporter.close()
        if issubclass(type(value), _LAZY_TYPES):
            _check_has_run(task, value)
        attempt.keep((value,))  # Before the commit, since a commit hook may fail or hang.
        return True

    try:
        has_run = once(call, delivery) if once else call(delivery)
    except TaskCancelled as error:
        _record_failure(delivery, error, None)
        raise
    if not has_run:
        attempt.skip()
    attempt.succeed(sender)


async def _arun(
    task: Task[..., Any], sender: type, delivery: Delivery, once: Callable[..., Any] | None = None
) -> None:
    attempt, has_receivers = Attempt(delivery), has_custom_receivers(task_started)
    needs_history = task.takes_context or has_receivers
    await _call_sync(
        partial(attempt.start, task, sender, needs_history=needs_history),
        uses_redis=attempt.must_record_start(needs_history=needs_history),
        has_receivers=has_receivers,
    )

    async def call(_: Delivery) -> bool:
        args, kwargs = attempt.get_arguments()
        current_delivery.set(delivery)
        try:
            value = await task.acall(*args, **kwargs)
        except Exception as error:
            _translate_error(task, args, kwargs, error)
            raise
        finally:
            current_delivery.set(None)  # reset() fails if the coroutine is garbage collected.
            if delivery.reporter:
                await _call_sync(delivery.reporter.close, uses_redis=True, has_receivers=False)
        if issubclass(type(value), _LAZY_TYPES):
            _check_has_run(task, value)
        attempt.keep((value,))
        return True

    try:
        has_run = await (once(call, delivery) if once else call(delivery))
    except TaskCancelled as error:
        await sync_to_async(_record_failure)(delivery, error, None)
        raise
    if not has_run:
        await _call_sync(attempt.skip, uses_redis=attempt.stores_result, has_receivers=False)
    await _call_sync(
        partial(attempt.succeed, sender),
        uses_redis=attempt.must_record_success(),
        has_receivers=attempt.has_finish_receivers,
    )


async def _call_sync(function: Callable[[], Any], *, uses_redis: bool, has_receivers: bool) -> Any:
    """Call a sync function from async code, using a thread only if the function may block.

    Signal receivers must run in the thread that holds the task's database connection.
    """
    if has_receivers:
        return await sync_to_async(function)()
    if uses_redis:
        return await sync_to_async(function, thread_sensitive=False, executor=redis_threads)()
    return function()


def _check_has_run(task: Task[..., Any], value: Any) -> None:
    """Raise HandlerError if calling a task only created a coroutine or generator."""
    function = inspect.unwrap(task.func)
    if inspect.iscoroutine(value):
        value.close()
        raise HandlerError(
            f"the task {task.module_path!r} returned a coroutine that was never awaited: the task"
            " and all of its decorators must use async def and await"
        )
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise HandlerError(
            f"the task {task.module_path!r} must not be a generator: its body would never run"
        )


def _translate_error(
    task: Task[..., Any], args: list[Any], kwargs: dict[str, Any], error: Exception
) -> None:
    """Raise another error if the task has wrapped TaskCancelled, or has different parameters."""
    reporter = (delivery := current_delivery.get()) and delivery.reporter
    if reporter and reporter.has_raised and not isinstance(error, TaskCancelled):
        raise TaskCancelled from error
    if isinstance(error, TypeError):
        _check_type_error(task, args, kwargs, error)


def _check_type_error(
    task: Task[..., Any], args: list[Any], kwargs: dict[str, Any], error: TypeError
) -> None:
    """Raise UnknownTask if a TypeError was caused by arguments that don't fit the function."""
    function = inspect.unwrap(task.func)
    code = getattr(function, "__code__", None)
    if any(frame.f_code is code for frame, _ in traceback.walk_tb(error.__traceback__)):
        return  # The function has run, so its own retry limits apply.
    # Check the error message first, because the signature alone doesn't show whether a decorator
    # supplies a missing argument.
    if get_message(error).startswith(f"{task.func.__qualname__}() "):
        raise _describe_mismatch(task, error) from None
    _check_signature(task, args, kwargs)


def _check_arguments(payload: Any) -> str:
    try:
        task = load_task(payload["task"])
        context = [None] if task.takes_context else []
        _check_signature(task, [*context, *payload["args"]], payload["kwargs"])
    except Exception as error:  # Importing the task can raise anything.
        return f"{type(error).__name__}: {get_message(error)}"
    return ""


def _check_signature(task: Task[..., Any], args: list[Any], kwargs: dict[str, Any]) -> None:
    """Raise UnknownTask if the arguments don't match the task function's current signature."""
    try:
        get_signature(task.func, follow_wrapped=False).bind(*args, **kwargs)
        # A decorator may supply further arguments to the function that it wraps.
        get_signature(task.func).bind_partial(*args, **kwargs)
    except TypeError as error:
        raise _describe_mismatch(task, error) from None


def _describe_mismatch(task: Task[..., Any], error: TypeError) -> UnknownTask:
    return UnknownTask(
        f"this worker's version of {task.module_path!r} takes different arguments: {error}"
    )


@receiver(signals.message_failed, sender=run)
@receiver(signals.message_failed, sender=arun)
def _record_failure(
    delivery: Delivery,
    error: BaseException,
    retry_seconds: float | None,
    unrecorded: Unrecorded = "start",
    **_: object,
) -> None:
    attempt, is_final = Attempt(delivery), retry_seconds is None
    if isinstance(error, HandlerTimeout) and delivery.crashes:
        unrecorded = "crash"  # It may be reported by a later delivery, which didn't run the task.
    if attempt.fail(error, "FAILED" if is_final else "READY", unrecorded) and is_final:
        path = delivery.payload["task"]
        if path.rpartition(".")[0] not in sys.modules:
            return  # Importing the task has failed, or is what crashed the earlier workers.
        with contextlib.suppress(UnknownTask):
            sender = _get_backend_class(delivery.payload["using"]["backend"])
            attempt.send_failed(load_task(path), sender, error)


@receiver([signals.group_halted, signals.message_dead], sender=run)
@receiver([signals.group_halted, signals.message_dead], sender=arun)
def _record_crash(
    delivery: Delivery | None, error: str, exception: BaseException | None, **_: object
) -> None:
    """Mark a task as failed if it reached the crash limit and so has no exception to record."""
    if delivery is not None and exception is None:
        _record_failure(delivery, GroupQueueError(error), None, "crash")


@receiver(setting_changed)
def _clear_variants(**_: object) -> None:
    _variants.clear()


run.set_resolver(partial(_resolve, run))
arun.set_resolver(partial(_resolve, arun))
run.check_arguments = arun.check_arguments = _check_arguments
run.enqueue_again = arun.enqueue_again = enqueue_again
run.get_result = arun.get_result = recover_result
# These include the async tasks.
run.find_variant = _find_variant
run.find_once_databases, run.find_schedules = options.find_once_databases, find_schedules
