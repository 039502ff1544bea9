"""How are the results of tasks recorded and read?"""

from __future__ import annotations

from groupqueue.core.calls.base import Reply, ScriptCall, encode_name, validate_string
from groupqueue.core.messages import Lease
from groupqueue.core.task_results import TaskRecord, TaskState, decode_record
from groupqueue.exceptions import StaleLease


def record_published(
    prefix: str, message_id: str, group: str, body: bytes, *, kept_ms: int
) -> ScriptCall[TaskRecord]:
    """Begin the record of a task that was published to a group, unless a worker was faster."""
    arguments = (message_id, group, body, kept_ms, 0, "", "")
    return ScriptCall(
        "record", prefix, arguments, lambda reply: decode_record(reply[1:]), repeatable=True
    )


def record(
    prefix: str, lease: Lease, state: TaskState, detail: bytes = b"", *, kept_ms: int
) -> ScriptCall[TaskRecord]:
    """Record what has become of a task; raises StaleLease when a later lease has done so."""

    def decode(reply: Reply) -> TaskRecord:
        if reply[0] == b"stale":
            raise StaleLease(lease)
        return decode_record(reply[1:])

    what = (lease.id, encode_name(lease.group), lease.payload)
    arguments = (*what, kept_ms, lease.token, state, detail)
    return ScriptCall("record", prefix, arguments, decode, repeatable=True)


def result(prefix: str, message_id: str) -> ScriptCall[TaskRecord | None]:
    """Read what has become of a task; None when nothing is known of it."""
    validate_string(message_id, "a task's id")

    def decode(reply: Reply) -> TaskRecord | None:
        place, token, error, *parts = reply
        return decode_record(parts, place.decode(), int(token or 0), error) if parts else None

    return ScriptCall("result", prefix, (encode_name(message_id),), decode, repeatable=True)
