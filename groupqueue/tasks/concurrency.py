"""The `concurrency` option, which publishes a task's calls to a generated concurrent group."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from groupqueue.core.generated_groups import CONCURRENCY_PREFIX, generate_group
from groupqueue.core.message_options import MAX_WIDTH
from groupqueue.core.validators import invalid_value, validate_integer
from groupqueue.exceptions import InvalidMessage
from groupqueue.tasks.compat import InvalidTask, Task
from groupqueue.tasks.name_rules import apply_rule

CONCURRENCY_OPTIONS = ("concurrency", "concurrency_key")


def get_limited_group(
    task: Task[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any], options: Mapping[str, Any]
) -> str:
    """Return the group for a call of a task that has `concurrency`."""
    key = apply_rule(options.get("concurrency_key"), task, args, kwargs)
    if key is None:
        key = task.module_path
    if not isinstance(key, str) or not key:
        name = f"the concurrency_key of {task.module_path}"
        raise invalid_value(name, "a non-empty string", key, InvalidMessage)
    return generate_group(CONCURRENCY_PREFIX, key)


def get_overruled_by_concurrency(
    from_patterns: Mapping[str, Any], own: Mapping[str, Any]
) -> Sequence[str]:
    """Return which options from TASK_OPTIONS patterns don't apply, given a task's own options.

    `group` and `concurrency` exclude each other. A task's own limit overrules a pattern's group,
    and any group overrules a pattern's limit.
    """
    if own.get("concurrency") is not None:
        if from_patterns.get("concurrency") is not None:
            return ("group", "concurrency_key")  # That key belongs to the pattern's limit.
        return ("group",)
    merged = {**from_patterns, **own}
    if merged.get("group") is not None:
        return CONCURRENCY_OPTIONS  # A pattern must not make ordered calls concurrent.
    if merged.get("concurrency") is None:
        return ("concurrency_key",)  # A key without a limit would be invalid.
    return ()


def validate_concurrency(where: str, options: Mapping[str, Any], *, is_merged: bool) -> None:
    """Raise InvalidTask if the limit is invalid, or doesn't fit the other options.

    Until the options are merged with TASK_OPTIONS, a key may lack its limit.
    """
    limit = options.get("concurrency")
    if limit is None and options.get("concurrency_key") is None:
        return
    if options.get("group") is not None:
        raise InvalidTask(
            f"{where}: group cannot be combined with concurrency or concurrency_key. Use group to"
            " run calls one at a time, in order. Use concurrency to limit how many run at once, in"
            " any order, and concurrency_key for a separate limit per tenant or object"
        )
    if limit is not None:
        validate_integer(f"{where}: concurrency", limit, 1, MAX_WIDTH, error=InvalidTask)
    elif is_merged:
        raise InvalidTask(
            f"{where}: concurrency_key requires concurrency, the number of calls with the same key"
            " that may run at once"
        )
