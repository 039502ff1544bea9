"""Detect a task that has returned without running its body."""

from __future__ import annotations

import inspect
from types import AsyncGeneratorType, CoroutineType, GeneratorType
from typing import Any

from groupqueue.exceptions import HandlerError
from groupqueue.tasks.compat import Task

LAZY_TYPES = (CoroutineType, GeneratorType, AsyncGeneratorType)
"""If a task returns one of these, its body may not have run."""


def check_has_run(task: Task[..., Any], value: Any) -> None:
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
