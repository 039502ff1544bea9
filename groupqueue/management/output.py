"""How are tables, lengths of time and text from outside written to a terminal?

Group ids, errors and payloads may contain characters that control a terminal. They are
written as escapes.
"""

from __future__ import annotations

import datetime
import os
import unicodedata
from collections.abc import Sequence
from typing import Any

from django.utils import timezone

from groupqueue.core.inspection.snapshot import Snapshot, UnhandledTopic
from groupqueue.core.text import printable, truncate

Cell = str | int

NOTHING = "-"
MOST_ID_CHARACTERS = 60
MOST_NOTE_CHARACTERS = 80
_GAP = "  "


def table(columns: Sequence[str], rows: Sequence[Sequence[Cell]], *, empty: str = "") -> str:
    """Return aligned columns below their names, numbers to the right; `empty` without rows."""
    if not rows:
        return empty
    texts = [[f"{cell:,}" if isinstance(cell, int) else cell for cell in row] for row in rows]
    widths = [
        max(_width(name), *(_width(row[number]) for row in texts))
        for number, name in enumerate(columns)
    ]
    is_number = [isinstance(cell, int) for cell in rows[0]]

    def line(cells: Sequence[str]) -> str:
        padded = (
            " " * (width - _width(cell)) + cell if right else cell + " " * (width - _width(cell))
            for cell, width, right in zip(cells, widths, is_number, strict=True)
        )
        return _GAP.join(padded).rstrip()

    return "\n".join(map(line, ([name.upper() for name in columns], *texts)))


def pairs(rows: Sequence[tuple[str, str]]) -> str:
    """Return names and values in two columns, without the empty values."""
    shown = [(name, value) for name, value in rows if value]
    width = max(len(name) for name, _ in shown)
    return "\n".join(f"{name.ljust(width)}{_GAP}{value}" for name, value in shown)


def identifier(text: str) -> str:
    """Return an id as a cell."""
    return truncate(printable(text), MOST_ID_CHARACTERS)


def note(text: str, most: int = MOST_NOTE_CHARACTERS) -> str:
    """Return the beginning of a longer text as a cell."""
    return truncate(printable(" ".join(text.split())), most)


def humanised(seconds: float) -> str:
    """Return a length of time in two units at most: "0.4 s", "3 min 20 s", "4 d 3 h"."""
    if seconds < 1:
        return f"{int(max(0.0, seconds) * 10) / 10:.1f} s"
    minutes, second = divmod(int(seconds), 60)
    hours, minute = divmod(minutes, 60)
    days, hour = divmod(hours, 24)
    if days:
        return f"{days:,} d {hour} h"
    if hours:
        return f"{hours} h {minute} min"
    return f"{minutes} min {second} s" if minutes else f"{second} s"


def ago(then: datetime.datetime | None, now: datetime.datetime) -> str:
    """Return how long ago a moment was, or in how long it comes; a dash for None."""
    if then is None:
        return NOTHING
    passed = (now - then).total_seconds()
    return f"in {humanised(-passed)}" if passed < 0 else f"{humanised(passed)} ago"


def clock_time(then: datetime.datetime | None) -> str:
    """Return a moment to the second, in the current time zone; empty for None."""
    return "" if then is None else f"{timezone.localtime(then):%Y-%m-%d %H:%M:%S}"


def without_handler(topic: UnhandledTopic) -> str:
    """Return a line on groups that no worker has a handler for."""
    return (
        f"no handler for topic '{identifier(topic.topic)}': {topic.groups:,}"
        f" {'group waits' if topic.groups == 1 else 'groups wait'}, since {clock_time(topic.since)}"
    )


def stopped_since(snapshot: Snapshot) -> str:
    """Say since when a queue is stopped, and in which shards if not in all."""
    shards = ", ".join(map(str, snapshot.stopped_only_in))
    where = f", but only in shards {shards}" if shards else ""
    return f"stopped since {clock_time(snapshot.stopped_since)}{where}"


def _width(text: str) -> int:
    """Return how many columns a text takes in a terminal."""
    if text.isascii():
        return len(text)
    return sum(
        0
        if unicodedata.combining(character)
        else 1 + (unicodedata.east_asian_width(character) in "WF")
        for character in text
    )


# Broken pipes -----------------------------------------------------------------------------


def write_into_nothing(output: Any) -> None:
    """Let all that is still written to a stream vanish: Python would complain of it at its exit."""
    nowhere = os.open(os.devnull, os.O_WRONLY)
    os.dup2(nowhere, output.fileno())
    os.close(nowhere)
