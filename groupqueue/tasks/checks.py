"""System checks for tasks and their options."""

from __future__ import annotations

import contextlib
import os
import sys
from collections import defaultdict
from collections.abc import Collection, Mapping
from typing import Any

from django.core import checks

from groupqueue import conf, registry
from groupqueue.checks import TAG, get_retry_warnings
from groupqueue.core.validators import reject_unknown_keys
from groupqueue.exceptions import ConfigurationError, HandlerError, UnknownTask
from groupqueue.registry import tasks as task_registry
from groupqueue.registry.discovery import may_import
from groupqueue.tasks.coalescing import validate_coalescing
from groupqueue.tasks.compat import InvalidTask
from groupqueue.tasks.concurrency import validate_concurrency
from groupqueue.tasks.loading import load_task
from groupqueue.tasks.name_rules import validate_rules
from groupqueue.tasks.options import (
    OPTIONS,
    apply_settings,
    find_time_limited_tasks,
    get_options,
    has_time_limit,
    parse_handler_options,
    validate_options,
)
from groupqueue.tasks.schedules import find_schedules


@checks.register(TAG)
def check_task_options(**_kwargs: Any) -> list[checks.CheckMessage]:
    """Check for invalid entries in TASK_OPTIONS (E008) and paths that are not tasks (W012)."""
    messages: list[checks.CheckMessage] = []
    for alias, backend in conf.task_backends(include_subclasses=True).items():
        try:
            entries = conf.task_options(alias).task_options
        except ConfigurationError:
            continue  # Reported by check_tasks or by the backend.
        for pattern, options in entries.items():
            where = f"TASKS[{alias!r}]['OPTIONS']['TASK_OPTIONS'][{pattern!r}]"
            allowed_queues = backend.get("QUEUES", ["default"])
            try:
                _validate_queue(where, options.get("queue_name"), allowed_queues)
                _validate_entry(where, alias, pattern, options)
            except (ConfigurationError, InvalidTask) as error:
                messages.append(checks.Error(str(error), id=f"{TAG}.E008"))
            except UnknownTask as error:
                hint = "Use a task's dotted path, or a pattern such as 'shop.*'."
                messages.append(checks.Warning(f"{where}: {error}", hint=hint, id=f"{TAG}.W012"))
    return messages


@checks.register(TAG)
def check_task_retry_limits(**_kwargs: Any) -> list[checks.CheckMessage]:
    """Check for a `max_block` that is never reached because the attempts run out first (W013)."""
    messages: list[checks.CheckMessage] = []
    if not may_import():  # `on_error` can refer to a class in a `tasks` module.
        return messages
    for alias, backend in conf.task_backends(include_subclasses=True).items():
        # The other checks report invalid options.
        with contextlib.suppress(ConfigurationError, HandlerError, InvalidTask):
            # An entry has no task to take the queue from, so assume the backend's first queue.
            queue = next(iter(backend.get("QUEUES") or ["default"]))
            for pattern, options in conf.task_options(alias).task_options.items():
                if has_time_limit(options):
                    merged = apply_settings(pattern, alias, declared={})
                    messages += _check_limits(pattern, queue, merged)
            for task in find_time_limited_tasks():
                if task.backend == alias:
                    merged = get_options(task, alias)
                    messages += _check_limits(task.module_path, task.queue_name, merged)
    return messages


@checks.register(TAG)
def check_scheduled_tasks(**_kwargs: Any) -> list[checks.CheckMessage]:
    """Check for scheduled tasks that workers can't load (W016). `enqueue()` checks the others."""
    messages: list[checks.CheckMessage] = []
    if not may_import():
        return messages
    registry.discover()
    for schedule in find_schedules():
        try:
            load_task(schedule.topic)
        except UnknownTask as error:
            messages.append(checks.Warning(f"A schedule cannot run: {error}", id=f"{TAG}.W016"))
    return messages


@checks.register(TAG)
def check_task_modules(**_kwargs: Any) -> list[checks.CheckMessage]:
    """Check for a file that declares its tasks again under another module name (W019)."""
    registry.discover()
    names_by_file = defaultdict(list)
    for name in sorted(task_registry.get_modules()):
        if file := getattr(sys.modules[name], "__file__", None):
            names_by_file[os.path.realpath(file)].append(name)
    return [
        checks.Warning(
            f"{file} is imported as {' and as '.join(map(repr, names))}, so each of its tasks"
            " exists under several names. Each name has its own schedule, concurrency limit,"
            " coalescing and TASK_OPTIONS",
            hint="Import the module by one name everywhere: the one that matches INSTALLED_APPS.",
            id=f"{TAG}.W019",
        )
        for file, names in names_by_file.items()
        if len(names) > 1
    ]


def _check_limits(name: str, queue: str, options: Mapping[str, Any]) -> list[checks.CheckMessage]:
    parsed = parse_handler_options(name, options)
    config = conf.get_config(options.get("queue_name", queue))
    policies = parsed.get_time_limited_policies(config.policy)
    return get_retry_warnings(f"task {name!r}", policies, config)


def _validate_queue(where: str, name: str | None, allowed: Collection[str]) -> None:
    if name is None:
        return
    is_configured = name in conf.configured_queues()
    if not is_configured or (allowed and name not in allowed):
        raise ConfigurationError(
            f"{where}: queue {name!r} must be in GROUPQUEUE, and in the backend's QUEUES unless"
            " that is empty"
        )


def _validate_entry(where: str, alias: str, pattern: str, options: Mapping[str, Any]) -> None:
    """Validate one entry of TASK_OPTIONS. `where` names it in error messages."""
    reject_unknown_keys(where, options, OPTIONS)
    if may_import():
        validate_options(where, options)
    else:  # Validating `on_error` would import its exception classes.
        validate_options(where, {**options, "on_error": None})
    validate_rules(options)
    validate_coalescing(where, options, is_merged=False)
    validate_concurrency(where, options, is_merged=False)
    has_wildcard = any(character in pattern for character in "*?[")
    if may_import() and not has_wildcard:
        _validate_with_task(where, alias, pattern, options)


def _validate_with_task(where: str, alias: str, path: str, options: Mapping[str, Any]) -> None:
    """Check that the entry for an exact path fits that task's parameters and other options."""
    try:
        task = load_task(path)
    except UnknownTask as error:
        # Declaring the task validates it with this entry, so the entry can break the import.
        if isinstance(error.__cause__, InvalidTask):
            raise error.__cause__ from None
        raise
    validate_rules(options, task)
    merged = get_options(task, alias)
    validate_coalescing(where, merged, is_merged=True)
    validate_concurrency(where, merged, is_merged=True)
