"""What is recorded of a task, and what does that say of its state?"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal, NamedTuple, cast

State = Literal["READY", "RUNNING", "FAILED", "SUCCESSFUL"]
"""As Django's Tasks framework has them. A task that is to be tried again is READY."""


class Entry(NamedTuple):
    """Something that has happened to a task."""

    token: int
    """That of the lease under which it happened."""
    state: State
    at_ms: int
    detail: bytes
    """The worker that runs it; else its error or value, encoded, if it has one."""


class Record(NamedTuple):
    """What has happened to a task, and where its message is."""

    state: State
    group: str
    body: bytes
    """The message's body, with what the task was called with."""
    entries: tuple[Entry, ...]
    """None before the task runs."""
    error: str = ""
    """Why the message has halted its group, if it has."""
    is_missing: bool = False
    """Whether the message was not found. Only the front of a long group has been searched."""

    def entries_of(self, state: State) -> list[Entry]:
        """Return the entries that say that the task came into a state."""
        return [entry for entry in self.entries if entry.state == state]


def read_record(
    parts: Sequence[bytes], place: str = "", token: int = 0, error: bytes = b""
) -> Record:
    """Return what a script answered.

    `place`, the `token` of its group's lease and the last `error` of its head tell what has become
    of the message. Without a place the latest entry was written just now.
    """
    group, body, *lines = parts
    entries = tuple(map(_entry, lines))
    return Record(
        _state(entries, place, token),
        group.decode(errors="surrogateescape"),
        body,
        entries,
        error.decode(errors="replace") if place == "halted" else "",
        is_missing=place == "gone",
    )


def _entry(line: bytes) -> Entry:
    token, state, at_ms, detail = line.split(b" ", 3)
    return Entry(int(token), cast(State, state.decode()), int(at_ms), detail)


def _state(entries: Sequence[Entry], place: str, token: int) -> State:
    """Return a task's state now: its worker may have died since it wrote the latest entry."""
    latest = entries[-1] if entries else None
    if latest and (not place or latest.state == "SUCCESSFUL" or latest.token == token):
        return latest.state
    if place in ("halted", "gone"):
        return "FAILED"
    return "READY"
