"""Copy tasks, which are frozen dataclasses."""

from __future__ import annotations

import functools
from dataclasses import fields
from types import MemberDescriptorType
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
    field_names = get_field_names(task_class)
    assign = object.__setattr__  # The class's own method rejects every field.
    for name in _get_slot_fields(task_class):
        assign(copy, name, getattr(task, name))
    attributes = getattr(task, "__dict__", None)
    if attributes:
        if not field_names.issuperset(attributes):  # A test has patched a method of the original.
            attributes = {name: attributes[name] for name in field_names.intersection(attributes)}
        assign(copy, "__dict__", attributes.copy())
    for name, value in changes.items():
        if name in field_names:
            assign(copy, name, value)
    return copy


@functools.cache
def get_field_names(task_class: Any) -> frozenset[str]:
    """Return the names of a task class's fields."""
    return frozenset(item.name for item in fields(task_class))


@functools.cache
def _get_slot_fields(task_class: Any) -> tuple[str, ...]:
    return tuple(
        name
        for name in get_field_names(task_class)
        if isinstance(getattr(task_class, name, None), MemberDescriptorType)
    )
