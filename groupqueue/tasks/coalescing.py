"""The `coalesce` and `window` options. Without a `group`, equal calls share a generated one."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from functools import partial
from inspect import Parameter, iscoroutinefunction
from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.utils.crypto import salted_hmac

from groupqueue.common.durations import to_seconds
from groupqueue.common.signatures import get_cached_signature
from groupqueue.core import validators
from groupqueue.core.display_names import TASK_TOPICS, get_name, to_label
from groupqueue.core.generated_groups import COALESCE_PREFIX, generate_group
from groupqueue.exceptions import ConfigurationError
from groupqueue.handlers.argument_types import Arguments, find_types
from groupqueue.registry import tasks as task_registry
from groupqueue.tasks.arguments import to_plain_json, to_received
from groupqueue.tasks.compat import InvalidTask, Task
from groupqueue.tasks.concurrency import CONCURRENCY_OPTIONS

COALESCING_OPTIONS = ("coalesce", "window")


def get_coalescing_group(
    task: Task[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]
) -> str:
    """Return the group that a task's equal calls share. Every release must give the same name."""
    arguments = _name_arguments(task, args, kwargs)
    no_arguments = _name_arguments(task, args=(), kwargs={}) if task.takes_context else {}
    has_only_defaults = arguments == no_arguments
    if has_only_defaults:
        # There are no arguments to hide. Without a digest, a schedule also keeps its group if
        # SECRET_KEY changes.
        return generate_group(COALESCE_PREFIX, task.module_path)
    digest = _sign(task.module_path, _to_canonical_json(arguments))
    return generate_group(COALESCE_PREFIX, f"{task.module_path}:{digest}")


def has_equal_arguments(task: Task[..., Any], first: Any, second: Any) -> bool:
    """Return whether two payloads would call this process's version of a task with equal arguments.

    Sharing a generated group doesn't prove that. Its name leaves out the arguments that had their
    default values when the call was enqueued, and an operator may have edited the call since.
    """
    if repr(first) == repr(second):  # The common case. Not ==, for which True equals 1.
        return True
    try:
        return _describe_call(task, first) == _describe_call(task, second)
    except Exception:  # A malformed call reports its error when it runs.
        return False


def get_window_ms(options: Mapping[str, Any]) -> int:
    """Return the length of a task's window, or 0."""
    return round(float(to_seconds(options.get("window", 0))) * 1000)


def declare_window(task: Task[..., Any], options: Mapping[str, Any]) -> None:
    """Let this process find the windows that other workers have opened for a task."""
    if "window" in options:
        sync_topic, async_topic = TASK_TOPICS
        topic = async_topic if iscoroutinefunction(task.func) else sync_topic
        name = get_name(topic, {"task": task.module_path})
        task_registry.windows_ms[to_label(topic, name)] = get_window_ms(options)


def get_overruled_by_coalescing(
    entries: Sequence[Mapping[str, Any]], own: Mapping[str, Any]
) -> Sequence[str]:
    """Return which options of the matching TASK_OPTIONS patterns don't apply to a task.

    `entries` are the patterns' options, lowest precedence first. `own` are the task's own options.

    With a group, coalescing discards calls that have other arguments. That must not happen by
    accident, so a pattern only causes it if a single entry sets both `group` and `coalesce`.
    Coalescing can't be combined with `concurrency` at all.
    """
    if own.get("coalesce"):
        return ("group", *CONCURRENCY_OPTIONS)
    if "coalesce" in own:  # The task turns it off.
        return COALESCING_OPTIONS

    patterns_coalesce = False
    has_unrelated_group = False  # Whether the group comes from an entry without `coalesce`.
    for entry in entries:
        if "coalesce" in entry:
            patterns_coalesce = entry["coalesce"]
        if "group" in entry:
            has_unrelated_group = entry["group"] is not None and not entry.get("coalesce")
    if not patterns_coalesce:
        return COALESCING_OPTIONS  # A pattern's `window` would be invalid on its own.

    has_own_group = any(own.get(name) is not None for name in ("group", *CONCURRENCY_OPTIONS))
    if has_own_group or has_unrelated_group:
        return COALESCING_OPTIONS
    return CONCURRENCY_OPTIONS  # The patterns' `coalesce` applies, so their limit can't.


def validate_coalescing(where: str, options: Mapping[str, Any], *, is_merged: bool) -> None:
    """Raise InvalidTask if `coalesce` or `window` is invalid, or doesn't fit the other options.

    Until the options are merged with TASK_OPTIONS, `window` may lack `coalesce`.
    """
    coalesce = options.get("coalesce")
    window = options.get("window")
    try:
        if coalesce is not None:
            validators.boolean("coalesce", coalesce)
        if window is not None:
            validators.seconds("window", window)
    except ConfigurationError as error:
        raise InvalidTask(f"{where}: {error}") from None
    if is_merged and window is not None and not coalesce:
        raise InvalidTask(
            f"{where}: window={window!r} requires coalesce=True. To run every call, remove window."
            " In a group, coalesce runs only the newest waiting call, whatever its arguments"
        )
    if coalesce and any(options.get(name) is not None for name in CONCURRENCY_OPTIONS):
        raise InvalidTask(
            f"{where}: coalesce cannot be combined with concurrency or concurrency_key. Equal calls"
            " already run one at a time. To limit all calls of the task, give it its own queue"
            " that only one worker process serves. That worker's --concurrency is the limit"
        )


def _sign(path: str, text: str) -> str:
    """Return a keyed digest, so that arguments can't be guessed from the name of their group."""
    sign = partial(salted_hmac, COALESCE_PREFIX + path, text, algorithm="sha256")
    try:
        signature = sign()
    except ImproperlyConfigured:  # A project without SECRET_KEY has no admin either.
        signature = sign(secret="")
    return signature.hexdigest()[:32]


def _describe_call(task: Task[..., Any], payload: Any) -> object:
    args, kwargs = Arguments.from_payload(payload).restore()
    arguments = _name_arguments(task, args, kwargs)
    return _to_canonical_json(arguments), find_types(arguments)


def _name_arguments(task: Task[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> object:
    """Return the arguments by name. Defaults are left out, so a new parameter changes no group."""
    signature = get_cached_signature(task.func)
    context = [None] if task.takes_context else []
    try:
        bound = signature.bind_partial(*context, *args, **kwargs)
    except TypeError:  # A decorator may take other arguments than the function that it wraps.
        return [args, kwargs]
    return {
        name: value
        for name, value in bound.arguments.items()
        if not _is_default(value, signature.parameters[name])
    }


def _is_default(value: Any, parameter: Parameter) -> bool:
    if parameter.default is Parameter.empty:
        return False
    try:
        has_equal_json = _to_canonical_json(value) == _to_canonical_json(parameter.default)
    except (TypeError, ValueError):  # The default can't be stored, so no argument equals it.
        return False
    if not has_equal_json:
        return False
    return bool(find_types(to_received(value)) == find_types(to_received(parameter.default)))


def _to_canonical_json(value: Any) -> str:
    """Return a value's JSON without its types, so a UUID and its string have the same group."""
    return json.dumps(_canonicalize(to_plain_json(value)), sort_keys=True)


def _canonicalize(value: Any) -> Any:
    """Make equivalent JSON values identical: 1.0 becomes 1."""
    if isinstance(value, dict):
        return {key: _canonicalize(item) for key, item in value.items()}
    if isinstance(value, list):
        return [_canonicalize(item) for item in value]
    if isinstance(value, float) and value.is_integer():
        return int(value)
    return value
