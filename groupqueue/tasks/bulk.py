"""Enqueue many calls of one task at once."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from inspect import ismethod
from typing import Any, ParamSpec, TypeVar

from groupqueue import conf
from groupqueue.common.sync_calls import call_sync
from groupqueue.tasks import production_values
from groupqueue.tasks.arguments import convert_arguments
from groupqueue.tasks.backends import (
    STANDARD_METHODS,
    DummyBackend,
    GroupQueueBackend,
    ImmediateBackend,
)
from groupqueue.tasks.compat import BaseTaskBackend, Task, TaskResult
from groupqueue.tasks.immediate import resolve_call

P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T")


def enqueue_many(
    task: Task[P, R], arguments: Iterable[tuple[Any, ...] | Mapping[str, Any]]
) -> list[TaskResult[P, R]]:
    """Enqueue a task once for each set of arguments. This is faster than a loop over `enqueue()`.

    Every item is validated first. If one is invalid, nothing is enqueued, and the error that
    `enqueue()` would have raised names the item's position, starting at 0.

    Example::

        enqueue_many(send_mail, ({"user_id": user.pk} for user in users))
        enqueue_many(send_mail.using(priority=-10), User.objects.values_list("pk"))

    Args:
        task: The task to enqueue. It can have any backend.
        arguments: For each call, a tuple of positional arguments or a dict of keyword arguments.

    Returns:
        The results, in the same order as `arguments`.

    Raises:
        TypeError: If an item is neither a tuple nor a dict, or an argument cannot be stored.
        PartlyPublished: Without the outbox, if sending fails after some tasks were stored.
        GroupQueueError: Any other error that `enqueue()` raises.
    """
    backend = _get_backend(task)
    if isinstance(backend, GroupQueueBackend) and not _is_replaced("enqueue", task, backend):
        calls = _prepare_each(arguments, backend._get_preparer(task).prepare)
        if calls:
            backend._publish(calls)
        return [call.result for call in calls]
    # Other backends can only enqueue one call at a time.
    validated = _prepare_each(arguments, partial(_validate, task))
    return [task.enqueue(*args, **kwargs) for args, kwargs in validated]


async def aenqueue_many(
    task: Task[P, R], arguments: Iterable[tuple[Any, ...] | Mapping[str, Any]]
) -> list[TaskResult[P, R]]:
    """Async version of `enqueue_many`. It iterates in a thread, so a queryset is allowed."""
    backend = _get_backend(task)
    # A mock of the task's `enqueue` has precedence, because a mocked task may not be awaitable.
    if _is_replaced_on_task("enqueue", task) or not _is_replaced("aenqueue", task, backend):
        return await call_sync(lambda: enqueue_many(task, arguments))
    validated = await call_sync(lambda: _prepare_each(arguments, partial(_validate, task)))
    return [await task.aenqueue(*args, **kwargs) for args, kwargs in validated]


def _get_backend(task: Task[..., Any]) -> BaseTaskBackend:
    if not hasattr(task, "get_backend"):  # Django and the backport have different Task classes.
        raise TypeError(f"task must be a function decorated with @task, got {type(task).__name__}")
    return task.get_backend()


def _is_replaced(method: str, task: Task[..., Any], backend: BaseTaskBackend) -> bool:
    """Return whether a subclass or a mock expects to see each call of a method."""
    function = getattr(getattr(backend, method), "__func__", None)
    return _is_replaced_on_task(method, task) or function not in STANDARD_METHODS


def _is_replaced_on_task(method: str, task: Task[..., Any]) -> bool:
    # A mock is only a bound method if it was set on a class, with `autospec`.
    function = getattr(getattr(task, method), "__func__", None)
    return function is not getattr(Task, method) or hasattr(function, "mock")


def _validate(
    task: Task[..., Any], args: list[Any], kwargs: dict[str, Any]
) -> tuple[list[Any], dict[str, Any]]:
    """Check a call as far as its backend allows, and return a copy of its arguments."""
    backend = task.get_backend()
    if not isinstance(backend, GroupQueueBackend | ImmediateBackend | DummyBackend):
        # Other backends only take JSON, but a mock may stand for any task.
        is_mock = not ismethod(backend.enqueue)
        return convert_arguments(task, args, kwargs, allows_types=is_mock).restore()
    resolved, arguments = resolve_call(task, args, kwargs)
    if isinstance(backend, ImmediateBackend) and conf.task_options(task.backend).strict:
        production_values.check_arguments(resolved, arguments)
    return arguments.restore()


def _prepare_each(
    items: Iterable[object], prepare: Callable[[list[Any], dict[str, Any]], T]
) -> list[T]:
    """Prepare each item before taking the next, because a generator may reuse its objects."""
    prepared = []
    for position, item in enumerate(items):
        try:
            args, kwargs = _unpack(item)
            prepared.append(prepare(args, kwargs))
        except Exception as error:  # The task's own functions, such as `group`, can raise anything.
            _add_position(error, position)
            raise
    return prepared


def _unpack(item: object) -> tuple[list[Any], dict[str, Any]]:
    if isinstance(item, tuple):
        return list(item), {}
    if not isinstance(item, Mapping):  # A list could mean either one argument or several.
        raise TypeError(
            "expected a tuple of positional arguments or a dict of keyword arguments, got"
            f" {type(item).__name__}. To pass a single argument, write (value,)"
        )
    for name in item:
        if not isinstance(name, str):
            raise TypeError(
                f"the names of keyword arguments must be strings, got {name!r}. To pass a dict as"
                " a single argument, write (value,)"
            )
    return [], dict(item)


def _add_position(error: Exception, position: int) -> None:
    place = f"item {position} of enqueue_many"
    if error.args == (str(error),):
        error.args = (f"{place}: {error}",)
    else:  # Its arguments aren't a message, as with KeyError.
        error.add_note(f"Raised for {place}.")
