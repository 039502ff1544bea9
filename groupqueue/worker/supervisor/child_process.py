"""The supervisor's state for one worker process."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from groupqueue.exceptions import HandlerTimeout
from groupqueue.worker.options import WorkerOptions
from groupqueue.worker.scoreboard import Entry, Scoreboard
from groupqueue.worker.supervisor.original_command_line import EntryPoint
from groupqueue.worker.supervisor.process_status import ProcessStatus
from groupqueue.worker.supervisor.spawning import SpawnedProcess


class Hang(NamedTuple):
    """A lease whose timeout made the supervisor kill the process."""

    entry: Entry
    error: HandlerTimeout
    is_cause: bool
    """Whether the lease's message is known to have caused the timeout."""


@dataclass(slots=True, eq=False)
class ChildProcess:
    """The state of one worker process.

    A process that crashes is restarted with the same `ChildProcess`. A process that is recycled
    can overlap with its replacement, so the replacement gets a new one with the same `number`.
    """

    number: int
    """The position among the worker's processes, counted from 0."""
    options: WorkerOptions

    # These three are None while no process is running.
    process: subprocess.Popen[bytes] | None = None
    report_fd: int | None = None
    """The read end of the process's report pipe."""
    scoreboard: Scoreboard | None = None

    # These describe the latest process, even after it has exited. All times are monotonic.
    entry_point: EntryPoint | None = None
    """The script that the process runs, or None if it only calls `django.setup()`."""
    started_at: float = 0.0
    status: ProcessStatus = field(default_factory=ProcessStatus)
    partial_line: bytes = b""
    """An incomplete line read from the report pipe."""
    reported_at: float = 0.0

    # Hang detection.
    checked_at: float = 0.0
    watched_since: float = 0.0
    """The time since which the scoreboard has been checked without a pause."""
    hangs: Sequence[Hang] = ()
    """Empty unless the process was killed because of a timeout."""

    # Stopping and restarting.
    consecutive_crashes: int = 0
    """Determines the delay before the next restart."""
    consecutive_failed_starts: int = 0
    """How many processes in a row could not be run, or exited before they had started up."""
    restart_at: float | None = None
    kill_at: float | None = None
    """The time at which to kill the process, once it has been told to stop."""
    is_done: bool = False
    """Whether no process is running or scheduled. The worker exits once all children are done."""
    is_suspended: bool = False
    """Whether the process must stay stopped while an isolation process has reserved the worker."""

    # Recycling.
    is_retiring: bool = False
    """Whether the process is draining before it is replaced."""
    is_replaced: bool = False
    """Whether a child has been added to replace this one."""
    is_replacement: bool = False
    """Whether the process was started to replace a recycled process."""
    unimported: Sequence[str] = ()
    """`status.unimported` of the latest process with this number that finished starting up."""
    import_retries: int = 0
    """How many times in a row a process has been replaced to import those modules again."""

    def attach(self, spawned: SpawnedProcess) -> None:
        """Track a new process, and forget the state of the previous process."""
        self.process = spawned.process
        self.report_fd = spawned.report_read_fd
        self.scoreboard = spawned.scoreboard
        self.status = ProcessStatus()
        self.partial_line = b""
        self.hangs = ()
        self.started_at = time.monotonic()
        self.restart_at = None
        self.kill_at = None
