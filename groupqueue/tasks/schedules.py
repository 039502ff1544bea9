"""The schedules of tasks that are declared with `cron` or `every`."""

from __future__ import annotations

import logging
import sys
from dataclasses import replace
from typing import Any, cast

from django.dispatch import receiver
from django.utils.timezone import get_default_timezone_name

from groupqueue import conf, signals
from groupqueue.common.signatures import get_signature
from groupqueue.core.periodic_schedules import SCHEDULE_OPTIONS, Schedule, build_schedule
from groupqueue.core.task_results import TaskRecord
from groupqueue.exceptions import ConfigurationError
from groupqueue.handlers.discovery import is_startup_import
from groupqueue.periodic import task_tick_published
from groupqueue.tasks.coalescing import get_coalescing_group
from groupqueue.tasks.compat import InvalidTask, Task, task_backends, task_enqueued
from groupqueue.tasks.concurrency import get_limited_group
from groupqueue.tasks.copying import copy_task
from groupqueue.tasks.name_rules import apply_rule, to_plain_string
from groupqueue.tasks.options import get_options, has_own_concurrency, validate_options
from groupqueue.tasks.routing import resolve_queue
from groupqueue.tasks.serialization import (
    build_message,
    build_result,
    deserialize_task,
    get_record_ms,
)

log = logging.getLogger("groupqueue")

_declared: dict[str, tuple[Task[..., Any], Schedule]] = {}


def declare_schedule(task: Task[..., Any], alias: str) -> None:
    """Register a task's schedule, if any, or raise InvalidTask. `using()` doesn't change it."""
    path, options = task.module_path, _get_schedule_options(task)
    first = _declared[path][0] if path in _declared else None
    if first is not None and first.func is task.func:
        if options and options != _get_schedule_options(first):
            raise InvalidTask(
                f"{path} already has a schedule: declare another task that calls this one"
            )
    elif options:
        merged = get_options(task, alias)
        if not has_own_concurrency(task, alias):
            merged.pop("concurrency", None)  # A pattern never removes the order of ticks.
        _declared[path] = task, _build_task_schedule(resolve_queue(task, merged), options, merged)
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
    path, context = task.module_path, [None] if task.takes_context else []
    validate_options(path, options)
    try:
        # Check the outermost signature, since a decorator may supply arguments.
        get_signature(task.func, follow_wrapped=False).bind(*context)
        group = apply_rule(options.get("group"), task, (), {})
        generated_group = None
        if "concurrency" in options:
            generated_group = get_limited_group(task, (), {}, options)
        elif group is None and options.get("coalesce"):
            generated_group = get_coalescing_group(task, (), {})
    except (TypeError, LookupError) as error:
        raise InvalidTask(
            f"{path} is called without arguments on its schedule, so its parameters and those of"
            f" its group need default values: {error}"
        ) from error
    try:
        schedule = build_schedule(
            path,
            task.queue_name,
            schedule_options | {"group": group},
            lambda name: f"{path}: @task({name}=…)",
            get_default_timezone_name,
        )
    except ConfigurationError as error:
        raise InvalidTask(str(error)) from None
    schedule = cast(Schedule, schedule)  # Without cron or every, the other options are errors.
    if generated_group:
        schedule = replace(schedule, group=generated_group)
    else:
        task = copy_task(task, group=to_plain_string(schedule.group))
    message = build_message(task, [], {}, schedule.group, options | {"dedup_key": None})
    result_ms = get_record_ms(message)
    return replace(schedule, priority=message.priority, message=message, result_ms=result_ms)


@receiver(task_tick_published)
def _send_task_enqueued(payload: dict[str, Any], message_id: str, **_: object) -> None:
    task, schedule = _declared[payload["task"]]
    record, codec = TaskRecord("READY", "", b"", ()), conf.get_config(schedule.queue).codec
    result = build_result(deserialize_task(payload, task), payload, message_id, record, codec)
    signals.send(task_enqueued, type(task.get_backend()), task_result=result)
