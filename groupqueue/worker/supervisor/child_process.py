"""The supervisor's state for one worker process."""

from __future__ import annotations

import subprocess
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from groupqueue.exceptions import HandlerTimeout
from groupqueue.worker.board import Board, Entry
from groupqueue.worker.options import WorkerOptions
from groupqueue.worker.supervisor.original_command_line import EntryPoint


@dataclass(slots=True, eq=False)
class ChildProcess:
    """The state of one worker process. It is kept when the process is restarted."""

    number: int
    options: WorkerOptions
    process: subprocess.Popen[bytes] | None = None
    report_fd: int | None = None
    """The read end of the process's report pipe."""
    board: Board | None = None
    hangs: Sequence[tuple[Entry, HandlerTimeout, bool]] = ()
    """After a kill for a timeout: each lease, its error and whether it is the cause."""
    partial_line: bytes = b""
    """An incomplete line read from the report pipe."""
    status: dict[str, Any] = field(default_factory=dict)
    """The latest value of each field that the process has reported."""
    reported_at: float = 0.0
    """The monotonic time of the last report."""
    checked_at: float = 0.0
    watched_since: float = 0.0
    """The monotonic time since which the board has been checked without a pause."""
    started_at: float = 0.0
    consecutive_crashes: int = 0
    consecutive_failed_starts: int = 0
    restart_at: float | None = None
    kill_at: float | None = None
    """The monotonic time at which to kill the process, once it has been told to stop."""
    entry_point: EntryPoint | None = None
    """The script that the process runs, or None if it only calls `django.setup()`."""
    is_done: bool = field(default=False)
    is_suspended: bool = False
    """Whether the process must stay stopped while an isolation process has reserved the worker."""
    is_retiring: bool = False
    """Whether the process is draining before it is replaced."""
    is_replaced: bool = False
    """Whether a child has been added to replace this one."""
    is_replacement: bool = False
    """Whether the process was started to replace a recycled process."""
    unimported: Sequence[str] = ()
    """The modules with handlers that the last process to start here could not import."""
    import_retries: int = 0
    """How many times in a row a process has been replaced to import them again."""
