"""Start, track and join background threads."""

from __future__ import annotations

import contextlib
import logging
import threading
import time
from collections.abc import Callable, Hashable, Iterator
from functools import partial
from queue import SimpleQueue

from groupqueue import conf
from groupqueue.common.service_threads import LazyThread, ServiceThread, mark_busy, try_start
from groupqueue.common.trace_suppression import suppress_tracing

log = logging.getLogger("groupqueue.worker")

# The total time to wait for all shards of a queue.
MAX_WAIT_SECONDS = 0.4


class PeriodicThread(ServiceThread):
    """Calls a function at once and then at an interval, even if it raises an error."""

    def __init__(
        self,
        name: str,
        step: Callable[[], float | None],
        seconds: float,
        *,
        wait_if_idle: Callable[[], bool] = lambda: False,
    ) -> None:
        """Initialise the thread.

        `step` may return a shorter time to wait before its next call. If `wait_if_idle` returns
        True, it has waited in place of the interval.
        """
        super().__init__(f"groupqueue-{name}")
        self._step = step
        self._seconds = seconds
        self._wait_if_idle = wait_if_idle
        self._stopped = threading.Event()

    def stop(self) -> None:
        """End the thread after the current step."""
        self._stopped.set()

    def run(self) -> None:
        """Call the function until stopped."""
        while not self._stopped.is_set():
            mark_busy()
            wait_seconds = self._seconds
            # Suppress tracing for each step, as `worker_started` may have loaded an SDK meanwhile.
            with _log_errors(self.name.removeprefix("groupqueue-")), suppress_tracing():
                requested_seconds = self._step()
                if requested_seconds is not None:
                    wait_seconds = min(requested_seconds, wait_seconds)
            has_waited = self._wait_if_idle()
            if not has_waited:
                self._stopped.wait(wait_seconds)


class CallQueue(LazyThread):
    """Passes functions to `run` in a thread of its own, in the order they were queued."""

    def __init__(self, name: str, run: Callable[[Callable[[], object]], None]) -> None:
        super().__init__(name, self._serve)
        self.pending: SimpleQueue[tuple[Callable[[], object], threading.Event]] = SimpleQueue()
        self._run = run

    def put(self, function: Callable[[], object]) -> threading.Event:
        """Queue a function, and return an event that is set once it has run."""
        done = threading.Event()
        self.pending.put((function, done))
        self.start()
        return done

    def flush(self, seconds: float | None = None) -> bool:
        """Wait for the queued functions, and return whether they have finished."""
        if self.thread is None:
            return True
        reached_end = self.put(lambda: None)
        return reached_end.wait(seconds)

    def _serve(self) -> None:
        while True:
            function, done = self.pending.get()
            self._run(function)
            done.set()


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

    def start(
        self, key: Hashable, target: Callable[[], object], *, name: str
    ) -> threading.Thread | None:
        """Return the key's thread, starting one if necessary, or None at the thread limit."""
        with self._lock:
            self._threads = {k: thread for k, thread in self._threads.items() if thread.is_alive()}
            if key not in self._threads:
                thread = ServiceThread(name, target, is_replaceable=True)
                if try_start(thread):
                    self._threads[key] = thread
            return self._threads.get(key)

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
        shard_count = conf.get_config(queue).shards.layout.in_use
        if shard_count == 1:  # A slow call has no other shard to delay.
            function()
            return
        name = f"groupqueue-{self._name}-{queue}-{shard}"
        thread = self._threads.start((queue, shard), partial(self._call, function), name=name)
        if thread:
            thread.join(MAX_WAIT_SECONDS / shard_count)
        else:  # The thread limit has been reached.
            function()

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
