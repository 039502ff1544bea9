"""Derive a name, such as a group or a dedup key, from the arguments of a task's call."""

from __future__ import annotations

import functools
import string
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from groupqueue.common.signatures import get_cached_signature, is_decorated
from groupqueue.tasks.compat import InvalidTask, Task
from groupqueue.tasks.name_templates import ExtraArguments, fill_template, get_parameter_name

RULE_OPTIONS = ("group", "dedup_key", "concurrency_key")
"""The options whose value is a `Rule`."""
DECORATOR_REMEDY = (
    "A decorator below @task must not add or remove positional arguments. If yours does, decorate a"
    " separate function, and call it from a plain task"
)


@dataclass(frozen=True, slots=True)
class FixedName:
    """A name that is used as it is, even if it contains braces."""

    name: str


Rule = str | Callable[..., str | None] | FixedName
"""A format string, a function of the task's arguments, or a fixed name."""


class DerivedGroup(NamedTuple):
    """The group of one call. If its task is enqueued again, the group is derived again."""

    name: str
    rule: Rule | None = None
    """The rule that gave the name. Messages don't store it, so None means the current rule."""

    def __reduce__(self) -> tuple[Any, ...]:
        if callable(self.rule):  # A lambda cannot be pickled.
            return DerivedGroup, (self.name, FixedName(self.name))
        return DerivedGroup, (self.name, self.rule)


def apply_rule(
    rule: Rule | None, task: Task[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]
) -> str | None:
    """Return the name that a rule gives for a call."""
    if rule is None:
        return None
    if isinstance(rule, FixedName):
        return rule.name
    if callable(rule):
        return rule(*args, **kwargs)
    return fill_template(rule, get_template_values(task, args, kwargs))


def validate_rules(options: Mapping[str, Any], task: Task[..., Any] | None = None) -> None:
    """Raise InvalidTask if a rule is malformed or, given a task, doesn't fit its parameters."""
    for option in RULE_OPTIONS:
        rule = options.get(option)
        if rule is None or callable(rule):
            continue
        text = rule.name if isinstance(rule, FixedName) else rule
        if not isinstance(text, str) or not text:
            raise InvalidTask(
                f"a task's {option} must be a non-empty str or a function, got {text!r}"
            )
        if not isinstance(rule, FixedName):
            _validate_template(option, rule, task)


def to_plain_string(value: Any) -> Any:
    """Convert an instance of a str subclass, such as an enum member. Other values are unchanged."""
    if isinstance(value, str):
        return str.__str__(value)  # str() may give an enum member's name instead of its value.
    return value


def get_template_values(
    task: Task[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]
) -> dict[str, Any]:
    """Return a call's arguments by parameter name, including the defaults."""
    if task.takes_context:
        args = [None, *args]
    names = _get_plain_parameters(task.func)
    # bind() is slow, and is only needed for defaults, special parameters and errors.
    if names and len(args) + len(kwargs) == len(names):
        values = dict(zip(names, args, strict=False))
        values.update(kwargs)
        if not kwargs or values.keys() == set(names):
            return values
    try:
        bound = get_cached_signature(task.func).bind(*args, **kwargs)
    except TypeError as error:
        text = f"the task {task.module_path} takes different arguments: {error}"
        raise TypeError(_add_remedy(text, task)) from None
    bound.apply_defaults()
    # `bound.arguments` nests the extra keywords under "kwargs". `bound.kwargs` has them by name.
    values = bound.kwargs | bound.arguments
    for name, parameter in bound.signature.parameters.items():
        if parameter.kind is parameter.VAR_POSITIONAL:
            values[name] = ExtraArguments(values[name])
    return values


@functools.lru_cache(maxsize=1024)
def _get_plain_parameters(function: Callable[..., Any]) -> tuple[str, ...]:
    """Return the parameters' names, or () unless each can be passed by position and by name."""
    parameters = get_cached_signature(function).parameters
    is_plain = all(item.kind is item.POSITIONAL_OR_KEYWORD for item in parameters.values())
    return tuple(parameters) if is_plain else ()


def _validate_template(option: str, template: str, task: Task[..., Any] | None) -> None:
    try:
        parts = list(string.Formatter().parse(template))
    except ValueError as error:
        raise InvalidTask(f"{option} {template!r} is not a valid format string: {error}") from error
    if task is None:
        return
    parameters = get_cached_signature(task.func).parameters
    has_var_kwargs = any(item.kind is item.VAR_KEYWORD for item in parameters.values())
    for _literal, field, _format_spec, _conversion in parts:
        if field is None:
            continue
        name = get_parameter_name(field)
        is_accepted = has_var_kwargs or name in parameters
        if not name.isidentifier() or not is_accepted:  # "{}" and "{0}" name no parameter.
            text = (
                f"{option} {template!r} uses {name!r}, which is not a parameter of"
                f" {task.module_path}"
            )
            raise InvalidTask(_add_remedy(text, task))


def _add_remedy(text: str, task: Task[..., Any]) -> str:
    return f"{text}. {DECORATOR_REMEDY}" if is_decorated(task.func) else text
