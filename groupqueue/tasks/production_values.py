"""Compare the values in ImmediateBackend with those in a worker, and apply STRICT.

In production, arguments and return values pass through the queue's codec, which may convert or
reject them. With STRICT, ImmediateBackend does the same. Otherwise, it warns about the difference.
"""

from __future__ import annotations

import logging
import warnings
from typing import Any

from groupqueue import conf
from groupqueue.core.message_validation import validate_group
from groupqueue.exceptions import ConfigurationError, UnknownQueue
from groupqueue.handlers.argument_types import Arguments
from groupqueue.tasks.arguments import describe_argument
from groupqueue.tasks.compat import Task, normalize_json
from groupqueue.tasks.serialization import TOPIC, MessageBuilder, add_task_name
from groupqueue.tasks.stored_results import encode_value

log = logging.getLogger("groupqueue")

_CONVERTED = "is converted: dict keys become strings, and other values become plain JSON types"


def check_arguments(task: Task[..., Any], arguments: Arguments) -> Arguments:
    """Return the arguments to call a task with. With STRICT, they are those that a worker gets."""
    is_strict = conf.task_options(task.backend).strict
    try:
        _validate_queue(task)
        group = getattr(task, "group", None)
        if isinstance(group, str):
            validate_group(str(group))
        payload = MessageBuilder(task, options={}).build_payload(task, arguments)
        stored = _round_trip(task, payload)
    except Exception as error:  # A custom codec can raise anything.
        if is_strict:
            add_task_name(error, task)
            raise
        _warn(task, f"enqueuing {task.module_path} raises {type(error).__name__}: {error}")
        return arguments
    if is_strict:
        return Arguments.from_payload(stored)
    for index, value in enumerate(arguments.args):
        if not _is_same(value, stored["args"][index]):
            _warn(task, f"{describe_argument(task, index)} {_CONVERTED}")
    for name, value in arguments.kwargs.items():
        if not _is_same(value, stored["kwargs"][name]):
            _warn(task, f"{describe_argument(task, name)} {_CONVERTED}")
    return arguments


def get_worker_arguments(task: Task[..., Any], arguments: Arguments) -> Arguments:
    """Return the arguments that a worker gets, or raise the error that enqueuing them would."""
    try:
        payload = MessageBuilder(task, options={}).build_payload(task, arguments)
        return Arguments.from_payload(_round_trip(task, payload))
    except Exception as error:  # A custom codec can raise anything.
        add_task_name(error, task)
        raise


def get_worker_value(task: Task[..., Any], value: Any) -> Any:
    """Return the return value that a worker stores, which is None if it can't be stored."""
    try:
        return _round_trip(task, value)
    except Exception:  # A custom codec can raise anything.
        return None


def check_return_value(task: Task[..., Any], value: Any) -> Any:
    """Return the value for a task's result. With STRICT, it is the value that a worker stores."""
    try:
        stored = _round_trip(task, value)
        warning = _CONVERTED
    except Exception:  # As in a worker, the task still succeeds.
        stored = None
        warning = "cannot be stored, and is replaced with None"
    options = conf.task_options(task.backend)
    if options.strict:
        return stored

    try:
        is_same = _is_same(normalize_json(value), stored)  # Django's backend normalises the value.
    except (TypeError, ValueError, RecursionError):
        # Django would fail a task that succeeds in a worker. With EAGER, enqueue() would raise.
        if options.eager:
            return stored
        is_same = False
    if not is_same:
        _warn(task, f"the return value of {task.module_path} {warning}")
    return value


def _validate_queue(task: Task[..., Any]) -> None:
    try:
        conf.get_config(task.queue_name)
    except UnknownQueue:
        raise
    except ConfigurationError:
        pass  # Test settings may omit GROUPQUEUE.


def _round_trip(task: Task[..., Any], value: Any) -> Any:
    config = conf.get_config_or_default(task.queue_name)
    return config.codec.decode(encode_value(TOPIC, config, value)).payload


def _is_same(first: Any, second: Any) -> bool:
    """Compare values and their types, since an enum member equals its value."""
    if type(first) is not type(second):
        return False
    if isinstance(first, dict):
        # Compare the keys and the values as one list.
        first = [*first.keys(), *first.values()]
        second = [*second.keys(), *second.values()]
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
    except RuntimeWarning:  # Even with -W error, only STRICT may fail a test.
        log.warning("%s", text, extra={"action": "task_value_differs"})
