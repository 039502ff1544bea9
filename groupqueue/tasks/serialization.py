"""Serialise tasks as messages, and build task results from stored records."""

from __future__ import annotations

import datetime
import logging
from collections.abc import Mapping, Sequence
from dataclasses import fields
from inspect import iscoroutinefunction
from typing import Any

from django.utils import timezone

from groupqueue import conf
from groupqueue.core.codec import Codec, to_json_types
from groupqueue.core.delivery import Delivery
from groupqueue.core.display_names import TASK_TOPICS
from groupqueue.core.identifiers import get_timestamp_ms
from groupqueue.core.messages import from_epoch_ms
from groupqueue.core.task_results import TaskRecord
from groupqueue.core.text_formatting import format_traceback
from groupqueue.exceptions import GroupQueueError, PayloadTooLarge, Reject
from groupqueue.tasks.compat import (
    Task,
    TaskError,
    TaskResult,
    TaskResultStatus,
    normalize_json,
)
from groupqueue.tasks.decorators import CONFIGURED, GroupName, as_group_name, copy_task
from groupqueue.tasks.options import OPTIONS

log = logging.getLogger("groupqueue.worker")

TOPIC, ASYNC_TOPIC = TASK_TOPICS
# Longer tracebacks are truncated at the start, because the end shows where the error was raised.
MAX_TRACEBACK_LENGTH = 10_000
_MESSAGE_REMOVED = (
    "the task's message expired, was dead-lettered or was deleted before the task finished"
)
_UNSTORED_FIELDS = {"func", "takes_context", *OPTIONS} - {"group"}


def get_topic(task: Task[..., Any]) -> str:
    """Return the topic under which a task is published."""
    return ASYNC_TOPIC if iscoroutinefunction(task.func) else TOPIC


def serialize_task(
    task: Task[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]
) -> dict[str, Any]:
    """Build a task's payload. The arguments must already be normalised to JSON types."""
    using = {
        field.name: getattr(task, field.name)
        for field in fields(task)
        if field.name not in _UNSTORED_FIELDS
    }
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


def deserialize_task(payload: Mapping[str, Any], task: Task[..., Any]) -> Task[..., Any]:
    """Return a copy of an imported task, with the options that it was enqueued with."""
    using = {name: value for name, value in payload["using"].items() if value is not None}
    if "run_after" in using:
        using["run_after"] = datetime.datetime.fromisoformat(using["run_after"])
    if "group" in using:
        rule = None if payload.get("keeps_group") else CONFIGURED
        using["group"] = as_group_name(using["group"], rule)
    return copy_task(task, **using)


def build_result(
    task: Task[..., Any],
    payload: Mapping[str, Any],
    message_id: str,
    record: TaskRecord,
    codec: Codec,
) -> TaskResult[..., Any]:
    """Convert a task's record to a TaskResult."""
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
    started_at = _to_django_datetime(runs[0].at_ms) if runs else None
    result: TaskResult[..., Any] = TaskResult(
        task=task,
        id=message_id,
        status=TaskResultStatus[record.state],
        enqueued_at=enqueued_at(message_id),
        started_at=started_at,
        last_attempted_at=_to_django_datetime(runs[-1].at_ms) if len(runs) > 1 else started_at,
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


def encode_return_value(delivery: Delivery, config: conf.QueueConfig, value: Any) -> bytes:
    """Encode a task's return value.

    A value that cannot be stored is replaced with None, and the task still succeeds.
    """
    try:
        return _encode_value(delivery.topic, config, value)
    except Exception as error:
        log.error(
            "Task %s succeeded, but its return value (%s) cannot be stored; using None instead: %s",
            delivery.name,
            type(value).__name__,
            # Other errors may quote the value.
            error
            if isinstance(error, PayloadTooLarge)
            else "the value cannot be converted to JSON",
            extra={"action": "return_value_dropped", "message_id": delivery.id},
        )
        return config.codec.encode(delivery.topic, None, None)


def serialize_error(error: BaseException) -> dict[str, str]:
    """Return the fields of the TaskError for an error."""
    if isinstance(error, Reject) and error.__cause__ is not None:
        error = error.__cause__
    text = format_traceback(error)[-MAX_TRACEBACK_LENGTH:]
    # Lone surrogates, which can occur in file names, cannot be encoded.
    text = text.encode(errors="replace").decode()
    return {"exception_class_path": _class_path(type(error)), "traceback": text}


def _encode_value(topic: str, config: conf.QueueConfig, value: Any) -> bytes:
    try:
        value = None if value is None else normalize_json(value)
    except TypeError:
        value = to_json_types(value, "return value")
    detail = config.codec.encode(topic, value, None)
    if len(detail) > config.max_payload_bytes:
        raise PayloadTooLarge(
            f"the encoded value is {len(detail)} bytes; the limit is {config.max_payload_bytes}"
            f" (GROUPQUEUE[{config.name!r}]['MAX_PAYLOAD_BYTES'])"
        )
    return detail


def _class_path(error_class: type[BaseException]) -> str:
    return f"{error_class.__module__}.{error_class.__qualname__}"


def _to_django_datetime(at_ms: int) -> datetime.datetime:
    """Convert a timestamp to a datetime, which is naive unless USE_TZ is enabled."""
    value = from_epoch_ms(at_ms)
    return value if conf.is_aware() else timezone.make_naive(value)
