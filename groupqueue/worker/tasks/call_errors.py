"""Tell an error in calling a task from an error in the task's own code.

Arguments that don't fit the function are reported as UnknownTask. During a deploy, newer code may
have enqueued them, so the message is retried like that of a task that this worker lacks.
"""

from __future__ import annotations

import inspect
from typing import Any

from groupqueue.core.delivery import current_delivery
from groupqueue.core.exception_chains import get_frames, get_message, walk
from groupqueue.exceptions import TaskCancelled
from groupqueue.tasks.compat import Task
from groupqueue.tasks.signatures import check_signature, describe_mismatch


def translate_error(
    task: Task[..., Any], args: list[Any], kwargs: dict[str, Any], error: Exception
) -> None:
    """Raise a more accurate error than the one that calling a task raised, if there is one."""
    delivery = current_delivery.get()
    reporter = delivery.reporter if delivery else None
    if reporter and reporter.has_raised and not isinstance(error, TaskCancelled):
        # raise_if_cancelled() has raised, and the task has wrapped that in another exception.
        raise TaskCancelled from error
    if isinstance(error, TypeError):
        _check_type_error(task, args, kwargs, error)


def _check_type_error(
    task: Task[..., Any], args: list[Any], kwargs: dict[str, Any], error: TypeError
) -> None:
    """Raise UnknownTask if a TypeError was caused by arguments that don't fit the function."""
    function = inspect.unwrap(task.func)
    code = getattr(function, "__code__", None)
    chain = list(walk(error, with_context=True))  # A decorator may reword the original error.
    if any(frame.f_code is code for item in chain for frame in get_frames(item)):
        return  # The function has run, so its own retry limits apply.
    # Look for Python's own message first, such as "send() missing 1 required positional argument".
    # The signature alone doesn't show whether a decorator supplies a missing argument.
    if _is_call_error(error, task.func):
        raise describe_mismatch(task, error) from None
    # A signature that doesn't fit is no proof by itself, because a decorator may shift the
    # arguments, and fail after the function has returned.
    if any(_is_from_inspect(item) or _is_call_error(item, function) for item in chain):
        check_signature(task, args, kwargs)


def _is_call_error(error: BaseException, function: object) -> bool:
    name = getattr(function, "__qualname__", None)
    return get_message(error).startswith(f"{name}() ")


def _is_from_inspect(error: BaseException) -> bool:
    """Return whether `inspect` raised an error, as it does when a decorator binds the arguments."""
    frames = get_frames(error)
    return bool(frames) and frames[-1].f_globals is vars(inspect)
