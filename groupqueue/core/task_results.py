"""What is recorded of a task, and what does that say of its state?"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal, NamedTuple, cast

TaskState = Literal["READY", "RUNNING", "FAILED", "SUCCESSFUL"]
"""As Django's Tasks framework has them. A task that is to be tried again is READY."""


class TaskEvent(NamedTuple):
    """Something that has happened to a task."""

    token: int
    """That of the lease under which it happened."""
    state: TaskState
    at_ms: int
    detail: bytes
    """The worker that runs it; else its error or value, encoded, if it has one."""


class TaskRecord(NamedTuple):
    """What has happened to a task, and where its message is."""

    state: TaskState
    group: str
    body: bytes
    """The message's body, with what the task was called with."""
    entries: tuple[TaskEvent, ...]
    """None before the task runs."""
    error: str = ""
    """Why the message has halted its group, if it has."""
    is_missing: bool = False
    """Whether the message was not found. Only the front of a long group has been searched."""

    def events_with_state(self, state: TaskState) -> list[TaskEvent]:
        """Return the entries that say that the task came into a state."""
        return [entry for entry in self.entries if entry.state == state]


def decode_record(
    parts: Sequence[bytes], place: str = "", token: int = 0, error: bytes = b""
) -> TaskRecord:
    """Return what a script answered.

    `place`, the `token` of its group's lease and the last `error` of its head tell what has become
    of the message. Without a place the latest entry was written just now.
    """
    group, body, *lines = parts
    entries = tuple(map(_entry, lines))
    return TaskRecord(
        _state(entries, place, token),
        group.decode(errors="surrogateescape"),
        body,
        entries,
        error.decode(errors="replace") if place == "halted" else "",
        is_missing=place == "gone",
    )


def _entry(line: bytes) -> TaskEvent:
    token, state, at_ms, detail = line.split(b" ", 3)
    return TaskEvent(int(token), cast(TaskState, state.decode()), int(at_ms), detail)


def _state(entries: Sequence[TaskEvent], place: str, token: int) -> TaskState:
    """Return a task's state now: its worker may have died since it wrote the latest entry."""
    latest = entries[-1] if entries else None
    if latest and (not place or latest.state == "SUCCESSFUL" or latest.token == token):
        return latest.state
    if place in ("halted", "gone"):
        return "FAILED"
    return "READY"
