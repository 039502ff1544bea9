"""A binary log of handler calls, shared by all worker processes."""

from __future__ import annotations

import functools
import os
import struct
from collections.abc import Iterable
from typing import IO, NamedTuple

_ENTRY_FORMAT = struct.Struct("idddi?")


class Entry(NamedTuple):
    """One call of the handler."""

    account: int
    started_at: float
    ended_at: float
    cpu_seconds: float
    messages: int
    is_late: bool
    """Whether this message, or a later one for the same account, had already been applied."""


def write(path: str, entry: Entry) -> None:
    """Append an entry."""
    os.write(_open_log(path), _ENTRY_FORMAT.pack(*entry))


def read(file: IO[bytes]) -> list[Entry]:
    """Return the complete entries appended since the last call."""
    size = os.fstat(file.fileno()).st_size - file.tell()
    return list(
        map(Entry._make, _ENTRY_FORMAT.iter_unpack(file.read(size - size % _ENTRY_FORMAT.size)))
    )


def count_overlaps(entries: Iterable[Entry]) -> int:
    """Count the calls that started while another call for the same account was running."""
    count = 0
    busy_until: dict[int, float] = {}
    for entry in sorted(entries):
        until = busy_until.get(entry.account, 0.0)
        count += entry.started_at < until
        busy_until[entry.account] = max(until, entry.ended_at)
    return count


@functools.cache
def _open_log(path: str) -> int:
    return os.open(path, os.O_WRONLY | os.O_APPEND)
