"""Script calls that store and read task results, and cancel messages."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from groupqueue.core.calls.common import (
    Argument,
    OperatorAction,
    Reply,
    ScriptCall,
    decode_count,
    decode_success,
    encode_name,
)
from groupqueue.core.identifiers import new_id
from groupqueue.core.messages import Lease
from groupqueue.core.settlements import TaskSuccess
from groupqueue.core.task_results import (
    TaskEvent,
    TaskLink,
    TaskRecord,
    TaskState,
    Unrecorded,
    decode_record,
    encode_event,
)
from groupqueue.core.validators import validate_string
from groupqueue.exceptions import InvalidArgument, StaleLease

_MAX_RETENTION_MS = 10**15


class Cancellation(NamedTuple):
    """The arguments of the `cancel_message` script, whose header explains each field."""

    group: str
    id: str
    retention_ms: int | None = None
    may_stop: bool = False
    source: str = ""
    database: str = ""
    body: bytes = b""
    keeps_merged: bool = False
    may_be_merged: bool = False
    dedup_ms: int = 0
    asks_only: bool = False
    topic: str = ""


def record_task(
    prefix: str,
    lease: Lease,
    state: TaskState,
    detail: bytes = b"",
    *,
    retention_ms: int,
    unrecorded: Unrecorded = "",
    read_back: bool = True,
) -> ScriptCall[TaskRecord | None]:
    """Record a task's state. The result is the updated record, or None if `read_back` is false.

    If the record has been updated under a newer lease, performing the call raises StaleLease.
    """

    def decode(reply: Reply) -> TaskRecord | None:
        if reply[0] == b"stale":
            raise StaleLease(lease)
        return decode_record(reply[1:]) if read_back else None

    message = (lease.id, encode_name(lease.group), lease.payload)
    arguments = (*message, retention_ms, lease.token, state, detail, unrecorded, int(read_back))
    return ScriptCall("record_task", prefix, arguments, decode, repeatable=True)


def link_task(prefix: str, lease: Lease, survivor_id: str) -> ScriptCall[int]:
    """Make a superseded task report its survivor's result."""
    arguments = (lease.id, encode_name(lease.group), survivor_id)
    return ScriptCall("link_task", prefix, arguments, decode_count, repeatable=True)


def replace_errors(prefix: str, message_id: str, entries: Sequence[TaskEvent]) -> ScriptCall[int]:
    """Replace the details of a record's entries. The result is the number that were found."""
    arguments: list[Argument] = [message_id, len(entries), *map(encode_event, entries)]
    return ScriptCall(
        "replace_errors", prefix, arguments, decode_count, repeatable=True, fail_fast=True
    )


def progress(prefix: str, lease: Lease, results: Sequence[TaskSuccess]) -> ScriptCall[bool]:
    """Record the results of a lease's tasks. A task without a `detail` has only started.

    The result is False if the lease has ended.
    """
    arguments = (lease.key, lease.token, encode_name(lease.id), *encode_results(lease, results))
    return ScriptCall(
        "progress", prefix, arguments, decode_success, repeatable=True, fail_fast=True
    )


def report_task(
    prefix: str, lease: Lease, number: int, progress: bytes, *, retention_ms: int
) -> ScriptCall[bool]:
    """Store a task's progress, unless `number` is 0. The result is whether it was cancelled."""
    arguments = (lease.id, encode_name(lease.group), retention_ms, lease.token, number, progress)
    return ScriptCall(
        "report_task", prefix, arguments, _decode_flag, repeatable=True, fail_fast=True
    )


def cancel_message(
    prefix: str, request: Cancellation, cursor: str = "", *, operation: str = ""
) -> ScriptCall[list[str]]:
    """Cancel a message. The result is a status code, and the cursor for the next call."""
    arguments = (
        encode_name(request.group),
        encode_name(request.id),
        "" if request.retention_ms is None else request.retention_ms,
        int(request.may_stop),
        request.source,
        request.database,
        request.body,
        cursor,
        operation or new_id(),
        int(request.keeps_merged),
        int(request.may_be_merged),
        request.dedup_ms,
        int(request.asks_only),
        encode_name(request.topic),
    )
    return ScriptCall(
        "cancel_message",
        prefix,
        arguments,
        lambda reply: [part.decode() for part in reply],
        repeatable=True,
        action=OperatorAction(cancelled_ids=[request.id], is_immediate=True),
    )


def encode_results(
    lease: Lease, results: Sequence[TaskSuccess]
) -> tuple[int, int, Argument, bytes]:
    """Return the `ttl_ms`, `index`, `id` and `detail` of `record_task_results`.

    These four describe the first result. Further results are appended to `id`, each as
    "<index> <ttl_ms> <length of detail> <id><detail>", because some services limit the number of
    arguments. An index is the message's position in the lease.
    """
    indexes = {}
    if lease.rest:
        indexes = {item.id: index for index, item in enumerate(lease.rest, 1)}
    indexes[lease.id] = 0
    for success in results:
        if not 0 <= success.retention_ms <= _MAX_RETENTION_MS:
            raise InvalidArgument(
                f"'retention_ms' must be from 0 to {_MAX_RETENTION_MS}, got {success.retention_ms}"
            )
        if success.lease.id not in indexes:
            raise InvalidArgument(
                f"'result' must belong to a message of the settled lease, got {success.lease.id}"
            )
    first = results[0]
    if len(results) == 1:
        packed = encode_name(first.lease.id)
    else:
        parts = [_to_bytes(first.lease.id)]
        for success in results[1:]:
            task_id = success.lease.id
            header = b"%d %d %d " % (indexes[task_id], success.retention_ms, len(success.detail))
            parts += (header, _to_bytes(task_id), success.detail)
        packed = b"".join(parts)
    return first.retention_ms, indexes[first.lease.id], packed, first.detail


def result(prefix: str, message_id: str) -> ScriptCall[TaskRecord | None]:
    """Read a task's record. The result is None if the task has no record of its own."""
    arguments = (encode_name(validate_string("task id", message_id)),)
    return ScriptCall("result", prefix, arguments, _decode_result, repeatable=True)


def result_or_link(prefix: str, message_id: str) -> ScriptCall[TaskRecord | TaskLink | None]:
    """Like `result`, but return the link of a duplicate or a superseded call."""

    def decode(reply: Reply) -> TaskRecord | TaskLink | None:
        if reply[0] != b"linked":
            return _decode_result(reply)
        _, target_id, is_superseded = reply
        return TaskLink(target_id.decode(errors="surrogateescape"), bool(is_superseded))

    arguments = result(prefix, message_id).arguments
    return ScriptCall("result", prefix, arguments, decode, repeatable=True)


def _decode_flag(reply: Reply) -> bool:
    return bool(reply[0])


def _decode_result(reply: Reply) -> TaskRecord | None:
    if reply[0] in (b"unknown", b"linked"):
        return None
    location, token, error, report, cancelled_ms, *parts = reply
    record = decode_record(parts, location.decode(), int(token or 0), error)
    if cancelled_ms and record.state != "FAILED":
        record = record._replace(asked_to_stop_ms=int(cancelled_ms))
    elif cancelled_ms and location not in (b"halted", b"gone"):
        # In those places, the task was declined, or a worker of an earlier release has failed it.
        record = record._replace(cancelled_ms=int(cancelled_ms))
    return record._replace(progress=report)


def _to_bytes(message_id: str) -> bytes:
    return message_id.encode(errors="surrogateescape")
