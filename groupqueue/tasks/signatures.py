"""Check that a call's arguments fit this version of its task."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import date, time, timedelta
from numbers import Number
from typing import Any
from uuid import UUID

from groupqueue.common.signatures import get_signature
from groupqueue.core.exception_chains import get_message
from groupqueue.exceptions import (
    UnknownTask,
)
from groupqueue.handlers.argument_types import Arguments
from groupqueue.tasks.compat import Task
from groupqueue.tasks.loading import load_task

_ARGUMENT_CLASSES = (str, bytes, Number, UUID, date, time, timedelta)
_ARGUMENT_CONTAINERS = (list, tuple, dict, set)
"""A subclass of these, such as a named tuple, may be a fake context."""


def check_context(task: Task[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
    """Raise TypeError if `call()` would pass one of a task's arguments as its context."""
    value_class = type(args[0] if args else kwargs.get("context"))  # A mock can fake `__class__`.
    if issubclass(value_class, _ARGUMENT_CLASSES) or value_class in _ARGUMENT_CONTAINERS:
        raise TypeError(
            f"the task {task.module_path} takes a context as its first argument, got"
            f" {value_class.__name__}: pass the calling task's context first, or None if this task"
            " doesn't read it. .apply() creates a context, but doesn't raise the task's exception"
        )


def check_stored_arguments(payload: Any) -> str:
    """Return why a message's task couldn't be called with its arguments, or "" if it could."""
    try:
        task = load_task(payload["task"])
        context = [None] if task.takes_context else []
        args, kwargs = Arguments.from_payload(payload).restore()
        check_signature(task, [*context, *args], kwargs)
    except Exception as error:  # Importing the task can raise anything.
        return f"{type(error).__name__}: {get_message(error)}"
    return ""


def check_signature(task: Task[..., Any], args: list[Any], kwargs: dict[str, Any]) -> None:
    """Raise UnknownTask if the arguments don't match the task function's current signature."""
    try:
        get_signature(task.func, follow_wrapped=False).bind(*args, **kwargs)
        # A decorator may supply further arguments to the function that it wraps.
        get_signature(task.func).bind_partial(*args, **kwargs)
    except TypeError as error:
        raise describe_mismatch(task, error) from None


def describe_mismatch(task: Task[..., Any], error: TypeError) -> UnknownTask:
    """Return the error for arguments that don't fit a task's function."""
    return UnknownTask(
        f"this worker's version of {task.module_path!r} takes different arguments: {error}"
    )
