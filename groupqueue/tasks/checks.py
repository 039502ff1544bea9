"""System checks for tasks and their options."""

from __future__ import annotations

import contextlib
import os
import sys
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from inspect import ismethod
from typing import Any, NamedTuple

from django.core import checks

from groupqueue import conf, registry
from groupqueue.checks import TAG, get_retry_warnings
from groupqueue.core.validators import reject_unknown_keys
from groupqueue.exceptions import ConfigurationError, GroupQueueError, HandlerError, UnknownTask
from groupqueue.registry import tasks as task_registry
from groupqueue.registry.discovery import may_import
from groupqueue.tasks.coalescing import validate_coalescing
from groupqueue.tasks.compat import InvalidTask
from groupqueue.tasks.concurrency import validate_concurrency
from groupqueue.tasks.loading import load_task
from groupqueue.tasks.name_rules import validate_rules
from groupqueue.tasks.name_templates import get_shape
from groupqueue.tasks.options import (
    OPTIONS,
    apply_settings,
    find_time_limited_tasks,
    get_options,
    has_time_limit,
    lets_group_continue,
    parse_handler_options,
    validate_options,
)
from groupqueue.tasks.routing import resolve_queue
from groupqueue.tasks.schedules import find_schedules

MAX_NAMED_TASKS = 5


class _Step(NamedTuple):
    """A declared task, after TASK_OPTIONS has been applied."""

    path: str
    queue: conf.QueueConfig
    options: Mapping[str, Any]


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
    """Check for scheduled tasks that workers can't run (W016). `enqueue()` checks the others."""
    messages: list[checks.CheckMessage] = []
    if not may_import():
        return messages
    registry.discover()
    queues = () if conf.get_errors() else conf.configured_queues()  # See E001.
    for schedule in find_schedules():
        if queues and schedule.queue not in queues:
            text = (
                f"A schedule cannot run: {schedule.topic} uses queue {schedule.queue!r}, which is"
                " not defined in GROUPQUEUE"
            )
            hint = f"Set its queue_name to one of: {', '.join(queues)}."
            messages.append(checks.Warning(text, hint=hint, id=f"{TAG}.W016"))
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


@checks.register(TAG)
def check_task_steps(**_kwargs: Any) -> list[checks.CheckMessage]:
    """Check for options with which a step doesn't run, or isn't waited for (W021 to W023)."""
    messages: list[checks.CheckMessage] = []
    if not may_import():
        return messages
    registry.discover()
    by_group = defaultdict(list)
    by_key = defaultdict(list)
    for step in _find_steps():
        group = _identify_group(step.options.get("group"))
        if group:
            by_group[group].append(step)
        if key := _identify_rule(step.options.get("dedup_key")):
            scope = group if step.queue.shards.setting > 1 else None  # Where keys are compared.
            by_key[step.queue.name, scope, key].append(step)
    for steps in by_group.values():
        messages += _check_queues(steps)
        messages += _check_expiry(steps)
    return messages + [_describe_shared_key(steps) for steps in by_key.values() if len(steps) > 1]


def _find_steps() -> Iterator[_Step]:
    for path in sorted(task_registry.get_paths()):
        try:
            task = load_task(path)
            options = get_options(task, task.backend)
            validate_rules(options)
            queue = conf.get_config(resolve_queue(task, options).queue_name)
        except (GroupQueueError, InvalidTask):  # Another check or enqueue() reports this.
            continue
        yield _Step(path, queue, options)


def _identify_rule(rule: object) -> object:
    """Return a value that is equal for rules that give the same names, or None without a rule."""
    if isinstance(rule, str):
        return get_shape(rule)
    # A function is only known to agree with itself. Each access to a method creates a new object.
    return rule if rule is None or ismethod(rule) else id(rule)


def _identify_group(rule: object) -> object:
    # Without a word, as in "{order}" and "{user}", only the fields say what a group stands for.
    if isinstance(rule, str) and not any(map(str.isalnum, get_shape(rule))):
        return rule
    return _identify_rule(rule)


def _check_queues(steps: Sequence[_Step]) -> Iterator[checks.CheckMessage]:
    by_queue = defaultdict(list)
    for step in steps:
        by_queue[step.queue.name].append(step)
    if len(by_queue) > 1:
        places = [f"{_name_tasks(tasks)} on {queue!r}" for queue, tasks in by_queue.items()]
        yield checks.Warning(
            f"Tasks with {_describe_option(steps[0], 'group')} use different queues, so they don't"
            f" wait for each other, even if one fails: {'; '.join(places)}",
            hint="Give them the same queue_name, also in TASK_OPTIONS. A step can then enqueue a"
            " task without that group on the other queue. If they are independent, rename one"
            " group. Let waiting calls finish first, because new ones won't wait for them.",
            id=f"{TAG}.W021",
        )


def _check_expiry(steps: Sequence[_Step]) -> Iterator[checks.CheckMessage]:
    for step in steps:
        if "expires_in" not in step.options or lets_group_continue(step.queue.name, step.options):
            continue
        if others := [other for other in steps if other is not step]:
            yield checks.Warning(
                f"{step.path} has expires_in, and shares {_describe_option(step, 'group')} with"
                f" {_name_tasks(others)}. If it expires, even after failed attempts, any later"
                " steps run without it",
                hint="For a deadline that halts the group, use retry_for instead. If no step"
                " depends on this task, add on_exhausted='dead_letter'.",
                id=f"{TAG}.W023",
            )


def _describe_shared_key(steps: Sequence[_Step]) -> checks.CheckMessage:
    name = steps[0].path.rpartition(".")[2]
    rule = steps[0].options["dedup_key"]
    example = f", as in dedup_key={f'{name}-{rule}'!r}" if isinstance(rule, str) else ""
    return checks.Warning(
        f"The tasks {_name_tasks(steps)} share {_describe_option(steps[0], 'dedup_key')}. If one"
        " has used a key, another's call with that key never runs, and its group continues"
        " without it",
        hint=f"Start each key with its task's name{example}. Old and new keys don't match, so a"
        " duplicate of a call from before that deploy can run.",
        id=f"{TAG}.W022",
    )


def _describe_option(step: _Step, option: str) -> str:
    rule = step.options[option]
    return f"{option}={rule!r}" if isinstance(rule, str) else f"one {option} function"


def _name_tasks(steps: Sequence[_Step]) -> str:
    names = ", ".join(step.path for step in steps[:MAX_NAMED_TASKS])
    omitted = len(steps) - MAX_NAMED_TASKS
    return f"{names} and {omitted} more" if omitted > 0 else names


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
