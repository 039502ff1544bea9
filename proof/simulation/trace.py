"""Write a run's events as lines that a person can read."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any

from proof.simulation.history import Message

_RANDOM_ID = re.compile(r"[0-9a-f]{26}([0-9a-f]{6})")
_PAYLOAD = re.compile(r'\d*\["django\.tasks",.*', re.DOTALL)
_UNPRINTABLE = re.compile(r"[^ -~]+")


class Trace:
    """The events of one run."""

    def __init__(self) -> None:
        self._events: list[tuple[float, str, str]] = []

    def add(self, at: float, actor: str, text: str) -> None:
        self._events.append((at, actor, text))

    def format(self, messages: Iterable[Message]) -> list[str]:
        """Return a line for each event, with names in place of the messages' ids."""
        names = {message.id: f"<{message.name}>" for message in messages if message.id}

        def shorten(match: re.Match[str]) -> str:
            return match[1]

        lines = []
        for at, actor, text in self._events:
            line = f"{at:9.4f} {actor:18} {text}"
            for message_id, name in names.items():
                line = line.replace(message_id, name)
            lines.append(_RANDOM_ID.sub(shorten, line))
        return lines


def format_value(value: Any) -> str:
    """Format a script's arguments or reply, without the messages' payloads."""
    if isinstance(value, list | tuple):
        return f"[{' '.join(map(format_value, value))}]"
    text = value.decode("latin-1") if isinstance(value, bytes) else str(value)
    return _UNPRINTABLE.sub("?", _PAYLOAD.sub("...", text)) or "-"
