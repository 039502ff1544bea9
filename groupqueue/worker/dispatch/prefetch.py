"""Prefetch leases so that fast handlers don't wait for Redis.

A fetch takes longer than a fast handler, so fetching one message at a time would leave the handler
threads idle. A worker whose handlers have been fast therefore claims several groups at once. Each
message still has its own lease and settlement. If all handler slots stay busy, a background thread
releases the waiting leases without counting a delivery.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Sequence

from groupqueue.worker.in_flight import InFlight

# Prefetch only as much as can be handled in this time, based on recent handler durations.
PREFETCH_WINDOW_SECONDS = 0.025
MAX_PREFETCH = 63
# Waiting leases are released once all slots have been busy for this long.
PREFETCH_TIMEOUT_SECONDS = 0.05


class PrefetchQueue:
    """A FIFO queue of leases that are waiting for one of the --concurrency slots."""

    def __init__(self, release: Callable[[Sequence[InFlight]], None], *, slots: int) -> None:
        """Initialise a queue that allows `slots` handlers to run at once.

        `release` is called from a background thread with the leases to release.
        """
        self._release = release
        self.slots = slots
        self._waiting: deque[InFlight] = deque()
        self._not_empty = threading.Event()
        self._is_low = threading.Event()
        self._low_count = -1
        """The number of waiting leases at which to set `_is_low`, or -1 if nobody is waiting."""
        self._watcher: threading.Thread | None = None
        self._lock = threading.Lock()
        self._started_at: dict[InFlight, float] = {}
        """Maps each running lease to the monotonic time at which it acquired its slot."""
        self._last_started_at = 0.0
        """The monotonic time at which a handler last started."""
        self._average_seconds = float("inf")
        """A moving average of the time per lease. A slow lease raises it immediately."""

    @property
    def spare(self) -> int:
        """The number of leases that may be prefetched beyond the concurrency limit."""
        if self._average_seconds >= PREFETCH_WINDOW_SECONDS or self._is_stalled:
            return 0
        per_slot = int(PREFETCH_WINDOW_SECONDS / max(self._average_seconds, 1e-6))
        return min(MAX_PREFETCH, self.slots * per_slot)

    @property
    def is_backlogged(self) -> bool:
        """Whether so many leases are waiting that the next fetch should be delayed.

        Delaying the fetch lets it settle and claim more leases in one call.
        """
        return len(self._waiting) > self.backlog_limit

    @property
    def backlog_limit(self) -> int:
        """The largest number of waiting leases that doesn't delay a fetch."""
        return self.spare // 2

    @property
    def _is_stalled(self) -> bool:
        """Whether all slots have been busy for longer than the prefetch timeout."""
        is_busy = len(self._started_at) == self.slots
        return is_busy and time.monotonic() - self._last_started_at >= PREFETCH_TIMEOUT_SECONDS

    @property
    def is_empty(self) -> bool:
        """Whether no leases are waiting."""
        return not self._waiting

    def add(self, in_flight: InFlight) -> None:
        """Queue a lease for the next free slot."""
        in_flight.prefetched_with = self._waiting
        self._waiting.append(in_flight)
        if not self._not_empty.is_set():
            self._not_empty.set()
            if self._watcher is None:
                self._watcher = threading.Thread(
                    target=self._watch, name="groupqueue-prefetch", daemon=True
                )
                self._watcher.start()

    def take(self) -> InFlight | None:
        """Remove and return the oldest waiting lease, if any, without assigning it a slot."""
        try:
            in_flight = self._waiting.popleft()
        except IndexError:
            return None
        if len(self._waiting) <= self._low_count and not self._is_low.is_set():
            self._is_low.set()
        return in_flight

    def wait_until_at_most(self, count: int, seconds: float) -> None:
        """Block for up to `seconds`, until at most `count` leases are waiting.

        The dispatcher calls this instead of waking up for each finished lease, which would cost
        more than a fast handler. Only one thread may wait at a time.
        """
        if len(self._waiting) <= count:
            return
        self._is_low.clear()
        self._low_count = count
        if len(self._waiting) > count:  # A lease may have been taken after the first check.
            self._is_low.wait(seconds)
        self._low_count = -1

    def start_next(self) -> InFlight | None:
        """Assign a free slot to the oldest waiting lease and return the lease.

        Return None if no slot is free or no lease is waiting.
        """
        with self._lock:
            if not self._waiting or len(self._started_at) == self.slots:
                return None
            if (in_flight := self.take()) is not None:
                self._started_at[in_flight] = self._last_started_at = time.monotonic()
            return in_flight

    def finish(self, in_flight: InFlight) -> None:
        """Free a lease's slot. The caller must then call `start_next`."""
        self.record_duration(time.monotonic() - self._started_at.pop(in_flight))

    def record_duration(self, seconds: float) -> None:
        """Update the average time per lease.

        No lock is needed, because losing a sample to a race condition is harmless.
        """
        previous = min(self._average_seconds, PREFETCH_WINDOW_SECONDS)
        self._average_seconds = max(seconds / 2, previous + (seconds - previous) / 5)

    def _watch(self) -> None:
        """Release waiting leases whenever the handlers are stalled."""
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
