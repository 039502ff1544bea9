"""Combine a task's options from its decorator, TASK_OPTIONS and `using()`.

There are four sources, and later ones take precedence:

1. The TASK_OPTIONS entries whose wildcard *pattern* matches the task, shortest pattern first.
2. The *declared* options, which were passed to the decorator.
3. The TASK_OPTIONS entry for the task's *exact* path.
4. The *changes* made to a copy of the task, by `using()` or `dataclasses.replace()`.

A task's fields hold both 2 and 4. To tell them apart, the declared options are also stored on the
task's function.
"""

from __future__ import annotations

import pkgutil
from collections.abc import Callable, Mapping
from fnmatch import fnmatchcase
from typing import Any

from django.db import DEFAULT_DB_ALIAS, connections

from groupqueue import conf
from groupqueue.conf import handler_options
from groupqueue.conf.handler_options import HandlerOptions, merge_options, parse_options
from groupqueue.conf.schema import TASK_KEYS
from groupqueue.core.message_options import build_envelope_options
from groupqueue.core.messages import Outgoing
from groupqueue.exceptions import ConfigurationError, HandlerError, InvalidMessage
from groupqueue.handlers import Handler
from groupqueue.registry import discover
from groupqueue.registry import tasks as task_registry
from groupqueue.tasks.coalescing import COALESCING_OPTIONS, get_overruled_by_coalescing
from groupqueue.tasks.compat import InvalidTask, Task
from groupqueue.tasks.concurrency import (
    CONCURRENCY_OPTIONS,
    get_overruled_by_concurrency,
)
from groupqueue.tasks.name_rules import RULE_OPTIONS, DerivedGroup, FixedName

HANDLER_OPTIONS = tuple(
    name for name in handler_options.OPTIONS if name not in handler_options.QUEUE_AND_HANDLER_ONLY
)
"""The options that a worker reads from its own code and settings, not from the message."""
OPTIONS = (
    "queue_name",
    "group",
    "dedup_key",
    "expires_in",
    "result_retention",
    *CONCURRENCY_OPTIONS,
    *COALESCING_OPTIONS,
    *HANDLER_OPTIONS,
)
INTERNAL_FIELDS = ("_chosen", "_derived_group", "_generated_group")
"""The fields of `GroupTask` that aren't options."""

_DECLARED = "_groupqueue_options"
"""The attribute of a task's function that holds `{the task's path: its declared options}`."""
_once_databases: set[str] = set()
"""The database aliases of the tasks that are declared with `once`."""
_time_limited_tasks: dict[str, Task[..., Any]] = {}
"""The tasks that are declared with `max_block`, by path."""


def get_own_options(task: Task[..., Any]) -> dict[str, Any]:
    """Return the options that are set on a task object."""
    options = {}
    for name in OPTIONS:
        value = getattr(task, name, None)
        if value is not None:
            options[name] = value
    return options


def get_declared_options(task: Task[..., Any]) -> Mapping[str, Any]:
    """Return the options that were passed to a task's decorator."""
    # While a task is being declared, its function has no stored options yet.
    return getattr(task.func, _DECLARED, {}).get(task.module_path) or get_own_options(task)


def record_declaration(task: Task[..., Any]) -> None:
    """Store a task's options on its function when the task is first declared.

    This preserves the options if another package rebuilds the task from Django's standard fields.
    It also works for wrapped functions, because `functools.wraps` copies attributes.
    """
    options = get_own_options(task)
    attributes = vars(task.func)
    is_first_declaration = task.module_path not in attributes.get(_DECLARED, {})
    if is_first_declaration:
        # Assign a new dict, because a wrapper shares the old dict with the function that it wraps.
        attributes[_DECLARED] = {task.module_path: options}
        queue = get_options(task, task.backend).get("queue_name", task.queue_name)
        task_registry.record(task.module_path, task.func, queue)
    if has_time_limit(options):
        _time_limited_tasks.setdefault(task.module_path, task)
    once = options.get("once")
    if once:
        _once_databases.add(get_once_database(once, task.backend))


def get_options(task: Task[..., Any], alias: str) -> dict[str, Any]:
    """Return the options that apply to a task on a backend."""
    path = task.module_path
    own = get_own_options(task)
    declared = get_declared_options(task)
    derived = _get_derived_group(task)
    if derived is None:
        changes = _find_changes(task, own, declared)
        return apply_settings(path, alias, declared, **changes)

    # This is `result.task`, whose `group` is the name for one call, such as "order:7". A new call
    # has other arguments, so go back to the rule, such as "order:{id}". A result that was read from
    # Redis doesn't know its rule, and uses the task's current rule. Without either, keep the name.
    del own["group"]
    changes = _find_changes(task, own, declared)
    current_rule = apply_settings(path, alias, declared).get("group")
    changes["group"] = derived.rule or current_rule or FixedName(derived.name)
    return apply_settings(path, alias, declared, **changes)


def apply_settings(
    path: str, alias: str, declared: Mapping[str, Any], **changes: Any
) -> dict[str, Any]:
    """Merge a task's declared options and its changes with TASK_OPTIONS, by precedence."""
    entries = conf.task_options(alias).task_options
    exact = entries.get(path, {})
    if declared.get("queue_name") == "default":  # Django's default, which patterns override.
        declared = {name: value for name, value in declared.items() if name != "queue_name"}

    options = _get_pattern_options(path, entries, own={**declared, **exact, **changes})
    options = merge_options(options, declared)
    if "coalesce" in exact and not exact["coalesce"]:
        options.pop("window", None)  # The declared window would be invalid without coalescing.
    options = merge_options(options, exact)
    options.update(changes)
    return {name: value for name, value in options.items() if value is not None}


def has_own_concurrency(task: Task[..., Any], alias: str) -> bool:
    """Return whether a task has a limit that doesn't come from a pattern in TASK_OPTIONS."""
    exact = conf.task_options(alias).task_options.get(task.module_path, {})
    if "concurrency" in exact:
        return exact["concurrency"] is not None
    return getattr(task, "concurrency", None) is not None


def lets_group_continue(queue: str, options: Mapping[str, Any]) -> bool:
    """Return whether the project has chosen that a task's group continues if it fails for good."""
    on_exhausted = options.get("on_exhausted") or conf.get_config(queue).policy.on_exhausted
    return on_exhausted == "dead_letter"


def validate_options(where: str, options: Mapping[str, Any]) -> None:
    """Raise InvalidTask if an option is invalid, apart from those that select the group."""
    try:
        _validate_message_options(options)
        if select_handler_options(options):
            parse_handler_options(where, options)
        retention = options.get("result_retention")
        if retention is not None:
            TASK_KEYS["RESULT_RETENTION"].check("result_retention", retention)
    except (ConfigurationError, InvalidMessage) as error:
        reason = str(error).removeprefix(f"{where}: ")
        raise InvalidTask(f"{where}: {reason}") from None
    except HandlerError as error:
        raise InvalidTask(str(error)) from None


def parse_handler_options(where: str, options: Mapping[str, Any]) -> HandlerOptions:
    """Parse the options that workers apply, or raise HandlerError or InvalidTask."""
    selected = _import_error_classes(where, select_handler_options(options))
    return parse_options(selected, lambda name: f"{where}: @task({name}=…)")


def select_handler_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the subset of options that workers apply."""
    return {name: options[name] for name in HANDLER_OPTIONS if options.get(name) is not None}


def build_variant(
    handler: Handler[Any],
    name: str,
    function: Callable[..., Any],
    alias: str,
    options: Mapping[str, Any],
) -> Handler[Any]:
    """Create the handler for one task."""
    once = options.get("once")
    if once:
        options = {**options, "once": get_once_database(once, alias)}
    return handler.variant(name, function, parse_handler_options(name, options))


def get_once_database(once: Any, alias: str) -> Any:
    """Return the database alias that a task's `once` option selects on a backend."""
    if once is True:
        return conf.task_options(alias).database or DEFAULT_DB_ALIAS
    return once


def find_once_databases() -> list[str]:
    """Return the databases used by `once` tasks, for outbox and inbox maintenance."""
    if not conf.has_outbox():
        return []
    discover()  # Importing the tasks fills `_once_databases`.
    configured = [
        get_once_database(options["once"], alias)
        for alias in conf.task_backends(include_subclasses=True)
        for options in conf.task_options(alias).task_options.values()
        if options.get("once")
    ]
    return [alias for alias in connections if alias in _once_databases or alias in configured]


def has_time_limit(options: Mapping[str, Any]) -> bool:
    """Return whether the options set `max_block`, either directly or in `on_error`."""
    if options.get("max_block"):
        return True
    on_error = options.get("on_error")
    if not isinstance(on_error, Mapping):
        return False
    policies = [policy for policy in on_error.values() if isinstance(policy, Mapping)]
    return any(policy.get("max_block") for policy in policies)


def find_time_limited_tasks() -> list[Task[..., Any]]:
    """Return the tasks that are declared with `max_block`."""
    discover()
    return list(_time_limited_tasks.values())


def _find_changes(
    task: Task[..., Any], own: Mapping[str, Any], declared: Mapping[str, Any]
) -> dict[str, Any]:
    """Return those of a task's own options that were passed to `using()`, or aren't as declared."""
    chosen = getattr(task, "_chosen", {})
    changes: dict[str, Any] = {}
    for name, value in own.items():
        # Compare the values, because dataclasses.replace() may have changed the field since.
        is_from_using = value == chosen.get(name)
        if is_from_using and name in RULE_OPTIONS:
            changes[name] = FixedName(value)  # using() takes a literal name, not a format string.
        elif is_from_using or value != declared.get(name):
            changes[name] = value
    return changes


def _get_pattern_options(
    path: str, entries: Mapping[str, Mapping[str, Any]], own: Mapping[str, Any]
) -> dict[str, Any]:
    """Merge the patterns that match a task, leaving out what conflicts with its `own` options."""
    options: dict[str, Any] = {}
    matching = []
    for pattern in sorted(entries, key=len):
        if pattern != path and fnmatchcase(path, pattern):
            matching.append(entries[pattern])
            options = merge_options(options, entries[pattern])
    for name in get_overruled_by_coalescing(matching, own):
        options.pop(name, None)
    for name in get_overruled_by_concurrency(options, own):
        options.pop(name, None)
    return options


def _get_derived_group(task: Task[..., Any]) -> DerivedGroup | None:
    """Return how a result's task got its group, unless `group` has been replaced since."""
    derived: DerivedGroup | None = getattr(task, "_derived_group", None)
    if derived is not None and derived.name == getattr(task, "group", None):
        return derived
    return None


def _validate_message_options(options: Mapping[str, Any]) -> None:
    """Apply the checks of `publish()` to `dedup_key` and `expires_in`, using a dummy message."""
    key = options.get("dedup_key")
    if callable(key):
        key = None  # Its result is validated on each call.
    expires_in = options.get("expires_in")
    if key is not None or expires_in is not None:
        message = Outgoing("", None, group=None, dedup_key=key, expires_in=expires_in)
        build_envelope_options(message, b"", default_dedup_window=1, aware_only=False)


def _import_error_classes(where: str, options: dict[str, Any]) -> dict[str, Any]:
    """Import the exception classes that `on_error` lists as dotted paths.

    Paths are supported because a settings module cannot import models.
    """
    if not isinstance(options.get("on_error"), Mapping):
        return options
    policies = {}
    for key, policy in options["on_error"].items():
        try:
            error_class = pkgutil.resolve_name(key) if isinstance(key, str) else key
        except (AttributeError, ImportError, ValueError) as error:
            raise InvalidTask(
                f"{where}: on_error takes exception classes or their dotted paths, but {key!r}"
                f" cannot be imported: {error}"
            ) from error
        policies[error_class] = policy
    return options | {"on_error": policies}
