"""The `@task` decorator, which adds groups to Django tasks."""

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
    """A literal group name, as opposed to a format string."""

    rule: Group | None = None
    """The template or function that produced the name. It is reapplied on the next enqueue."""

    def __getstate__(self) -> dict[str, Group | None]:
        return {"rule": None if callable(self.rule) else self.rule}  # A lambda cannot be pickled.


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupTask(GenericTask[P, R], Generic[P, R]):
    """A task with an optional group. Tasks in the same group run one at a time, in order."""

    group: Group | None = None
    """A format string or function that derives the group from the task's arguments. See `task`."""

    def using(
        self,
        *,
        group: Group | None = None,
        priority: int | None = None,
        queue_name: str | None = None,
        run_after: datetime | None = None,
        backend: str | None = None,
    ) -> GroupTask[P, R]:
        """Create a copy of the task with different options.

        Args:
            group: A literal group name (not a format string), or a function that returns one.
            priority: Task priority, -100 to 100.
            queue_name: Name of a queue in the GROUPQUEUE setting.
            run_after: The earliest time to run the task.
            backend: Alias of a backend in the TASKS setting.

        Returns:
            The new task. Omitted options keep their values.

        Raises:
            InvalidTask: If an option is invalid.
        """
        # super() without arguments fails in a dataclass with slots.
        changed: Any = Task.using(
            self,
            priority=priority,
            queue_name=queue_name,
            run_after=run_after,
            backend=backend,
        )
        return changed if group is None else replace(changed, group=as_group_name(group))


@overload
def task(function: Callable[P, R], /) -> GroupTask[P, R]: ...


@overload
def task(
    *,
    group: Group | None = None,
    priority: int = 0,
    queue_name: str = "default",
    backend: str = "default",
    takes_context: Literal[False] = False,
    **options: Any,
) -> Callable[[Callable[P, R]], GroupTask[P, R]]: ...


@overload
def task(
    *,
    group: Group | None = None,
    priority: int = 0,
    queue_name: str = "default",
    backend: str = "default",
    takes_context: Literal[True],
    **options: Any,
) -> Callable[[Callable[Concatenate[TaskContext[Any, Any], P], R]], GroupTask[P, R]]: ...


def task(
    function: Callable[..., Any] | None = None,
    /,
    *,
    group: Group | None = None,
    priority: int = 0,
    queue_name: str = "default",
    backend: str = "default",
    takes_context: bool = False,
    **options: Any,
) -> Any:
    """Define a task like Django's `@task`, with an optional group.

    In Django 6.1 and later, Django's own decorator also accepts `group`.

    Example::

        @task(group="order:{order_id}")
        def ship_order(order_id): ...

    Args:
        function: The task function, when the decorator is used without parentheses.
        group: A format string that is filled in with the task's arguments, or a function that
            takes them and returns the group name. By default, each run gets its own group.
        priority: Task priority, -100 to 100.
        queue_name: Name of a queue in the GROUPQUEUE setting.
        backend: Alias of a backend in the TASKS setting.
        takes_context: Pass a `TaskContext` as the function's first argument.
        **options: Passed on to Django's decorator.

    Returns:
        A `GroupTask`, or a decorator that creates one.

    Raises:
        InvalidTask: If an option is invalid, or the backend doesn't support groups.
    """

    options.update(
        priority=priority, queue_name=queue_name, backend=backend, takes_context=takes_context
    )

    def decorator(function: Callable[..., Any]) -> Any:
        instance: Any = compat.task(**options)(function)
        if group is None:
            return instance
        if not isinstance(instance, GroupTask):
            raise InvalidTask(
                f"backend {instance.backend!r} does not support groups; in tests, use"
                " groupqueue.tasks.ImmediateBackend or groupqueue.tasks.DummyBackend"
            )
        return replace(instance, group=group)

    return decorator if function is None else decorator(function)


def validate_task_group(task: Task[..., Any]) -> None:
    """Raise InvalidTask if the task's group can never resolve to a name."""
    group = getattr(task, "group", None)
    if group is None or callable(group):
        return
    if not isinstance(group, str) or not group:
        raise InvalidTask(f"a task's group must be a non-empty str or a function, got {group!r}")
    if isinstance(group, GroupName):
        return
    parameters = inspect.signature(task.func).parameters
    has_var_kwargs = any(
        parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values()
    )
    try:
        names = [name for _, name, _, _ in string.Formatter().parse(group) if name is not None]
    except ValueError as error:
        raise InvalidTask(f"group {group!r} is not a valid format string: {error}") from error
    for name in names:
        root = re.split(r"[.\[]", name)[0]
        if not root.isidentifier() or not (has_var_kwargs or root in parameters):
            raise InvalidTask(
                f"group {group!r} uses {root!r}, which is not a parameter of {task.module_path}"
            )


def resolve_group(
    task: Task[P, R], args: Sequence[Any], kwargs: Mapping[str, Any]
) -> tuple[Task[P, R], str | None]:
    """Resolve the group from the arguments, and return the updated task and the group name."""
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
    return copy_task(task, group=rule if group is None else as_group_name(group, rule)), group


def copy_task(task: Task[P, R], **changes: Any) -> Task[P, R]:
    """Copy a task without validating it, since settings may have changed after it was enqueued."""
    copy = object.__new__(type(task))
    for field in fields(task):
        object.__setattr__(copy, field.name, changes.get(field.name, getattr(task, field.name)))
    return copy


def as_group_name(group: Group, rule: Group | None = None) -> Group:
    """Mark a string as a literal group name. Functions are returned unchanged."""
    if not isinstance(group, str):
        return group
    name = GroupName(str.__str__(group))  # For an enum member, this gives its value.
    name.rule = rule
    return name
