"""Choose the queue and the group of a task's call."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, ParamSpec, TypeVar

from groupqueue.core.generated_groups import reject_generated
from groupqueue.tasks.coalescing import get_coalescing_group
from groupqueue.tasks.compat import Task
from groupqueue.tasks.concurrency import get_limited_group
from groupqueue.tasks.copying import copy_task
from groupqueue.tasks.name_rules import DerivedGroup, FixedName, apply_rule, to_plain_string

P = ParamSpec("P")
R = TypeVar("R")


def resolve_queue(task: Task[P, R], options: Mapping[str, Any]) -> Task[P, R]:
    """Return the task with the queue that its options select."""
    name = to_plain_string(options.get("queue_name", task.queue_name))
    if name is task.queue_name:  # Not ==, because an equal enum member must be replaced too.
        return task
    return copy_task(task, queue_name=name)


def resolve_group(
    task: Task[P, R], args: Sequence[Any], kwargs: Mapping[str, Any], options: Mapping[str, Any]
) -> tuple[Task[P, R], str | None]:
    """Return the task to use as a call's `result.task`, and the group of the call's message.

    `result.task` can be enqueued again with other arguments. So its `group` never holds a generated
    name, and a derived name is stored together with its rule.
    """
    if "concurrency" in options:
        generated = get_limited_group(task, args, kwargs, options)
        return copy_task(task, group=None, _generated_group=generated), generated

    rule = options.get("group")
    group = to_plain_string(apply_rule(rule, task, args, kwargs))
    if group is None:  # There is no rule, or it is a function that has returned None.
        if options.get("coalesce"):
            generated = get_coalescing_group(task, args, kwargs)
            return copy_task(task, group=rule, _generated_group=generated), generated
        if getattr(task, "group", None) is rule:
            return task, None
        return copy_task(task, group=rule), None

    reject_generated(group)  # The prefixes of generated groups are reserved.
    if isinstance(rule, FixedName):  # The task already has this name as its `group`.
        return task, group
    return copy_task(task, group=group, _derived_group=DerivedGroup(group, rule)), group


def get_message_group(task: object) -> str:
    """Return the group of a result's message, or "" if its task doesn't say."""
    group = getattr(task, "group", None)
    if isinstance(group, str):
        return group
    return getattr(task, "_generated_group", None) or ""
