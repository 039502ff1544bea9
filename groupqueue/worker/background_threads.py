"""Start, track and join background threads."""

from __future__ import annotations

import contextlib
import logging
import threading
import time
from collections.abc import Callable, Hashable, Iterator
from functools import partial

from groupqueue import conf
from groupqueue.common.service_threads import ServiceThread, mark_busy
from groupqueue.common.trace_suppression import suppress_tracing

log = logging.getLogger("groupqueue.worker")

# The total time to wait for all shards of a queue.
MAX_WAIT_SECONDS = 0.4


class PeriodicThread(ServiceThread):
    """Calls a function at once and then at an interval, even if it raises an error."""

    def __init__(self, name: str, step: Callable[[], float | None], seconds: float) -> None:
        """Initialise the thread. `step` may return a shorter time to wait before its next call."""
        super().__init__(f"groupqueue-{name}")
        self._step = step
        self._seconds = seconds
        self._stopped = threading.Event()

    def stop(self) -> None:
        """End the thread after the current step."""
        self._stopped.set()

    def run(self) -> None:
        """Call the function until stopped."""
        while not self._stopped.is_set():
            mark_busy()
            seconds = None
            # `worker_started` may have loaded a tracing SDK since the last step.
            with _log_errors(self.name.removeprefix("groupqueue-")), suppress_tracing():
                seconds = self._step()
            self._stopped.wait(self._seconds if seconds is None else min(seconds, self._seconds))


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


class ShardThreads:
    """Runs one call at a time per shard. A slow call continues in the background.

    While the servers are responsive, calls run sequentially and share one connection.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._threads = ThreadGroup()

    def run(self, queue: str, shard: int, function: Callable[[], object]) -> None:
        """Call a function, unless the previous call for this shard is still running."""
        if self._threads.is_running((queue, shard)):
            return
        shards = conf.get_config(queue).shards.layout.in_use
        if shards == 1:
            function()
            return
        name = f"groupqueue-{self._name}-{queue}-{shard}"
        try:
            thread = self._threads.start((queue, shard), partial(self._call, function), name=name)
        except RuntimeError:  # The thread limit has been reached.
            function()
            return
        thread.join(MAX_WAIT_SECONDS / shards)

    def join(self) -> None:
        """Wait for all running calls to finish."""
        self._threads.join()

    def _call(self, function: Callable[[], object]) -> None:
        mark_busy()
        with _log_errors(self._name):
            function()


@contextlib.contextmanager
def _log_errors(thread: str) -> Iterator[None]:
    try:
        yield
    except Exception:
        log.exception(
            "Unexpected error in the %s thread", thread, extra={"action": "lease_keeper_failed"}
        )
