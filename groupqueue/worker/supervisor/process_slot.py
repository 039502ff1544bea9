"""The supervisor's state for one worker process."""

from __future__ import annotations

import subprocess
from dataclasses import dataclass, field
from typing import Any

from groupqueue.worker.options import WorkerOptions
from groupqueue.worker.supervisor.entry_point import EntryPoint


@dataclass(slots=True, eq=False)
class ProcessSlot:
    """Where one of the worker's processes runs, and after its death the next one."""

    number: int
    options: WorkerOptions
    process: subprocess.Popen[bytes] | None = None
    report: int | None = None
    """The file descriptor on which the process tells of its start, and its figures."""
    unread: bytes = b""
    """The beginning of a line that has not arrived completely."""
    status: dict[str, Any] = field(default_factory=dict)
    """What the process has reported, the latest of each kind."""
    heard_at: float = 0.0
    """When it last reported anything, monotonic."""
    started_at: float = 0.0
    deaths_in_a_row: int = 0
    failed_starts_in_a_row: int = 0
    restart_at: float | None = None
    entry_point: EntryPoint | None = None
    """The program that the process runs; None if it only starts Django."""
    is_done: bool = field(default=False)
