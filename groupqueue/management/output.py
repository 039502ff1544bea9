"""Format tables and untrusted text for the terminal.

Group names, errors and payloads can contain terminal control characters, which are escaped.
"""

from __future__ import annotations

import contextlib
import datetime
import itertools
import os
import sys
import unicodedata
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from django.core.management.base import CommandError

from groupqueue.common.time_formats import format_duration
from groupqueue.core.display_names import abbreviate_ungrouped, format_payload, shorten_name
from groupqueue.core.text_formatting import printable, truncate
from groupqueue.reports.glossary import OUTCOMES, REASONS, STATUSES

Cell = str | int

EMPTY_VALUE = "-"
MAX_ID_LENGTH = 60
MAX_EXCERPT_LENGTH = 80
MAX_PAYLOAD_LENGTH = 200
_GAP = "  "


class StreamedList(list[Any]):
    """A JSON array whose items are read from an iterator while it is being printed."""

    def __init__(self, items: Iterator[Any]) -> None:
        super().__init__(itertools.islice(items, 1))  # The encoder checks whether it is empty.
        self._rest = items

    def __iter__(self) -> Iterator[Any]:
        return itertools.chain(super().__iter__(), self._rest)


def escape_output(text: str) -> str:
    """Escape all control characters except newlines. Commands apply this to whatever they print."""
    return "\n".join(map(printable, text.split("\n")))


def escape_for_stream(text: str, stream: Any) -> str:
    """Also escape the characters that the stream's encoding lacks, as in a pipe on Windows."""
    encoding = getattr(stream, "encoding", None) or "utf-8"
    return escape_output(text).encode(encoding, "backslashreplace").decode(encoding)


@contextlib.contextmanager
def escaped_errors() -> Iterator[None]:
    """Escape the message of a CommandError, which Django prints unchanged."""
    try:
        yield
    except CommandError as error:
        error.args = (escape_output(str(error)),)
        raise


def show_progress(progress: str, stream: Any = None) -> None:
    """Overwrite the progress line if the stream, by default stderr, is a terminal."""
    stream = stream or sys.stderr
    if hasattr(stream, "isatty") and stream.isatty():
        stream.write(f"\r\x1b[K{progress}")
        stream.flush()


def table(columns: Sequence[str], rows: Sequence[Sequence[Cell]], *, empty: str = "") -> str:
    """Format rows as a table with right-aligned numbers. Return `empty` if there are no rows."""
    if not rows:
        return empty
    texts = [[f"{cell:,}" if isinstance(cell, int) else cell for cell in row] for row in rows]
    widths = [
        max(_width(name), *(_width(row[index]) for row in texts))
        for index, name in enumerate(columns)
    ]
    is_number = [any(isinstance(cell, int) for cell in cells) for cells in zip(*rows, strict=True)]

    def format_row(cells: Sequence[str]) -> str:
        padded = (
            " " * (width - _width(cell)) + cell if right else cell + " " * (width - _width(cell))
            for cell, width, right in zip(cells, widths, is_number, strict=True)
        )
        return _GAP.join(padded).rstrip()

    return "\n".join(map(format_row, ([name.upper() for name in columns], *texts)))


def pairs(rows: Sequence[tuple[str, str]]) -> str:
    """Format (name, value) pairs in two columns, omitting empty values."""
    non_empty = [(name, value) for name, value in rows if value]
    width = max(len(name) for name, _ in non_empty) if non_empty else 0
    return "\n".join(f"{name.ljust(width)}{_GAP}{value}" for name, value in non_empty)


def identifier(text: str) -> str:
    """Escape and truncate an identifier."""
    return shorten_name(printable(text), MAX_ID_LENGTH)


def group_name(group: str, message_id: str = "") -> str:
    """Format a group, or the message that stands for it if that is ungrouped."""
    short_id = abbreviate_ungrouped(group, message_id)
    return f"message {short_id}" if short_id else identifier(group)


def message_cells(message_id: str, group: str, *names: str) -> tuple[str, ...]:
    """Format a message's id, its group unless it is ungrouped, and further identifiers."""
    texts = message_id, "" if group == message_id else group, *names
    return tuple(identifier(text) or EMPTY_VALUE for text in texts)


def excerpt(text: str, max_length: int = MAX_EXCERPT_LENGTH) -> str:
    """Escape text and truncate it to a single line."""
    return truncate(printable(" ".join(text.split())), max_length)


def payload_excerpt(topic: str, data: Mapping[str, Any]) -> str:
    """Format the "payload" of a serialized message on one line."""
    if "payload" not in data:
        return "(hidden)"
    text = truncate(format_payload(topic, data["payload"]), MAX_PAYLOAD_LENGTH)
    return truncate(printable(text), MAX_PAYLOAD_LENGTH)


def outcome_label(outcome: str) -> str:
    """Return the admin's word for the outcome of a finished message."""
    return str(OUTCOMES.get(outcome, outcome))


def state_label(state: str) -> str:
    """Return the admin's word for where a message is, or else for how it has ended."""
    return str(STATUSES.get(state, outcome_label(state)))


def reason_label(reason: str) -> str:
    """Return the admin's wording of why a message was halted or dead-lettered."""
    return str(REASONS.get(reason, reason))


def pluralize(count: int, noun: str) -> str:
    """Format a count with a regular noun, such as "1 group" or "1,500 groups"."""
    suffix = "es" if noun.endswith("s") else "s"
    return f"{count:,} {noun}{'' if count == 1 else suffix}"


def relative_time(then: datetime.datetime | None, now: datetime.datetime) -> str:
    """Format a time relative to `now`, such as "5 s ago" or "in 5 s", or a dash for None."""
    if then is None:
        return EMPTY_VALUE
    elapsed = (now - then).total_seconds()
    return f"in {format_duration(-elapsed)}" if elapsed < 0 else f"{format_duration(elapsed)} ago"


def _width(text: str) -> int:
    """Return the display width of text in terminal columns."""
    if text.isascii():
        return len(text)
    return sum(
        0
        if unicodedata.combining(character)
        else 1 + (unicodedata.east_asian_width(character) in "WF")
        for character in text
    )


# Broken pipes -----------------------------------------------------------------------------


def redirect_to_devnull(stream: Any) -> None:
    """Discard further output, so that Python doesn't report the broken pipe at exit."""
    devnull = os.open(os.devnull, os.O_WRONLY)
    os.dup2(devnull, stream.fileno())
    os.close(devnull)
