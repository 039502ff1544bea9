"""Decode stored task records and derive a task's current state."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal, NamedTuple, cast

TaskState = Literal["READY", "RUNNING", "FAILED", "SUCCESSFUL"]
"""The states of Django's Tasks framework. A task waiting for a retry is READY."""

Unrecorded = Literal["", "start", "crash"]
"""A placeholder for an unrecorded attempt: the current attempt, or a first attempt that crashed."""

MAX_ENTRIES = 100
"""The number of events that the `record_task` script keeps."""


class TaskEvent(NamedTuple):
    """A change in a task's state."""

    token: int
    """The fencing token of the lease under which the change happened."""
    state: TaskState
    at_ms: int
    detail: bytes
    """The worker id for RUNNING, otherwise the encoded error or return value, if any."""


class Progress(NamedTuple):
    """What a task last passed to `report_progress`.

    Attributes:
        done: The amount of work that is finished.
        total: The total amount of work, or None if it is unknown.
        text: A description of the current step.
    """

    done: float
    total: float | None = None
    text: str = ""


class TaskLink(NamedTuple):
    """What a duplicate or a superseded call has instead of a record."""

    target_id: str
    """The id of the task that runs in its place."""
    is_superseded: bool


class TaskRecord(NamedTuple):
    """A task's current state and history."""

    state: TaskState
    group: str
    body: bytes
    """The encoded message, which contains the task's arguments."""
    entries: tuple[TaskEvent, ...]
    """The task's recorded state changes. Empty until the task first runs."""
    error: str = ""
    """The error that halted the task's group, if any."""
    is_missing: bool = False
    """Whether the message was not found. In a long group, only the first messages are searched."""
    progress: bytes = b""
    """The encoded fields of the last `Progress`, if any."""
    cancelled_ms: int = 0
    """When the task was cancelled, if that is why it has failed."""
    is_interrupted: bool = False
    """Whether the task was cancelled during a lease, but didn't stop on request."""
    asked_to_stop_ms: int = 0
    """When the task was cancelled, if that was during a lease and it hasn't failed since."""
    rejection: str = ""
    """Why the queue rejected the task's outbox row, if that is why it has failed."""
    displaced_by: str = ""
    """The id of another task's call that had its dedup key, if that is why it has failed."""

    def events_with_state(self, state: TaskState) -> list[TaskEvent]:
        """Return the transitions into the given state."""
        return [event for event in self.entries if event.state == state]


def decode_record(
    parts: Sequence[bytes], location: str = "", token: int = 0, error: bytes = b""
) -> TaskRecord:
    """Decode a task record from a script reply.

    The task's current state is derived from three values: `location` (where the message is in the
    queue), `token` (the fencing token of the group's lease) and `error` (the message's last error).
    `location` is empty if the record has just been written.
    """
    group, body, *lines = parts
    events = tuple(map(decode_event, lines))
    return TaskRecord(
        _derive_state(events, location, token),
        group.decode(errors="surrogateescape"),
        body,
        events,
        error.decode(errors="replace") if location == "halted" else "",
        is_missing=location == "gone",
        is_interrupted=location == "interrupted",
        displaced_by=error.decode(errors="replace") if location == "displaced" else "",
    )


def encode_event(event: TaskEvent) -> bytes:
    """Return an entry as it is stored in a record."""
    return f"{event.token} {event.state} {event.at_ms} ".encode() + event.detail


def decode_event(line: bytes) -> TaskEvent:
    token, state, at_ms, detail = line.split(b" ", 3)
    return TaskEvent(int(token), cast(TaskState, state.decode()), int(at_ms), detail)


def _derive_state(events: Sequence[TaskEvent], location: str, token: int) -> TaskState:
    """Return the task's current state, which may not match the latest event if a worker crashed."""
    if events:
        latest = events[-1]
        was_just_written = not location
        is_from_current_lease = latest.token == token
        if was_just_written or is_from_current_lease or latest.state == "SUCCESSFUL":
            return latest.state
    if location in ("halted", "gone", "cancelled", "interrupted", "displaced"):
        return "FAILED"
    return "READY"
