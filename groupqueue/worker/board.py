"""Shared memory in which a worker process shows its leases to the supervisor.

The supervisor can read the board while the process is stuck holding the GIL, and after it has died.
Each lease has a fixed-size entry, so an update is a single write without a system call.
"""

from __future__ import annotations

import contextlib
import enum
import faulthandler
import math
import mmap
import os
import resource
import signal
import struct
import tempfile
import time
from collections.abc import Callable
from functools import partial
from typing import IO, NamedTuple

DUMP_SIGNAL = signal.SIGVTALRM
"""Makes a process append the stacks of its threads to the board's file."""
MAX_DUMP_BYTES = 1 << 20

_HEADER = struct.Struct("dQ")  # The last pulse, and the number of entries that have been used.
# Token, queue, shard, message id and key, followed by the fields of `_STATUS`.
_IDENTITY = "QHH32sH562s"
# Start time, deadline, thread, label and activity. The activity is written last.
_STATUS = struct.Struct("=ddQ256pB")
_ENTRY = struct.Struct(f"={_IDENTITY}{_STATUS.format[1:]}")
_ENTRY_BYTES = 1024
_STATUS_OFFSET, _ACTIVITY_OFFSET = _ENTRY.size - _STATUS.size, _ENTRY.size - 1
_DEADLINE_OFFSET = _STATUS_OFFSET + struct.calcsize("=d")
_SESSION_BYTES = 512 * 1024
_MIN_BYTES, _MAX_BYTES = 1 << 20, 1 << 26  # Unused entries take no memory.
# A sandbox may lack or deny memfd_create(), and a container may have no writable /tmp.
_FILE_OPENERS: tuple[Callable[[], IO[bytes]], ...] = (
    lambda: open(os.memfd_create("groupqueue-board"), "r+b"),  # noqa: SIM115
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


class Board:
    """A worker process writes to its board, and the supervisor only reads it."""

    def __init__(self, fd: int = -1) -> None:
        """Map the file of a board. Without a file, the board is private to this process."""
        self.fd = fd
        size = _MAX_BYTES if fd < 0 else min(os.fstat(fd).st_size, _MAX_BYTES)
        self._memory = mmap.mmap(fd, size)
        self.capacity = (size - _SESSION_BYTES) // _ENTRY_BYTES - 1
        """The number of leases that the process can hold."""
        self.sessions = self._memory, range(len(self._memory))[-_SESSION_BYTES:]
        """The memory and the offsets that are reserved for records of database sessions."""
        self._free: list[int] = []
        self._used = 0
        self.write = partial(_ENTRY.pack_into, self._memory)
        """Takes an offset and the fields of `Entry`, with the length of the key before the key."""

    @classmethod
    def create(cls) -> Board:
        """Create an empty board for a new process. It is private if no file can be created."""
        limit, _ = resource.getrlimit(resource.RLIMIT_FSIZE)
        size = _MAX_BYTES if limit < 0 else min(limit - MAX_DUMP_BYTES, _MAX_BYTES)
        for open_file in _FILE_OPENERS if size >= _MIN_BYTES else ():
            with contextlib.suppress(AttributeError, OSError), open_file() as file:
                file.truncate(size)
                board = cls(file.fileno())
                board.fd = os.dup(board.fd)
                return board
        return cls()

    def close(self) -> None:
        """Free the board's memory and close its file."""
        self._memory.close()
        if self.fd >= 0:
            os.close(self.fd)

    # In the worker process ------------------------------------------------------------------

    def enable_dumps(self) -> None:
        """Respond to DUMP_SIGNAL, even if a handler holds the GIL."""
        if self.fd >= 0:
            os.lseek(self.fd, len(self._memory), os.SEEK_SET)
            faulthandler.register(DUMP_SIGNAL, self.fd)

    def pulse(self) -> None:
        """Show that the process can still run Python code."""
        struct.pack_into("d", self._memory, 0, time.monotonic())

    def allocate(self) -> int:
        """Reserve an entry and return its offset."""
        if self._free:
            return self._free.pop()
        self._used += 1
        struct.pack_into("Q", self._memory, 8, self._used)
        return self._used * _ENTRY_BYTES

    def free(self, offset: int) -> None:
        """Clear an entry for reuse."""
        self._memory[offset + _ACTIVITY_OFFSET] = 0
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
        start, name = offset + _STATUS_OFFSET, label.encode("utf-8", "replace")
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
        """The monotonic time of the last pulse, or 0 if the process hasn't used the board."""
        return float(_HEADER.unpack_from(self._memory)[0])

    def read(self, offset: int) -> Entry:
        """Return the entry at an offset."""
        (
            token,
            queue,
            shard,
            message_id,
            size,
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
            key[:size],
            started_at,
            deadline or math.inf,  # An entry is zeroed while it is being written.
            thread,
            label.decode(errors="replace"),
            Activity(activity),
        )

    def read_all(self) -> list[Entry]:
        """Return all leases except the unstarted ones."""
        used = _HEADER.unpack_from(self._memory)[1]
        offsets = range(_ENTRY_BYTES, (1 + used) * _ENTRY_BYTES, _ENTRY_BYTES)
        entries = (
            self.read(offset) for offset in offsets if self._memory[offset + _ACTIVITY_OFFSET]
        )
        return [entry for entry in entries if entry.activity]

    def read_dump(self) -> str:
        """Return the stacks that the process wrote in response to DUMP_SIGNAL."""
        return os.pread(self.fd, MAX_DUMP_BYTES, len(self._memory)).decode(errors="replace")
