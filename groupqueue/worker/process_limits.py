"""Decide when a worker process should be replaced."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable

from groupqueue.common.system import system
from groupqueue.worker.lease_table import LeaseTable
from groupqueue.worker.options import WorkerOptions

MEMORY_CHECK_SECONDS = 0.01


class RecyclingLimits:
    """Enforces --max-messages-per-child and --max-memory-per-child.

    A process that reaches a limit stops claiming messages and requests a replacement.
    The supervisor replies with "recycle" or "defer".
    After "defer", the process keeps handling messages until the supervisor can replace it.
    """

    def __init__(
        self, options: WorkerOptions, table: LeaseTable, report: Callable[[dict[str, object]], None]
    ) -> None:
        """Record the initial memory use. Call this only after the process has started up."""
        self._table = table
        self.is_deferred = False
        self._max_messages = options.max_messages_per_child or sys.maxsize
        self._max_bytes = options.max_memory_per_child
        self._threads = options.concurrency
        self._report = report
        self._has_requested_recycle = False
        self._next_check_at = 0.0
        if self._max_bytes:
            used_bytes = system.get_resident_bytes()
            if used_bytes > self._max_bytes:
                report({"initial_bytes": used_bytes})
                self._max_bytes = None  # A replacement process would exceed the limit too.

    def check(self) -> None:
        """Request a replacement process if a limit has been reached."""
        if self._has_requested_recycle:
            return
        if not self._table.attempted:  # Each process must make progress before it is replaced.
            return
        if self._table.attempted >= self._max_messages:
            self._request_recycle("reached --max-messages-per-child")
            return
        if not self._max_bytes:
            return
        now = time.monotonic()
        if now < self._next_check_at:
            return
        self._next_check_at = now + MEMORY_CHECK_SECONDS
        used_bytes = system.get_resident_bytes()
        if used_bytes > self._max_bytes:
            self._request_recycle(
                f"uses {used_bytes / 2**20:.0f}M of memory, which exceeds --max-memory-per-child"
            )

    def limit_capacity(self, capacity: int) -> int:
        """Return `capacity`, reduced so that prefetching doesn't exceed the message limit."""
        if self.is_deferred:
            return capacity
        if self._has_requested_recycle or self._table.attempted >= self._max_messages:
            return 0
        messages_left = self._max_messages - self._table.attempted
        # Keep every thread busy until the limit is reached, even if that exceeds it slightly.
        return min(capacity, max(self._threads, messages_left))

    def _request_recycle(self, reason: str) -> None:
        self._has_requested_recycle = True
        self._report({"recycle": f"{reason} (messages: {self._table.attempted:,})"})
