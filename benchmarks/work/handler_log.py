"""What did the handlers do? All processes append that to one file."""

from __future__ import annotations

import functools
import os
import struct
from collections.abc import Iterable
from typing import IO, NamedTuple

_LAYOUT = struct.Struct("idddi?")


class Entry(NamedTuple):
    """One call of the handler."""

    account: int
    begun_at: float
    ended_at: float
    cpu_seconds: float
    messages: int
    is_late: bool
    """Whether this message, or a later one of its account, had been booked before."""


def write(path: str, entry: Entry) -> None:
    """Append an entry."""
    os.write(_opened(path), _LAYOUT.pack(*entry))


def read(file: IO[bytes]) -> list[Entry]:
    """Return the whole entries that were appended since the last call."""
    size = os.fstat(file.fileno()).st_size - file.tell()
    return list(map(Entry._make, _LAYOUT.iter_unpack(file.read(size - size % _LAYOUT.size))))


def overlapping(entries: Iterable[Entry]) -> int:
    """Count the calls that began while another one was at work on their account."""
    count = 0
    busy_until: dict[int, float] = {}
    for entry in sorted(entries):
        until = busy_until.get(entry.account, 0.0)
        count += entry.begun_at < until
        busy_until[entry.account] = max(until, entry.ended_at)
    return count


@functools.cache
def _opened(path: str) -> int:
    return os.open(path, os.O_WRONLY | os.O_APPEND)
