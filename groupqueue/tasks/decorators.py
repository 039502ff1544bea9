"""How does a task say in which group it is?"""

from __future__ import annotations

import inspect
import re
import string
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, fields, replace
from datetime import datetime
from typing import Any, Concatenate, Generic, Literal, ParamSpec, TypeVar, overload

from groupqueue.tasks import compat
from groupqueue.tasks.compat import GenericTask, InvalidTask, Task, TaskContext

P = ParamSpec("P")
R = TypeVar("R")
Group = str | Callable[..., str | None]


class GroupName(str):
    """The very name of a group, in which braces mean nothing."""

    rule: Group | None = None
    """The template or function that made it, and makes another of other arguments."""

    def __getstate__(self) -> dict[str, Group | None]:
        return {"rule": None if callable(self.rule) else self.rule}  # A lambda cannot be pickled.


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupTask(GenericTask[P, R], Generic[P, R]):
    """A task that may have a group: those of one group run one at a time, in order."""

    group: Group | None = None
    """A template such as "order:{order_id}", filled in with the task's arguments, or a function
    that takes them and returns the group. None for a group of its own each time."""

    def using(
        self,
        *,
        group: Group | None = None,
        priority: int | None = None,
        queue_name: str | None = None,
        run_after: datetime | None = None,
        backend: str | None = None,
    ) -> GroupTask[P, R]:
        """Return the task with other settings; here a group is its very name, or a function."""
        # super() without arguments fails in a dataclass with slots.
        changed: Any = Task.using(
            self,
            priority=priority,
            queue_name=queue_name,
            run_after=run_after,
            backend=backend,
        )
        return changed if group is None else replace(changed, group=named(group))


@overload
def task(function: Callable[P, R], /) -> GroupTask[P, R]: ...


@overload
def task(
    *, group: Group | None = None, takes_context: Literal[False] = False, **options: Any
) -> Callable[[Callable[P, R]], GroupTask[P, R]]: ...


@overload
def task(
    *, group: Group | None = None, takes_context: Literal[True], **options: Any
) -> Callable[[Callable[Concatenate[TaskContext[Any, Any], P], R]], GroupTask[P, R]]: ...


def task(
    function: Callable[..., Any] | None = None, /, *, group: Group | None = None, **options: Any
) -> Any:
    """Declare a task as Django's decorator does, and its group.

    From Django 6.1 on, Django's own `@task` takes `group` as well.
    """

    def declare(function: Callable[..., Any]) -> Any:
        declared: Any = compat.task(**options)(function)
        if group is None:
            return declared
        if not isinstance(declared, GroupTask):
            raise InvalidTask(
                f"the backend {declared.backend!r} knows no groups: for tests there are"
                " groupqueue.tasks.ImmediateBackend and groupqueue.tasks.DummyBackend"
            )
        return replace(declared, group=group)

    return declare if function is None else declare(function)


def check_group(task: Task[..., Any]) -> None:
    """Raise InvalidTask for a group that no arguments could make a name."""
    group = getattr(task, "group", None)
    if group is None or callable(group):
        return
    if not isinstance(group, str) or not group:
        raise InvalidTask(f"a task's group must be a str or a function, not {group!r}")
    if isinstance(group, GroupName):
        return
    parameters = inspect.signature(task.func).parameters
    takes_any = any(each.kind is each.VAR_KEYWORD for each in parameters.values())
    try:
        names = [name for _, name, _, _ in string.Formatter().parse(group) if name is not None]
    except ValueError as error:
        raise InvalidTask(f"the group {group!r} is no template: {error}") from error
    for name in names:
        first = re.split(r"[.\[]", name)[0]
        if not first.isidentifier() or not (takes_any or first in parameters):
            raise InvalidTask(
                f"the group {group!r} names {first!r}, which is no parameter of {task.module_path}"
            )


def in_group(
    task: Task[P, R], args: Sequence[Any], kwargs: Mapping[str, Any]
) -> tuple[Task[P, R], str | None]:
    """Return a task as it is enqueued with arguments, and the name of its group, if it has one."""
    rule = getattr(task, "group", None)
    if isinstance(rule, GroupName):
        if rule.rule is None:
            return task, str(rule)
        rule = rule.rule
    if rule is None:
        return task, None
    if callable(rule):
        group = rule(*args, **kwargs)
    else:
        context = [None] if task.takes_context else []
        bound = inspect.signature(task.func).bind(*context, *args, **kwargs)
        bound.apply_defaults()
        group = rule.format(**(bound.kwargs | bound.arguments))
    return altered(task, group=rule if group is None else named(group, rule)), group


def altered(task: Task[P, R], **changes: Any) -> Task[P, R]:
    """Return a copy with other fields, which today's settings need not allow any more."""
    copy = object.__new__(type(task))
    for each in fields(task):
        object.__setattr__(copy, each.name, changes.get(each.name, getattr(task, each.name)))
    return copy


def named(group: Group, rule: Group | None = None) -> Group:
    """Mark a text as a name, which is no template; a function stays as it is."""
    if not isinstance(group, str):
        return group
    name = GroupName(str.__str__(group))  # of an enum, the value
    name.rule = rule
    return name
