"""Copy tasks, which are frozen dataclasses."""

from __future__ import annotations

import functools
from dataclasses import fields
from typing import Any, ParamSpec, TypeVar

from groupqueue.tasks.compat import Task

P = ParamSpec("P")
R = TypeVar("R")


def copy_task(task: Task[P, R], **changes: Any) -> Task[P, R]:
    """Copy a task without validating it. Changes to fields that its class lacks are ignored.

    Validation is skipped because the settings may have changed since the task was enqueued.
    """
    task_class: Any = type(task)
    copy: Task[P, R] = object.__new__(task_class)
    assign = object.__setattr__  # The class's own method rejects every field.
    for name in get_field_names(task_class):
        assign(copy, name, changes[name] if name in changes else getattr(task, name))
    return copy


@functools.cache
def get_field_names(task_class: Any) -> tuple[str, ...]:
    """Return the names of a task class's fields."""
    return tuple(item.name for item in fields(task_class))
