"""Compare the values in ImmediateBackend with those in a worker, and apply STRICT."""

from __future__ import annotations

import logging
import warnings
from collections.abc import Sequence
from typing import Any

from groupqueue import conf
from groupqueue.core.message_validation import validate_group
from groupqueue.tasks.compat import Task, normalize_json
from groupqueue.tasks.serialization import (
    TOPIC,
    add_task_name,
    describe_argument,
    encode_value,
    normalize_arguments,
    serialize_task,
)

log = logging.getLogger("groupqueue")

_CONVERTED = "is converted: dict keys become strings, and other values become plain JSON types"


def check_arguments(
    task: Task[..., Any], args: Sequence[Any], kwargs: dict[str, Any]
) -> tuple[list[Any], dict[str, Any]]:
    """Return the arguments to call a task with."""
    is_strict = conf.task_options(task.backend).strict
    args, kwargs = normalize_arguments(task, args, kwargs)
    try:
        if isinstance(group := getattr(task, "group", None), str):
            validate_group(str(group))
        stored = _round_trip(task, serialize_task(task, args, kwargs))
    except Exception as error:  # A custom codec can raise anything.
        if is_strict:
            add_task_name(error, task)
            raise
        _warn(task, f"enqueuing {task.module_path} raises {type(error).__name__}: {error}")
        return args, kwargs
    if is_strict:
        return stored["args"], stored["kwargs"]
    arguments: list[tuple[int | str, Any]] = [*enumerate(args), *kwargs.items()]
    for key, value in arguments:
        if not _is_same(value, stored["args" if isinstance(key, int) else "kwargs"][key]):
            _warn(task, f"{describe_argument(task, key)} {_CONVERTED}")
    return args, kwargs


def check_return_value(task: Task[..., Any], value: Any) -> Any:
    """Return the value to store in a task's result."""
    try:
        stored, difference = _round_trip(task, value), _CONVERTED
    except Exception:  # As in a worker, the task still succeeds.
        stored, difference = None, "cannot be stored, and is replaced with None"
    options = conf.task_options(task.backend)
    if options.strict:
        return stored
    try:
        if _is_same(normalize_json(value), stored):
            return value
    except (TypeError, ValueError, RecursionError):
        if options.eager:  # Django would fail a task that succeeds in a worker.
            return stored
    _warn(task, f"the return value of {task.module_path} {difference}")
    return value


def _round_trip(task: Task[..., Any], value: Any) -> Any:
    config = conf.get_config_or_default(task.queue_name)
    return config.codec.decode(encode_value(TOPIC, config, value)).payload


def _is_same(first: Any, second: Any) -> bool:
    """Compare values and their types, since an enum member equals its value."""
    if type(first) is not type(second):
        return False
    if isinstance(first, dict):
        first, second = [*first, *first.values()], [*second, *second.values()]
    if isinstance(first, list):
        return len(first) == len(second) and all(map(_is_same, first, second))
    return bool(first == second)


def _warn(task: Task[..., Any], difference: str) -> None:
    text = (
        f"In production, {difference}. To make ImmediateBackend do the same, set"
        f" TASKS[{task.backend!r}]['OPTIONS']['STRICT'] to True."
    )
    try:
        warnings.warn(text, RuntimeWarning, stacklevel=1)
    except RuntimeWarning:  # With -W error, raising would break tests that used to pass.
        log.warning("%s", text, extra={"action": "task_value_differs"})
