"""How are the results of tasks recorded and read?"""

from __future__ import annotations

from groupqueue.core.calls.base import Call, Reply, check_text, sent
from groupqueue.core.messages import Lease
from groupqueue.core.task_results import Record, State, read_record
from groupqueue.exceptions import StaleLease


def record_published(
    prefix: str, message_id: str, group: str, body: bytes, *, kept_ms: int
) -> Call[Record]:
    """Begin the record of a task that was published to a group, unless a worker was faster."""
    arguments = (message_id, group, body, kept_ms, 0, "", "")
    return Call("record", prefix, arguments, lambda reply: read_record(reply[1:]), repeatable=True)


def record(
    prefix: str, lease: Lease, state: State, detail: bytes = b"", *, kept_ms: int
) -> Call[Record]:
    """Record what has become of a task; raises StaleLease when a later lease has done so."""

    def decode(reply: Reply) -> Record:
        if reply[0] == b"stale":
            raise StaleLease(lease)
        return read_record(reply[1:])

    what = (lease.id, sent(lease.group), lease.payload)
    arguments = (*what, kept_ms, lease.token, state, detail)
    return Call("record", prefix, arguments, decode, repeatable=True)


def result(prefix: str, message_id: str) -> Call[Record | None]:
    """Read what has become of a task; None when nothing is known of it."""
    check_text(message_id, "a task's id")

    def decode(reply: Reply) -> Record | None:
        place, token, error, *parts = reply
        return read_record(parts, place.decode(), int(token or 0), error) if parts else None

    return Call("result", prefix, (sent(message_id),), decode, repeatable=True)
