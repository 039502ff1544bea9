"""Script calls that store and read task results."""

from __future__ import annotations

from groupqueue.core.calls.common import Reply, ScriptCall, encode_name
from groupqueue.core.messages import Lease
from groupqueue.core.task_results import TaskRecord, TaskState, Unrecorded, decode_record
from groupqueue.core.validators import validate_string
from groupqueue.exceptions import StaleLease


def record_published(
    prefix: str, message_id: str, group: str, body: bytes, *, kept_ms: int
) -> ScriptCall[TaskRecord]:
    """Create the record of a newly published task, unless a worker has already done so."""
    arguments = (message_id, group, body, kept_ms, 0, "", "", "", 1)
    return ScriptCall(
        "record", prefix, arguments, lambda reply: decode_record(reply[1:]), repeatable=True
    )


def record(
    prefix: str,
    lease: Lease,
    state: TaskState,
    detail: bytes = b"",
    *,
    kept_ms: int,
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
    arguments = (*message, kept_ms, lease.token, state, detail, unrecorded, int(read_back))
    return ScriptCall("record", prefix, arguments, decode, repeatable=True)


def result(prefix: str, message_id: str) -> ScriptCall[TaskRecord | None]:
    """Read a task's record. The result is None if the task has no record."""
    validate_string("task id", message_id)

    def decode(reply: Reply) -> TaskRecord | None:
        location, token, error, *parts = reply
        return decode_record(parts, location.decode(), int(token or 0), error) if parts else None

    return ScriptCall("result", prefix, (encode_name(message_id),), decode, repeatable=True)
