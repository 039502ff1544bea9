"""Start, track and join short-lived background threads."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Hashable

from groupqueue.common.service_threads import ServiceThread


class ThreadGroup:
    """A set of daemon threads, with at most one running per key. Thread-safe."""

    def __init__(self) -> None:
        self._threads: dict[Hashable, threading.Thread] = {}
        self._lock = threading.Lock()

    @property
    def is_idle(self) -> bool:
        """Whether no thread is running."""
        with self._lock:
            return not any(thread.is_alive() for thread in self._threads.values())

    def is_running(self, key: Hashable) -> bool:
        """Return whether a thread is running for the key."""
        thread = self._threads.get(key)
        return thread is not None and thread.is_alive()

    def start(self, key: Hashable, target: Callable[[], object], *, name: str) -> threading.Thread:
        """Start a thread and return it, or return the one already running for the key.

        Raises:
            RuntimeError: If the system's thread limit has been reached.
        """
        with self._lock:
            self._threads = {k: thread for k, thread in self._threads.items() if thread.is_alive()}
            if key not in self._threads:
                thread = ServiceThread(name, target, is_replaceable=True)
                thread.start()
                self._threads[key] = thread
            return self._threads[key]

    def join(self, seconds: float | None = None) -> None:
        """Wait for the running threads to finish. `seconds` optionally limits the total wait."""
        deadline = None if seconds is None else time.monotonic() + seconds
        with self._lock:
            threads = list(self._threads.values())
        for thread in threads:
            thread.join(None if deadline is None else max(0.0, deadline - time.monotonic()))
