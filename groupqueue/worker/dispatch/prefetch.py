"""Prefetch leases so that fast handlers don't wait for Redis.

A fetch takes longer than a fast handler, so fetching one message at a time would leave the handler
threads idle. A worker whose handlers have been fast therefore claims several groups at once. Each
message still has its own lease and settlement. If the process stays at capacity, the dispatcher
gives the queued leases back.
"""

from __future__ import annotations

import threading
import time

from groupqueue.worker.lease_table import LeaseTable

# Prefetch only as much as can be handled in this time, based on recent handler durations.
PREFETCH_WINDOW_SECONDS = 0.025
MAX_PREFETCH = 63
# Queued leases are given back once the process has been at capacity for this long.
PREFETCH_TIMEOUT_SECONDS = 0.05

# No queue is ever this short.
_NOT_WAITING = -1


class Prefetch:
    """Decides how many calls may be queued behind the running ones."""

    def __init__(self, table: LeaseTable, *, is_enabled: bool = True) -> None:
        self.is_enabled = is_enabled
        self._table = table
        self._is_low = threading.Event()
        self._low_count = _NOT_WAITING
        """The number of queued calls at which to set `_is_low`."""
        self._average_seconds = float("inf")
        """A moving average of the time per lease. A slow lease raises it immediately."""

    @property
    def spare(self) -> int:
        """The number of leases that may be prefetched beyond the concurrency limit."""
        is_slow = self._average_seconds >= PREFETCH_WINDOW_SECONDS
        if is_slow or not self.is_enabled or self.is_stalled:
            return 0
        per_thread = int(PREFETCH_WINDOW_SECONDS / max(self._average_seconds, 1e-6))
        return min(MAX_PREFETCH, self._table.concurrency * per_thread)

    @property
    def is_stalled(self) -> bool:
        """Whether the process has been at capacity for longer than the prefetch timeout."""
        table = self._table
        is_busy = len(table.running) == table.concurrency
        return is_busy and time.monotonic() - table.last_started_at >= PREFETCH_TIMEOUT_SECONDS

    @property
    def is_cycling(self) -> bool:
        """Whether handlers are fast, and one has started a moment ago."""
        is_recent = time.monotonic() - self._table.last_started_at < PREFETCH_TIMEOUT_SECONDS
        return is_recent and self.spare > 0

    def wait_until_at_most(self, count: int, seconds: float) -> None:
        """Block for up to `seconds`, until at most `count` calls are queued.

        The dispatcher calls this instead of waking up for each finished lease, which would cost
        more than a fast handler. Only one thread may wait at a time.
        """
        queued = self._table.queued
        if len(queued) <= count:
            return
        self._is_low.clear()
        self._low_count = count
        if len(queued) > count:  # A call may have started after the first check.
            self._is_low.wait(seconds)
        self._low_count = _NOT_WAITING

    def wake_if_low(self) -> None:
        """End `wait_until_at_most` if few enough calls are queued.

        An empty queue only counts once a call can start. Until then, the dispatcher would usually
        wake up just to wait for the last handler to release the GIL.
        """
        table = self._table
        queued = len(table.queued)
        if queued > self._low_count:
            return
        if queued == 0 and len(table.running) >= table.concurrency:
            return
        if not self._is_low.is_set():  # Checking is cheaper than setting, which takes a lock.
            self._is_low.set()

    def record_duration(self, seconds: float) -> None:
        """Update the average time per lease.

        No lock is needed, because losing a sample to a race condition is harmless.
        """
        average = self._average_seconds
        # Cap the old average, so that prefetching resumes soon after a very slow lease.
        if average > PREFETCH_WINDOW_SECONDS:  # noqa: PLR1730 - faster than min()
            average = PREFETCH_WINDOW_SECONDS
        average += (seconds - average) / 5  # The new sample has a weight of one fifth.
        # A single slow lease must reduce prefetching at once.
        if average < seconds / 2:  # noqa: PLR1730 - faster than max()
            average = seconds / 2
        self._average_seconds = average
