"""Redact a task's arguments by name, for `SHOW_PAYLOADS` functions."""

from __future__ import annotations

from inspect import Parameter
from typing import Any

from groupqueue.common.signatures import get_cached_signature, is_decorated
from groupqueue.exceptions import InvalidArgument, UnknownTask
from groupqueue.tasks.compat import Task
from groupqueue.tasks.loading import load_task

REDACTED = "…"


def redact_arguments(payload: Any, task: str, *names: str) -> Any:
    """Replace some arguments of a task with "…", whether they were passed by position or by name.

    Call this from a `SHOW_PAYLOADS` function. If the function has another decorator below `@task`,
    which could change the positions, all positional arguments are replaced. If a call no longer
    fits the function's parameters, all of its arguments are replaced. So are those of any task that
    can't be imported, because it may be this one under a former name.

    Args:
        payload: The payload of any message.
        task: The task's dotted path.
        *names: The parameters whose values to hide.

    Returns:
        A redacted copy of the payload, or the payload itself if it isn't a call of this task.

    Raises:
        UnknownTask: If the task can't be imported.
        InvalidArgument: If the task has no parameter with one of the names.
    """
    if not isinstance(task, str):
        raise InvalidArgument(f"task must be a dotted path, got {type(task).__name__}")
    # Load it for every payload, because a misspelled path would otherwise reveal the arguments.
    loaded = load_task(task)
    is_task_call = isinstance(payload, dict) and payload.keys() >= {"task", "args", "kwargs"}
    if not is_task_call:
        return payload
    try:
        called = load_task(payload["task"])  # A task that was moved may have several paths.
    except UnknownTask:
        return _redact_all(payload)
    if called.module_path != loaded.module_path:
        return payload
    _validate_names(loaded, names)
    args = payload["args"]
    kwargs = payload["kwargs"]
    if not _fits_signature(loaded, args, kwargs):
        return _redact_all(payload)
    return payload | {
        "args": _redact_positional(loaded, args, names),
        "kwargs": _redact_keywords(loaded, kwargs, names),
    }


def _validate_names(task: Task[..., Any], names: tuple[str, ...]) -> None:
    if not names or not all(isinstance(name, str) for name in names):
        raise InvalidArgument(f"names must be one or more strings, got {names!r}")
    if _get_kwargs_name(task):
        return  # It accepts any name.
    parameters = get_cached_signature(task.func).parameters
    for name in names:
        if name not in parameters:
            raise InvalidArgument(
                f"{task.module_path} has no parameter {name!r}; it has: {', '.join(parameters)}"
            )


def _fits_signature(task: Task[..., Any], args: list[Any], kwargs: dict[str, Any]) -> bool:
    context = [None] if task.takes_context else []
    try:
        get_cached_signature(task.func).bind(*context, *args, **kwargs)
    except TypeError:
        return False
    return True


def _redact_all(payload: dict[str, Any]) -> dict[str, Any]:
    return payload | {
        "args": [REDACTED] * len(payload["args"]),
        "kwargs": dict.fromkeys(payload["kwargs"], REDACTED),
    }


def _redact_positional(task: Task[..., Any], args: list[Any], names: tuple[str, ...]) -> list[Any]:
    if is_decorated(task.func):  # A decorator could change the positions.
        return [REDACTED] * len(args)
    parameters = list(get_cached_signature(task.func).parameters.values())
    position = 1 if task.takes_context else 0
    redacted = []
    for value in args:
        parameter = parameters[position]
        redacted.append(REDACTED if parameter.name in names else value)
        if parameter.kind != Parameter.VAR_POSITIONAL:  # `*args` takes all remaining values.
            position += 1
    return redacted


def _redact_keywords(
    task: Task[..., Any], kwargs: dict[str, Any], names: tuple[str, ...]
) -> dict[str, Any]:
    if _get_kwargs_name(task) in names:
        return dict.fromkeys(kwargs, REDACTED)
    return {name: REDACTED if name in names else value for name, value in kwargs.items()}


def _get_kwargs_name(task: Task[..., Any]) -> str | None:
    """Return the name of the function's `**` parameter, if it has one."""
    for parameter in get_cached_signature(task.func).parameters.values():
        if parameter.kind == Parameter.VAR_KEYWORD:
            return parameter.name
    return None
