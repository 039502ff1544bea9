"""Which groups may be claimed before a handler thread is free, and how long may they wait for one?

A turn per message costs more than a quick handler does, and the handler threads are idle while it
is under way. So a worker whose handlers have been quick claims the next few groups together; each
message keeps a lease and a settlement of its own. When all handler threads are busy for long, a
thread of the queue's own hands back, uncounted, what waits for them.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Sequence

from groupqueue.worker.in_flight import InFlight

# What is prefetched should be handled within this time, judging by the handlers so far.
PREFETCHED_SECONDS = 0.01
MOST_PREFETCHED = 63
# So long may busy handler threads hold up what waits for them.
PATIENCE_SECONDS = 0.05


class PrefetchQueue:
    """Leases that wait for a handler thread, in the order of their claims."""

    def __init__(self, hand_back: Callable[[Sequence[InFlight]], None], *, threads: int) -> None:
        """`threads` is how many handlers may run at once; `hand_back` is called from a thread of
        the queue's own."""
        self._hand_back = hand_back
        self._threads = threads
        self._waiting: deque[InFlight] = deque()
        self._has_any = threading.Event()
        self._watcher: threading.Thread | None = None
        self._noting = threading.Lock()
        self._busy = 0
        self._begun_at = 0.0
        """When a handler thread last began with a lease."""
        self._pace_seconds = float("inf")
        """About how long a lease has taken of late; one that took long counts at once."""

    @property
    def spare(self) -> int:
        """How many leases more than there are handler threads may be claimed now."""
        if self._pace_seconds > PREFETCHED_SECONDS or self._is_held_up:
            return 0
        in_time = int(PREFETCHED_SECONDS / max(self._pace_seconds, 1e-6))
        return min(MOST_PREFETCHED, self._threads * in_time)

    @property
    def is_long(self) -> bool:
        """Whether so many wait that the next turn is better made a little later, for more."""
        return len(self._waiting) > self.spare // 2

    @property
    def _is_held_up(self) -> bool:
        """Whether all handler threads have been busy for so long that nothing should wait."""
        is_busy = self._busy == self._threads
        return is_busy and time.monotonic() - self._begun_at >= PATIENCE_SECONDS

    @property
    def is_empty(self) -> bool:
        """Whether no lease waits."""
        return not self._waiting

    def add(self, in_flight: InFlight) -> None:
        """Let a lease wait for a handler thread."""
        self._waiting.append(in_flight)
        if not self._has_any.is_set():
            self._has_any.set()
            if self._watcher is None:
                self._watcher = threading.Thread(
                    target=self._watch, name="groupqueue-prefetch", daemon=True
                )
                self._watcher.start()

    def take(self) -> InFlight | None:
        """Return the first lease, which the thread that calls has to see to from now on."""
        try:
            return self._waiting.popleft()
        except IndexError:
            return None

    def begun(self) -> float:
        """Note that one more handler thread is busy; return the moment, for `ended`."""
        now = time.monotonic()
        with self._noting:
            self._busy += 1
            self._begun_at = now
        return now

    def ended(self, begun_at: float) -> None:
        """Note that a handler thread is free again."""
        seconds = time.monotonic() - begun_at
        with self._noting:
            self._busy -= 1
            former = min(self._pace_seconds, PREFETCHED_SECONDS)
            self._pace_seconds = max(seconds / 2, former + (seconds - former) / 5)

    def _watch(self) -> None:
        """Hand back what has waited too long; look up while any lease waits."""
        while True:
            self._has_any.wait()
            time.sleep(PATIENCE_SECONDS)
            if self._is_held_up:
                late = []
                while (in_flight := self.take()) is not None:
                    late.append(in_flight)
                if late:
                    self._hand_back(late)
            if not self._waiting:
                self._has_any.clear()
                if self._waiting:  # one was added in between
                    self._has_any.set()
