"""The schedules of tasks that are declared with `cron` or `every`."""

from __future__ import annotations

import logging
import sys
from dataclasses import replace
from typing import Any, NamedTuple, cast

from django.dispatch import receiver
from django.utils.timezone import get_default_timezone_name

from groupqueue import conf, signals
from groupqueue.common.signatures import get_signature
from groupqueue.core.periodic_schedules import SCHEDULE_OPTIONS, Schedule, build_schedule
from groupqueue.exceptions import ConfigurationError
from groupqueue.handlers.argument_types import Arguments
from groupqueue.registry.discovery import is_startup_import
from groupqueue.registry.tasks import task_tick_published
from groupqueue.tasks.coalescing import get_coalescing_group
from groupqueue.tasks.compat import InvalidTask, Task, task_backends, task_enqueued
from groupqueue.tasks.concurrency import get_limited_group
from groupqueue.tasks.copying import copy_task
from groupqueue.tasks.name_rules import apply_rule, to_plain_string
from groupqueue.tasks.options import get_options, has_own_concurrency, validate_options
from groupqueue.tasks.routing import resolve_queue
from groupqueue.tasks.serialization import MessageBuilder, deserialize_task
from groupqueue.tasks.stored_results import NEW_RECORD, build_result

log = logging.getLogger("groupqueue")


class _ScheduledTask(NamedTuple):
    task: Task[..., Any]
    schedule: Schedule


_declared: dict[str, _ScheduledTask] = {}
"""The tasks that have a schedule, by path."""


def declare_schedule(task: Task[..., Any], alias: str) -> None:
    """Register a task's schedule, if any, or raise InvalidTask. `using()` doesn't change it."""
    path = task.module_path
    schedule_options = _get_schedule_options(task)
    if not schedule_options:
        return
    existing = _declared.get(path)
    # A copy of the task has the same function. After a module is reloaded, the function is new.
    if existing is not None and existing.task.func is task.func:
        if schedule_options != _get_schedule_options(existing.task):
            raise InvalidTask(
                f"{path} already has a schedule: declare another task that calls this one"
            )
        return

    options = get_options(task, alias)
    if not has_own_concurrency(task, alias):
        options.pop("concurrency", None)  # A pattern in TASK_OPTIONS must not let ticks overlap.
    schedule = _build_task_schedule(resolve_queue(task, options), schedule_options, options)
    _declared[path] = _ScheduledTask(task, schedule)
    if not is_startup_import():
        log.warning(
            "Task %r has a schedule, but workers may not import its module. Define or import"
            " it in an app's tasks module",
            path,
            extra={"action": "schedule_outside_tasks", "topic": path},
        )


def find_schedules() -> list[Schedule]:
    """Return the schedules that workers run."""
    return [
        schedule
        for task, schedule in list(_declared.values())
        if task.func.__module__ in sys.modules  # Otherwise, its import failed halfway.
        and task.backend in task_backends
        and getattr(task.get_backend(), "supports_schedules", False)
    ]


def _get_schedule_options(task: Task[..., Any]) -> dict[str, Any]:
    values = {name: getattr(task, name, None) for name in SCHEDULE_OPTIONS}
    return {name: value for name, value in values.items() if value is not None}


def _build_task_schedule(
    task: Task[..., Any], schedule_options: dict[str, Any], options: dict[str, Any]
) -> Schedule:
    """Return a task's schedule, including the message to publish on each tick."""
    validate_options(task.module_path, options)
    named_group, generated_group = _resolve_tick_groups(task, options)
    schedule = _parse_schedule(task, schedule_options | {"group": named_group})
    if generated_group:
        schedule = replace(schedule, group=generated_group)
    else:  # Without a named group, the schedule has defaulted to the task's path.
        task = copy_task(task, group=to_plain_string(schedule.group))
    # Ticks don't use the dedup key, so don't apply its rule, which may need arguments.
    builder = MessageBuilder(task, options | {"dedup_key": None})
    message = builder.build(task, Arguments([], {}), schedule.group)
    result_ms = builder.get_record_ms(message)
    return replace(schedule, priority=message.priority, message=message, result_ms=result_ms)


def _resolve_tick_groups(
    task: Task[..., Any], options: dict[str, Any]
) -> tuple[str | None, str | None]:
    """Return the named and the generated group of a call without arguments. Either may be None.

    Raise InvalidTask if the task or its group needs arguments.
    """
    context = [None] if task.takes_context else []
    try:
        # Check the outermost signature, since a decorator may supply arguments.
        get_signature(task.func, follow_wrapped=False).bind(*context)
        named_group = apply_rule(options.get("group"), task, args=(), kwargs={})
        generated_group = None
        if "concurrency" in options:
            generated_group = get_limited_group(task, args=(), kwargs={}, options=options)
        elif named_group is None and options.get("coalesce"):
            generated_group = get_coalescing_group(task, args=(), kwargs={})
    except (TypeError, LookupError) as error:
        raise InvalidTask(
            f"{task.module_path} is called without arguments on its schedule, so its parameters and"
            f" those of its group need default values: {error}"
        ) from error
    return named_group, generated_group


def _parse_schedule(task: Task[..., Any], schedule_options: dict[str, Any]) -> Schedule:
    path = task.module_path
    try:
        schedule = build_schedule(
            path,
            task.queue_name,
            schedule_options,
            lambda name: f"{path}: @task({name}=…)",
            get_default_timezone_name,
        )
    except ConfigurationError as error:
        raise InvalidTask(str(error)) from None
    # It isn't None: some option is set, and without cron or every, the other options are errors.
    return cast(Schedule, schedule)


@receiver(task_tick_published)
def _send_task_enqueued(payload: dict[str, Any], message_id: str, **_: object) -> None:
    task, schedule = _declared[payload["task"]]
    codec = conf.get_config(schedule.queue).codec
    result = build_result(deserialize_task(payload, task), payload, message_id, NEW_RECORD, codec)
    signals.send(task_enqueued, type(task.get_backend()), task_result=result)
