"""How does a task become a message, and what is recorded of it a result?"""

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
from groupqueue.tasks.decorators import GroupName, altered, named

TOPIC, ASYNC_TOPIC = "django.tasks", "django.tasks.async"
# The end of a traceback tells where it happened.
MOST_CHARACTERS = 10_000
_THROWN_AWAY = "its message was set aside or thrown away before the task had ended"


def topic_of(task: Task[..., Any]) -> str:
    """Return the topic under which a task is published."""
    return ASYNC_TOPIC if iscoroutinefunction(task.func) else TOPIC


def payload_of(
    task: Task[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]
) -> dict[str, Any]:
    """Return what is published of a task and its arguments, which are JSON already."""
    using = {each.name: getattr(task, each.name) for each in fields(task)}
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
            payload["keeps_group"] = True  # Earlier releases take all of `using` for fields.
    return payload | {"using": using}


def _is_of_project(module: str) -> bool:
    """Say whether a message may have a module imported: anybody might have written it.

    The modules beside the settings are the project's own, though rarely those of an app.
    """
    if module in sys.modules:
        return True
    beside_settings = os.environ.get("DJANGO_SETTINGS_MODULE", "").partition(".")[0]
    names = {beside_settings, *(config.name for config in apps.get_app_configs())} - {""}
    return any(f"{module}.".startswith(f"{name}.") for name in names)


def task_from(payload: Mapping[str, Any]) -> Task[..., Any]:
    """Return the task that was published; raises UnknownTask unless this process has it."""
    path = payload["task"]
    if not _is_of_project(path.rpartition(".")[0]):
        raise UnknownTask(
            f"{path!r} is in no installed app, nor in the package that has the settings"
        )
    try:
        declared = import_string(path)
    except ImportError as error:
        raise UnknownTask(f"the task {path!r} cannot be imported: {error}") from error
    if not isinstance(declared, Task):
        raise UnknownTask(f"{path!r} is no task, but {type(declared).__name__}")
    using = {name: value for name, value in payload["using"].items() if value is not None}
    if "run_after" in using:
        using["run_after"] = datetime.datetime.fromisoformat(using["run_after"])
    if "group" in using:
        rule = None if payload.get("keeps_group") else getattr(declared, "group", None)
        using["group"] = named(using["group"], rule)
    return altered(declared, **using)


def result_from(message_id: str, record: TaskRecord, codec: Codec) -> TaskResult[..., Any]:
    """Return what is recorded of a task as the framework has it.

    Raises UnknownTask, and TaskResultDoesNotExist for a message that is no task.
    """
    content = codec.decode(record.body)
    if content.topic not in (TOPIC, ASYNC_TOPIC):
        raise TaskResultDoesNotExist(message_id)  # it is another message
    payload = content.payload
    task = task_from(payload)
    runs = record.events_with_state("RUNNING")
    latest = record.entries[-1] if record.entries else None
    is_over = latest is not None and record.state in ("FAILED", "SUCCESSFUL")
    errors = [
        TaskError(**codec.decode(entry.detail).payload)
        for entry in record.entries
        if entry.state in ("READY", "FAILED") and entry.detail
    ]
    if record.state == "FAILED" and (latest is None or latest.state != "FAILED"):
        text = record.error or _THROWN_AWAY
        errors.append(TaskError(exception_class_path=_path(GroupQueueError), traceback=text))
    result: TaskResult[..., Any] = TaskResult(
        task=task,
        id=message_id,
        status=TaskResultStatus[record.state],
        enqueued_at=enqueued_at(message_id),
        started_at=_moment(runs[0].at_ms) if runs else None,
        last_attempted_at=_moment(runs[-1].at_ms) if runs else None,
        finished_at=_moment(latest.at_ms) if latest and is_over else None,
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
    return _moment(get_timestamp_ms(message_id))


def described(error: BaseException) -> dict[str, str]:
    """Return the fields of the TaskError for an error."""
    if isinstance(error, Reject) and error.__cause__:
        error = error.__cause__
    text = "".join(traceback.format_exception(error))[-MOST_CHARACTERS:]
    # Half of a surrogate pair, as in the name of a file, cannot be written.
    text = text.encode(errors="replace").decode()
    return {"exception_class_path": _path(type(error)), "traceback": text}


def _path(kind: type[BaseException]) -> str:
    return f"{kind.__module__}.{kind.__qualname__}"


def _moment(at_ms: int) -> datetime.datetime:
    """Return a moment as Django has them: naive unless USE_TZ is set."""
    found = from_epoch_ms(at_ms)
    return found if conf.is_aware() else timezone.make_naive(found)
