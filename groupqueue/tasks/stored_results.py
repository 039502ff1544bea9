"""Convert between a task's outcome and its record in Redis."""

from __future__ import annotations

import datetime
import logging
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from django.utils import timezone

from groupqueue import conf
from groupqueue.core.codec import Codec, to_json_types
from groupqueue.core.delivery import Delivery
from groupqueue.core.identifiers import get_timestamp_ms
from groupqueue.core.messages import from_epoch_ms
from groupqueue.core.task_errors import (
    MAX_MESSAGE_LENGTH,
    StoredError,
    get_class_path,
    read_errors,
    serialize_error,
)
from groupqueue.core.task_results import TaskRecord
from groupqueue.exceptions import (
    DedupConflict,
    GroupQueueError,
    PayloadTooLarge,
    TaskCancelled,
)
from groupqueue.handlers.argument_types import Arguments
from groupqueue.tasks.compat import Task, TaskError, TaskResult, TaskResultStatus, normalize_json

log = logging.getLogger("groupqueue.worker")

NEW_RECORD = TaskRecord("READY", group="", body=b"", entries=())
"""Stands in for the record of a task that has just been enqueued."""
_MESSAGE_REMOVED = (
    "the task's message expired, was dead-lettered or was deleted before the task finished"
)
_DISPLACED = (
    "the call was dropped because message %s, a call of another task, had the same dedup key. Start"
    " each key with its task's name. Old and new keys don't match, so a duplicate of a call from"
    " before that deploy can run"
)


@dataclass(frozen=True, kw_only=True, eq=False)
class GroupTaskError(TaskError):  # type: ignore[misc]  # The stubs omit that it is frozen.
    """An item of a result's `errors`: Django's `TaskError`, with the exception's message."""

    message: str = ""
    """The first 1,000 characters of `str(exception)`. Empty if a release before 0.4 stored it."""

    def __eq__(self, other: object) -> bool:
        # Django's method would never find this equal to a plain TaskError.
        if not isinstance(other, TaskError):
            return NotImplemented
        is_same_class = self.exception_class_path == other.exception_class_path
        return is_same_class and self.traceback == other.traceback

    __hash__ = TaskError.__hash__


def new_result(
    task: Task[..., Any], arguments: Arguments, result_id: str, alias: str
) -> TaskResult[Any, Any]:
    """Return the result of a call that has yet to be sent."""
    result: TaskResult[..., Any] = TaskResult(
        task=task,
        id=result_id,
        status=TaskResultStatus.READY,
        enqueued_at=None,
        started_at=None,
        finished_at=None,
        last_attempted_at=None,
        args=[],
        kwargs={},
        backend=alias,
        errors=[],
        worker_ids=[],
    )
    # The constructor would normalise the arguments a second time.
    object.__setattr__(result, "args", arguments.args)
    object.__setattr__(result, "kwargs", arguments.kwargs)
    return result


def build_result(
    task: Task[..., Any],
    payload: Mapping[str, Any],
    message_id: str,
    record: TaskRecord,
    codec: Codec,
) -> TaskResult[..., Any]:
    """Convert a task's record to a TaskResult."""
    starts = record.events_with_state("RUNNING")
    started_at = _to_django_datetime(starts[0].at_ms) if starts else None
    last_attempted_at = _to_django_datetime(starts[-1].at_ms) if len(starts) > 1 else started_at
    result: TaskResult[..., Any] = TaskResult(
        task=task,
        id=message_id,
        status=TaskResultStatus[record.state],
        enqueued_at=enqueued_at(message_id),
        started_at=started_at,
        last_attempted_at=last_attempted_at,
        finished_at=_get_finished_at(record),
        args=payload["args"],
        kwargs=payload["kwargs"],
        backend=task.backend,
        errors=_get_errors(record, codec),
        worker_ids=[start.detail.decode(errors="replace") for start in starts],
    )
    if record.entries and record.state == "SUCCESSFUL":
        return_value = codec.decode(record.entries[-1].detail).payload
        # The result is frozen, and its constructor doesn't take this field.
        object.__setattr__(result, "_return_value", return_value)
    return result


def enqueued_at(message_id: str) -> datetime.datetime:
    """Return when a task was enqueued."""
    return _to_django_datetime(get_timestamp_ms(message_id))


def encode_return_value(delivery: Delivery, config: conf.QueueConfig, value: Any) -> bytes:
    """Encode a task's return value.

    A value that cannot be stored is replaced with None, and the task still succeeds.
    """
    try:
        return encode_value(delivery.topic, config, value)
    except Exception as error:
        if isinstance(error, PayloadTooLarge):
            reason = str(error)
        else:  # Other errors may quote the value, which must not be logged.
            reason = "the value cannot be converted to JSON"
        log.error(
            "Task %s succeeded, but its return value (%s) cannot be stored; using None instead: %s",
            delivery.name,
            type(value).__name__,
            reason,
            extra={"action": "return_value_dropped", "message_id": delivery.id},
        )
        return config.codec.encode(delivery.topic, None, None)


def encode_value(topic: str, config: conf.QueueConfig, value: Any) -> bytes:
    """Encode a value, or raise an error if the queue cannot store it."""
    try:
        value = None if value is None else normalize_json(value)
    except TypeError:  # Django rejects types that a payload may contain, such as dates.
        value = to_json_types(value, "return value")
    detail = config.codec.encode(topic, value, None)
    if len(detail) > config.max_payload_bytes:
        raise PayloadTooLarge(
            f"the encoded value is {len(detail)} bytes; the limit is {config.max_payload_bytes}"
            f" (GROUPQUEUE[{config.name!r}]['MAX_PAYLOAD_BYTES'])"
        )
    return detail


def to_task_error(error: StoredError) -> TaskError:
    """Convert an error to an item of a result's `errors`."""
    return GroupTaskError(
        exception_class_path=error.exception_class_path,
        traceback=error.traceback,
        message=error.message,
    )


def _get_errors(record: TaskRecord, codec: Codec) -> list[TaskError]:
    """Return the errors of a task's attempts, followed by any other reason for its failure."""
    errors = [error for _, error in read_errors(record.entries, codec)]
    has_final_error = record.entries and record.entries[-1].state == "FAILED"
    if record.cancelled_ms:
        # A running task raises TaskCancelled itself, but a waiting task has no such error yet.
        has_raised = errors and errors[-1].exception_class_path == get_class_path(TaskCancelled)
        if not has_raised:
            errors.append(serialize_error(TaskCancelled()))
    elif record.rejection:  # The queue has rejected the task's outbox row.
        errors.append(_build_error(DedupConflict, record.rejection))
    elif record.displaced_by:
        errors.append(_build_error(DedupConflict, _DISPLACED % record.displaced_by))
    elif record.state == "FAILED" and not has_final_error:  # The message is halted or gone.
        errors.append(_build_error(GroupQueueError, record.error or _MESSAGE_REMOVED))
    return list(map(to_task_error, errors))


def _build_error(error_class: type[BaseException], text: str) -> StoredError:
    """Return the error for a failure that raised no exception in the task."""
    return StoredError(get_class_path(error_class), text, message=text[:MAX_MESSAGE_LENGTH])


def _get_finished_at(record: TaskRecord) -> datetime.datetime | None:
    if record.cancelled_ms:
        return _to_django_datetime(record.cancelled_ms)
    if record.entries and record.state in ("FAILED", "SUCCESSFUL"):
        return _to_django_datetime(record.entries[-1].at_ms)
    return None


def _to_django_datetime(at_ms: int) -> datetime.datetime:
    """Convert a timestamp to a datetime, which is naive unless USE_TZ is enabled."""
    value = from_epoch_ms(at_ms)
    return value if conf.is_aware() else timezone.make_naive(value)
