"""Serialise tasks as messages, and build task results from stored records."""

from __future__ import annotations

import datetime
import os
import sys
import traceback
from collections.abc import Mapping, Sequence
from dataclasses import fields
from inspect import iscoroutinefunction
from typing import Any

from django.apps import apps
from django.utils import timezone
from django.utils.module_loading import import_string

from groupqueue import conf
from groupqueue.core.codec import Codec
from groupqueue.core.identifiers import get_timestamp_ms
from groupqueue.core.messages import from_epoch_ms
from groupqueue.core.task_results import TaskRecord
from groupqueue.exceptions import GroupQueueError, Reject, UnknownTask
from groupqueue.tasks.compat import (
    Task,
    TaskError,
    TaskResult,
    TaskResultDoesNotExist,
    TaskResultStatus,
)
from groupqueue.tasks.decorators import GroupName, as_group_name, copy_task

TOPIC, ASYNC_TOPIC = "django.tasks", "django.tasks.async"
# Longer tracebacks keep their end, which shows where the error was raised.
MAX_TRACEBACK_LENGTH = 10_000
_MESSAGE_REMOVED = "the message was dead-lettered or deleted before the task finished"


def get_topic(task: Task[..., Any]) -> str:
    """Return the topic under which a task is published."""
    return ASYNC_TOPIC if iscoroutinefunction(task.func) else TOPIC


def serialize_task(
    task: Task[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]
) -> dict[str, Any]:
    """Build a task's payload. The arguments must already be normalised to JSON types."""
    using = {field.name: getattr(task, field.name) for field in fields(task)}
    del using["func"], using["takes_context"]
    if task.run_after is not None:
        using["run_after"] = task.run_after.isoformat()
    payload: dict[str, Any] = {"task": task.module_path, "args": args, "kwargs": kwargs}
    group = using.get("group")
    if callable(group):
        del using["group"]
    elif isinstance(group, GroupName):
        using["group"] = str(group)
        if group.rule is None:
            # Not stored in `using`, because earlier releases treat all its keys as task fields.
            payload["keeps_group"] = True
    return payload | {"using": using}


def _is_import_allowed(module: str) -> bool:
    """Return whether a module named in a message, which is untrusted input, may be imported.

    The settings package is allowed because it belongs to the project but is rarely an app.
    """
    if module in sys.modules:
        return True
    settings_package = os.environ.get("DJANGO_SETTINGS_MODULE", "").partition(".")[0]
    names = {settings_package, *(config.name for config in apps.get_app_configs())} - {""}
    return any(f"{module}.".startswith(f"{name}.") for name in names)


def deserialize_task(payload: Mapping[str, Any]) -> Task[..., Any]:
    """Load the task that a payload refers to, or raise UnknownTask."""
    path = payload["task"]
    if not _is_import_allowed(path.rpartition(".")[0]):
        raise UnknownTask(f"{path!r} is not in an installed app or in the settings package")
    try:
        task = import_string(path)
    except ImportError as error:
        raise UnknownTask(f"the task {path!r} cannot be imported: {error}") from error
    if not isinstance(task, Task):
        raise UnknownTask(f"{path!r} is not a task, got {type(task).__name__}")
    using = {name: value for name, value in payload["using"].items() if value is not None}
    if "run_after" in using:
        using["run_after"] = datetime.datetime.fromisoformat(using["run_after"])
    if "group" in using:
        rule = None if payload.get("keeps_group") else getattr(task, "group", None)
        using["group"] = as_group_name(using["group"], rule)
    return copy_task(task, **using)


def build_result(message_id: str, record: TaskRecord, codec: Codec) -> TaskResult[..., Any]:
    """Convert a stored record to a TaskResult.

    Raises:
        UnknownTask: If the task cannot be imported.
        TaskResultDoesNotExist: If the message is not a task.
    """
    content = codec.decode(record.body)
    if content.topic not in (TOPIC, ASYNC_TOPIC):
        raise TaskResultDoesNotExist(message_id)
    payload = content.payload
    task = deserialize_task(payload)
    runs = record.events_with_state("RUNNING")
    latest = record.entries[-1] if record.entries else None
    is_finished = latest is not None and record.state in ("FAILED", "SUCCESSFUL")
    errors = [
        TaskError(**codec.decode(entry.detail).payload)
        for entry in record.entries
        if entry.state in ("READY", "FAILED") and entry.detail
    ]
    if record.state == "FAILED" and (latest is None or latest.state != "FAILED"):
        text = record.error or _MESSAGE_REMOVED
        errors.append(TaskError(exception_class_path=_class_path(GroupQueueError), traceback=text))
    result: TaskResult[..., Any] = TaskResult(
        task=task,
        id=message_id,
        status=TaskResultStatus[record.state],
        enqueued_at=enqueued_at(message_id),
        started_at=_to_django_datetime(runs[0].at_ms) if runs else None,
        last_attempted_at=_to_django_datetime(runs[-1].at_ms) if runs else None,
        finished_at=_to_django_datetime(latest.at_ms) if latest and is_finished else None,
        args=payload["args"],
        kwargs=payload["kwargs"],
        backend=task.backend,
        errors=errors,
        worker_ids=[entry.detail.decode(errors="replace") for entry in runs],
    )
    if latest and record.state == "SUCCESSFUL":
        object.__setattr__(result, "_return_value", codec.decode(latest.detail).payload)
    return result


def enqueued_at(message_id: str) -> datetime.datetime:
    """Return when a task was enqueued."""
    return _to_django_datetime(get_timestamp_ms(message_id))


def serialize_error(error: BaseException) -> dict[str, str]:
    """Return the fields of the TaskError for an error."""
    if isinstance(error, Reject) and error.__cause__:
        error = error.__cause__
    text = "".join(traceback.format_exception(error))[-MAX_TRACEBACK_LENGTH:]
    # Lone surrogates, which can occur in file names, cannot be encoded.
    text = text.encode(errors="replace").decode()
    return {"exception_class_path": _class_path(type(error)), "traceback": text}


def _class_path(error_class: type[BaseException]) -> str:
    return f"{error_class.__module__}.{error_class.__qualname__}"


def _to_django_datetime(at_ms: int) -> datetime.datetime:
    """Convert a timestamp to a datetime, which is naive unless USE_TZ is enabled."""
    value = from_epoch_ms(at_ms)
    return value if conf.is_aware() else timezone.make_naive(value)
