"""Rebuild a shard's lists from recorded commands and track the expected message order."""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import NamedTuple

from groupqueue.core.messages import ID_LENGTH
from proof.history import Effect, get_message_id
from proof.violations import Findings, format_group


class Move(NamedTuple):
    """The addition of an element to a list, or its removal."""

    id: str
    group: bytes
    element: bytes
    is_join: bool
    was_head: bool = False


class DeadLetter(NamedTuple):
    """A dead-lettered message."""

    entry: bytes
    element: bytes
    group: bytes
    reason: bytes
    cause_id: str
    """The failed message that this one followed to the dead letters, or an empty string."""


@dataclass(slots=True)
class Changes:
    """The changes that one operation made to a shard's messages."""

    moves: list[Move] = field(default_factory=list)
    """List additions and removals in execution order."""
    dead_letters: dict[str, DeadLetter] = field(default_factory=dict)
    """New dead letters by message id."""
    removed_dead_letters: dict[bytes, bytes] = field(default_factory=dict)
    """Elements of deleted dead letters by entry id."""
    scheduled: dict[str, bytes] = field(default_factory=dict)
    unscheduled: dict[str, bytes] = field(default_factory=dict)

    def join(self, group: bytes, element: bytes) -> None:
        """Record that an element was added to a list."""
        self.moves.append(Move(get_message_id(element), group, element, is_join=True))

    def leave(self, group: bytes, element: bytes, *, was_head: bool) -> None:
        """Record that an element was removed from a list."""
        self.moves.append(
            Move(get_message_id(element), group, element, is_join=False, was_head=was_head)
        )


class Lists:
    """The lists, dead letters and scheduled messages of one shard."""

    def __init__(self, findings: Findings) -> None:
        self._findings = findings
        self.groups: dict[bytes, deque[bytes]] = {}
        self.dead: dict[bytes, bytes] = {}
        """Dead-lettered elements by entry id, oldest first."""
        self.all_dead_letters: dict[bytes, DeadLetter] = {}
        """Dead letters by entry id, including those that have been removed."""
        self.scheduled: dict[str, bytes] = {}
        """The contents of the `scheduled:data` hash."""

    def ids(self, group: bytes, count: int) -> list[str]:
        """Return the ids of the first messages of a group."""
        return [get_message_id(element) for element in islice(self.groups.get(group, ()), count)]

    def apply(self, effect: Effect, number: int, changes: Changes) -> None:
        """Replay a command and record its result in `changes`."""
        kind, _, group = effect.key.partition(b":")
        if kind == b"q":
            self._apply_to_list(group, effect, number, changes)
        elif effect.key == b"dead":
            self._apply_to_dead_letters(effect, number, changes)
        elif effect.key == b"scheduled:data":
            self._apply_to_scheduled(effect, changes)

    def _apply_to_list(self, group: bytes, effect: Effect, number: int, changes: Changes) -> None:
        elements = self.groups.setdefault(group, deque())
        command, arguments, reply = effect.command, effect.arguments, effect.reply
        expected: object = reply
        if command in ("RPUSH", "LPUSH"):
            (elements.extend if command == "RPUSH" else elements.extendleft)(arguments)
            expected = len(elements)
            for element in arguments:
                changes.join(group, element)
        elif command in ("LPOP", "RPOP"):
            count = min(int(arguments[0]) if arguments else 1, len(elements))
            pop = elements.popleft if command == "LPOP" else elements.pop
            removed = [pop() for _ in range(count)]
            expected = (removed or None) if arguments else (removed[0] if removed else None)
            for element in removed:
                changes.leave(group, element, was_head=command == "LPOP")
        elif command == "LREM":
            index = elements.index(arguments[1]) if arguments[1] in elements else None
            expected = 0 if index is None else 1
            if index is not None:
                del elements[index]
                changes.leave(group, arguments[1], was_head=index == 0)
        elif command in ("UNLINK", "DEL"):
            for element in elements:
                changes.leave(group, element, was_head=True)
            elements.clear()
        else:
            self._findings.report(
                "I1", f"unexpected {command} on the list of {format_group(group)}", number
            )
        if expected != reply:
            text = f"{command} on the list of {format_group(group)} returned {_truncate(reply)}"
            self._findings.report("I1", f"{text}, expected {_truncate(expected)}", number)
        if not elements:
            del self.groups[group]

    def _apply_to_dead_letters(self, effect: Effect, number: int, changes: Changes) -> None:
        if effect.command == "XADD":
            fields = dict(zip(effect.arguments[1::2], effect.arguments[2::2], strict=True))
            element = fields[b"element"]
            reason, error = fields[b"reason"], fields.get(b"error", b"")
            cause_id = get_message_id(error[-ID_LENGTH:]) if reason == b"group" else ""
            dead_letter = DeadLetter(effect.reply, element, fields[b"group"], reason, cause_id)
            self.all_dead_letters[dead_letter.entry] = dead_letter
            self.dead[dead_letter.entry] = element
            changes.dead_letters[get_message_id(element)] = dead_letter
            return
        if effect.command == "XDEL":
            removed = [entry for entry in effect.arguments if entry in self.dead]
        else:  # The stream was trimmed, oldest first, or deleted.
            count = effect.reply if effect.command == "XTRIM" else len(self.dead)
            removed = list(islice(self.dead, count))
        changes.removed_dead_letters |= {entry: self.dead.pop(entry) for entry in removed}
        if effect.command in ("XDEL", "XTRIM") and len(removed) != effect.reply:
            text = f"{effect.reply} dead letters were deleted, expected {len(removed)}"
            self._findings.report("I1", text, number)

    def _apply_to_scheduled(self, effect: Effect, changes: Changes) -> None:
        if effect.command == "HSET":
            for name, data in zip(effect.arguments[::2], effect.arguments[1::2], strict=True):
                self.scheduled[name.decode()] = changes.scheduled[name.decode()] = data
            return
        removed = {name.decode(errors="replace") for name in effect.arguments}
        for message_id in (
            removed & self.scheduled.keys() if effect.command == "HDEL" else {*self.scheduled}
        ):
            changes.unscheduled[message_id] = self.scheduled.pop(message_id)


class ExpectedOrder:
    """The order in which each group's messages must finish.

    It is tracked independently of the Redis lists that store the messages.
    """

    def __init__(self) -> None:
        self._tail = self._front = 0
        self._keys: dict[str, tuple[bytes, int]] = {}
        self._heaps: dict[bytes, list[tuple[int, str]]] = {}

    def put_last(self, group: bytes, message_id: str) -> None:
        """Add a message at the tail of its group."""
        self._tail += 1
        self._put(group, message_id, self._tail)

    def put_first(self, group: bytes, message_ids: Sequence[str]) -> None:
        """Add messages at the head of their group, in the given order."""
        for message_id in reversed(message_ids):
            self._front -= 1
            self._put(group, message_id, self._front)

    def forget(self, message_id: str) -> None:
        """Remove a message from its group's expected order."""
        self._keys.pop(message_id, None)

    def first(self, group: bytes) -> str | None:
        """Return the id of the message that must finish next in a group."""
        heap = self._heaps.get(group, [])
        while heap:
            key, message_id = heap[0]
            if self._keys.get(message_id) == (group, key):
                return message_id
            heapq.heappop(heap)
        self._heaps.pop(group, None)
        return None

    def _put(self, group: bytes, message_id: str, key: int) -> None:
        self._keys[message_id] = (group, key)
        heapq.heappush(self._heaps.setdefault(group, []), (key, message_id))


def _truncate(value: object) -> str:
    text = repr(value)
    return text if len(text) < 100 else f"{text[:100]}…"
