"""Shared memory in which a worker process shows its leases to the supervisor.

The supervisor can read the scoreboard while the process is stuck holding the GIL, and after it has
died. Each lease has a fixed-size entry, so an update is a single write without a system call.

The scoreboard's file has four parts. A supervisor may start processes of another release, so the
layout must not change:

    header    The time of the last pulse, and how many entries have been used. As large as an entry.
    entries   One for each lease. An entry is identified by its offset.
    sessions  Records of the process's database sessions, at the end of the mapped memory.
    dump      The stacks of the process's threads, appended after the mapped memory on request.
"""

from __future__ import annotations

import contextlib
import enum
import math
import mmap
import os
import struct
import tempfile
import time
from collections.abc import Callable
from functools import partial
from typing import IO, NamedTuple

from groupqueue.common.system import system

MAX_DUMP_BYTES = 1 << 20

NO_FILE = -1
"""The file descriptor of a scoreboard that is private to one process."""

_HEADER = struct.Struct("dQ")
_PULSE_OFFSET = 0
_USED_OFFSET = struct.calcsize("d")

# An entry begins with the token, queue, shard, message id, length of the key, and key.
_IDENTITY_FORMAT = "QHH32sH562s"
# It ends with the start time, deadline, thread, label and activity. The activity is written last.
_STATUS_FORMAT = "ddQ256pB"
_STATUS = struct.Struct(f"={_STATUS_FORMAT}")
_ENTRY = struct.Struct(f"={_IDENTITY_FORMAT}{_STATUS_FORMAT}")
_ENTRY_BYTES = 1024
# Offsets within an entry.
_STATUS_OFFSET = _ENTRY.size - _STATUS.size
_DEADLINE_OFFSET = _STATUS_OFFSET + struct.calcsize("=d")
_ACTIVITY_OFFSET = _ENTRY.size - 1

_SESSION_BYTES = 512 * 1024
_MIN_BYTES = 1024 * 1024
_MAX_BYTES = 64 * 1024 * 1024  # Unused entries take no memory.
# A sandbox may lack or deny memfd_create(), and a container may have no writable /tmp.
_FILE_OPENERS: tuple[Callable[[], IO[bytes]], ...] = (
    lambda: open(os.memfd_create("groupqueue-scoreboard"), "r+b"),  # noqa: SIM115
    lambda: tempfile.TemporaryFile(dir="/dev/shm"),  # noqa: SIM115
    tempfile.TemporaryFile,
)


class Activity(enum.IntEnum):
    """What a process is doing with a lease."""

    UNSTARTED = 0
    PREPARING = 1
    RUNNING = 2
    """A handler was called with the lease's first message, and with no other."""
    RUNNING_OTHERS = 3
    """A handler was called with a batch, or with a later message of the lease."""
    RAN = 4
    """The lease's latest call has ended, but the lease hasn't been settled."""


class Entry(NamedTuple):
    """A lease whose messages are being prepared, are running or have run."""

    token: int
    queue: int
    """The index of the queue in the worker's options."""
    shard: int
    message_id: str
    key: bytes
    started_at: float
    deadline: float
    thread: int
    label: str
    activity: Activity


class Scoreboard:
    """A worker process writes to its scoreboard, and the supervisor only reads it."""

    def __init__(self, fd: int = NO_FILE) -> None:
        """Map the file of a scoreboard. Without a file, it is private to this process."""
        self.fd = fd
        size = _MAX_BYTES if fd == NO_FILE else min(os.fstat(fd).st_size, _MAX_BYTES)
        self._memory = mmap.mmap(fd, size)
        sessions_offset = size - _SESSION_BYTES
        self.capacity = sessions_offset // _ENTRY_BYTES - 1  # The header takes one entry's space.
        """The number of leases that the process can hold."""
        self.sessions = (self._memory, range(sessions_offset, size))
        """The memory and the offsets that are reserved for records of database sessions."""
        self._free: list[int] = []
        """The offsets of the entries that can be reused."""
        self._used = 0
        """The number of entries that have ever been used, including the free ones."""
        self.write = partial(_ENTRY.pack_into, self._memory)
        """Write a whole entry. This runs for every lease, and is faster than a method.

        Takes an offset and the fields of `Entry`, with the length of the key before the key.
        """

    @classmethod
    def create(cls) -> Scoreboard:
        """Create an empty scoreboard for a new process. It is private if no file can be created."""
        size = min(_MAX_BYTES, system.get_max_mapped_bytes() - MAX_DUMP_BYTES)
        if size < _MIN_BYTES:
            return cls()
        for open_file in _FILE_OPENERS:
            # AttributeError means that this system has no memfd_create().
            with contextlib.suppress(AttributeError, OSError), open_file() as file:
                file.truncate(size)
                scoreboard = cls(file.fileno())
                # The original is closed at the end of the block.
                scoreboard.fd = os.dup(scoreboard.fd)
                return scoreboard
        return cls()

    def close(self) -> None:
        """Free the scoreboard's memory and close its file."""
        self._memory.close()
        if self.fd != NO_FILE:
            os.close(self.fd)

    # In the worker process ------------------------------------------------------------------

    def enable_dumps(self) -> None:
        """Respond to requests for a dump, even if a handler holds the GIL."""
        if self.fd != NO_FILE:
            os.lseek(self.fd, len(self._memory), os.SEEK_SET)
            system.enable_stack_dumps(self.fd)

    def pulse(self) -> None:
        """Show that the process can still run Python code."""
        struct.pack_into("d", self._memory, _PULSE_OFFSET, time.monotonic())

    def allocate(self) -> int:
        """Reserve an entry and return its offset."""
        if self._free:
            return self._free.pop()
        self._used += 1
        struct.pack_into("Q", self._memory, _USED_OFFSET, self._used)
        return self._used * _ENTRY_BYTES

    def free(self, offset: int) -> None:
        """Clear an entry for reuse."""
        self._memory[offset + _ACTIVITY_OFFSET] = 0  # Activity.UNSTARTED is slower to look up.
        self._free.append(offset)

    def write_status(  # noqa: PLR0917
        self,
        offset: int,
        started_at: float,
        deadline: float,
        thread: int,
        label: str,
        activity: int,
    ) -> None:
        """Write the fields from `started_at` onwards."""
        start = offset + _STATUS_OFFSET
        name = label.encode("utf-8", "replace")
        _STATUS.pack_into(self._memory, start, started_at, deadline, thread, name, activity)

    def clear_deadline(self, offset: int) -> None:
        """Keep the supervisor from enforcing an entry's timeout."""
        struct.pack_into("=d", self._memory, offset + _DEADLINE_OFFSET, math.inf)

    def write_activity(self, offset: int, activity: int) -> None:
        """Write only the activity."""
        self._memory[offset + _ACTIVITY_OFFSET] = activity

    # In either process ----------------------------------------------------------------------

    @property
    def pulsed_at(self) -> float:
        """The monotonic time of the last pulse, or 0 if the process hasn't used the scoreboard."""
        pulsed_at, _used = _HEADER.unpack_from(self._memory)
        return float(pulsed_at)

    def read(self, offset: int) -> Entry:
        """Return the entry at an offset."""
        (
            token,
            queue,
            shard,
            message_id,
            key_length,
            key,
            started_at,
            deadline,
            thread,
            label,
            activity,
        ) = _ENTRY.unpack_from(self._memory, offset)
        return Entry(
            token,
            queue,
            shard,
            message_id.rstrip(b"\0").decode(errors="surrogateescape"),
            key[:key_length],
            started_at,
            deadline or math.inf,  # An entry is zeroed while it is being written.
            thread,
            label.decode(errors="replace"),
            Activity(activity),
        )

    def read_all(self) -> list[Entry]:
        """Return all leases except the unstarted ones."""
        _pulsed_at, used = _HEADER.unpack_from(self._memory)
        entries = []
        for position in range(1, used + 1):  # The header is at position 0.
            offset = position * _ENTRY_BYTES
            if self._memory[offset + _ACTIVITY_OFFSET] == Activity.UNSTARTED:
                continue
            entry = self.read(offset)
            # The worker process may have freed the entry since the check above.
            if entry.activity is not Activity.UNSTARTED:
                entries.append(entry)
        return entries

    def read_dump(self) -> str:
        """Return the stacks that the process wrote on request."""
        return os.pread(self.fd, MAX_DUMP_BYTES, len(self._memory)).decode(errors="replace")
