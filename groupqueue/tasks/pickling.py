"""Let a task and its results be pickled, even before Django 6.1 or if its options have lambdas."""

from __future__ import annotations

import pkgutil
from dataclasses import dataclass, fields
from typing import Any, NoReturn

from django.utils.module_loading import import_string

from groupqueue.tasks.compat import InvalidTask, Task
from groupqueue.tasks.copying import copy_task
from groupqueue.tasks.name_rules import RULE_OPTIONS, DerivedGroup
from groupqueue.tasks.options import apply_settings, get_declared_options


@dataclass(frozen=True, slots=True)
class _DeclaredOption:
    """Unpickles as the value that an option has in the task's decorator."""

    task: Task[..., Any]
    name: str

    def __reduce__(self) -> tuple[Any, ...]:
        function = self.task.func
        return pkgutil.resolve_name, (f"{function.__module__}:{function.__qualname__}.{self.name}",)


def reduce_task(task: Task[..., Any]) -> Any:
    """Return the value of a task's `__reduce__()`."""
    copy = _replace_functions(task)
    if "__reduce__" in vars(Task):  # Django 6.1 and later.
        return Task.__reduce__(copy)
    # The function can't be pickled, because its name refers to the task.
    values = {item.name: getattr(copy, item.name) for item in fields(task) if item.name != "func"}
    return restore_task, (task.module_path, values)


def restore_task(path: str, values: dict[str, Any]) -> Task[..., Any]:
    """Return a copy of a declared task with other options. Pickles refer to this by its path."""
    declared = import_string(path)
    if not isinstance(declared, Task):
        raise InvalidTask(f"cannot unpickle {path!r}, because that name doesn't refer to a task")
    return copy_task(declared, **values)


def missing_rule(*_args: Any, **_kwargs: Any) -> NoReturn:
    """Stand in for a lambda that was passed to `using()`. Pickles refer to this by its path."""
    raise InvalidTask(
        "this task was pickled without the lambda or local function that was passed to using():"
        " pass it again, or use a module-level function"
    )


def _replace_functions(task: Task[..., Any]) -> Task[..., Any]:
    """Return a copy of a task to pickle in its place."""
    declared = get_declared_options(task)
    configured = apply_settings(task.module_path, task.backend, declared)
    changes: dict[str, Any] = {}
    for name in RULE_OPTIONS:
        rule = getattr(task, name)
        if not callable(rule):
            continue
        if rule is declared.get(name) or rule is configured.get(name):
            changes[name] = _DeclaredOption(task, name)
        elif _is_anonymous(rule):
            changes[name] = missing_rule
    derived = getattr(task, "_derived_group", None)
    if derived and derived.rule is configured.get("group"):
        changes["_derived_group"] = DerivedGroup(derived.name)  # This selects the current rule.
    return copy_task(task, **changes)


def _is_anonymous(value: object) -> bool:
    return "<" in getattr(value, "__qualname__", "")  # "<lambda>" or "view.<locals>.get_key"
