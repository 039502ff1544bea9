"""Prefetch leases so that fast handlers don't wait for Redis.

One fetch per message takes longer than a fast handler and leaves the handler threads idle. A worker
whose handlers have been fast therefore claims several groups at once. Each message still has its
own lease and settlement. If all handler threads stay busy, a background thread releases the waiting
leases without counting a delivery.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Sequence

from groupqueue.worker.in_flight import InFlight

# Prefetch only as much as can be handled in this time, based on recent handler durations.
PREFETCH_WINDOW_SECONDS = 0.01
MAX_PREFETCH = 63
# Waiting leases are released once all handler threads have been busy for this long.
PREFETCH_TIMEOUT_SECONDS = 0.05


class PrefetchQueue:
    """A FIFO queue of leases that are waiting for a handler thread."""

    def __init__(self, release: Callable[[Sequence[InFlight]], None], *, threads: int) -> None:
        """`threads` is the number of handler threads. `release` runs in a background thread."""
        self._release = release
        self._threads = threads
        self._waiting: deque[InFlight] = deque()
        self._not_empty = threading.Event()
        self._watcher: threading.Thread | None = None
        self._lock = threading.Lock()
        self._busy = 0
        self._last_started_at = 0.0
        """The monotonic time at which a handler last started."""
        self._average_seconds = float("inf")
        """A moving average of the time per lease. A slow lease raises it immediately."""

    @property
    def spare(self) -> int:
        """The number of leases that may be claimed in addition to one per handler thread."""
        if self._average_seconds > PREFETCH_WINDOW_SECONDS or self._is_stalled:
            return 0
        per_thread = int(PREFETCH_WINDOW_SECONDS / max(self._average_seconds, 1e-6))
        return min(MAX_PREFETCH, self._threads * per_thread)

    @property
    def is_backlogged(self) -> bool:
        """Whether enough leases are waiting to delay the next fetch and make it larger."""
        return len(self._waiting) > self.spare // 2

    @property
    def _is_stalled(self) -> bool:
        """Whether all handler threads have been busy for longer than the prefetch timeout."""
        is_busy = self._busy == self._threads
        return is_busy and time.monotonic() - self._last_started_at >= PREFETCH_TIMEOUT_SECONDS

    @property
    def is_empty(self) -> bool:
        """Whether no leases are waiting."""
        return not self._waiting

    def add(self, in_flight: InFlight) -> None:
        """Queue a lease for the next free handler thread."""
        self._waiting.append(in_flight)
        if not self._not_empty.is_set():
            self._not_empty.set()
            if self._watcher is None:
                self._watcher = threading.Thread(
                    target=self._watch, name="groupqueue-prefetch", daemon=True
                )
                self._watcher.start()

    def take(self) -> InFlight | None:
        """Remove and return the oldest lease, if any. The caller must handle or release it."""
        try:
            return self._waiting.popleft()
        except IndexError:
            return None

    def record_start(self) -> float:
        """Record that a handler has started. Return the start time to pass to `record_end`."""
        now = time.monotonic()
        with self._lock:
            self._busy += 1
            self._last_started_at = now
        return now

    def record_end(self, started_at: float) -> None:
        """Record that a handler has finished, and update the average duration."""
        seconds = time.monotonic() - started_at
        with self._lock:
            self._busy -= 1
            previous = min(self._average_seconds, PREFETCH_WINDOW_SECONDS)
            self._average_seconds = max(seconds / 2, previous + (seconds - previous) / 5)

    def _watch(self) -> None:
        """Release waiting leases whenever the handler threads are stalled."""
        while True:
            self._not_empty.wait()
            time.sleep(PREFETCH_TIMEOUT_SECONDS)
            if self._is_stalled:
                stalled = []
                while (in_flight := self.take()) is not None:
                    stalled.append(in_flight)
                if stalled:
                    self._release(stalled)
            if not self._waiting:
                self._not_empty.clear()
                if self._waiting:  # A lease was added after the first check.
                    self._not_empty.set()
