"""Track a process's background threads, so that /healthz can report a dead or stalled one."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable
from types import MethodType
from typing import ClassVar, Generic, Protocol, TypeVar

from groupqueue.common.trace_suppression import suppress_tracing

T = TypeVar("T", bound=threading.Thread)
Item = TypeVar("Item")

_PREFIX = "groupqueue-"

_threads: set[ServiceThread] = set()
"""The threads that have started and haven't ended normally."""


class Activity(Protocol):
    """Work that shows its progress."""

    last_active_at: float
    """The monotonic time of the last progress, or infinity while there is nothing to do."""


class ServiceThread(threading.Thread):
    """An untraced daemon thread. It is dead if it raises, and stalled if it stays busy."""

    # At a breakpoint, debugpy suspends all other threads, and leases would expire.
    pydev_do_not_trace = True
    is_pydev_daemon_thread = True

    initializer: ClassVar[Callable[[], None] | None] = None
    """What each thread calls before it starts its work."""

    def __init__(
        self,
        name: str,
        target: Callable[[], object] | None = None,
        *,
        activity: Activity | None = None,
        is_replaceable: bool = False,
    ) -> None:
        """Initialise the thread.

        Args:
            name: Name of the thread.
            target: The function to run, unless a subclass overrides `run`.
            activity: Shows the thread's progress, if it doesn't call `mark_busy()`.
            is_replaceable: Whether the owner starts another thread if this one dies.
        """
        super().__init__(name=name, target=target, daemon=True)
        self.last_active_at = math.inf
        self.activity = activity
        self.has_died = False
        self._is_replaceable = is_replaceable

    def start(self) -> None:
        """Start the thread, and track it while it runs."""
        # Sentry wraps this attribute too, and expects a bound method.
        run = self.run
        vars(self)["run"] = MethodType(lambda thread: thread._track(run), self)
        super().start()

    def _track(self, run: Callable[[], None]) -> None:
        _threads.add(self)
        try:
            if ServiceThread.initializer:
                ServiceThread.initializer()
            with suppress_tracing():
                run()
        except BaseException:
            self.has_died = not self._is_replaceable
            raise
        finally:
            del vars(self)["run"]  # Break the reference cycle.
            if not self.has_died:
                _threads.discard(self)


class LazyThread:
    """A `ServiceThread` that starts when it is first needed."""

    def __init__(self, name: str, target: Callable[[], object]) -> None:
        self.thread: ServiceThread | None = None
        self._name, self._target = name, target
        self._lock = threading.Lock()

    def start(self) -> bool:
        """Start the thread if necessary, and return whether it is running."""
        with self._lock:
            self.thread = self.thread or try_start(ServiceThread(self._name, self._target))
        return self.thread is not None


class Flusher(LazyThread, Generic[Item]):
    """Passes each item to `send` at intervals, until it is removed from `items`."""

    def __init__(self, name: str, interval_seconds: float, send: Callable[[Item], None]) -> None:
        super().__init__(name, self._run)
        self.items: set[Item] = set()
        self.interval_seconds, self._send = interval_seconds, send
        self._has_work = threading.Event()

    def add(self, item: Item) -> None:
        """Add an item. At the thread limit, the next new item tries to start the thread again."""
        if item not in self.items:
            self.items.add(item)
            self._has_work.set()
            self.start()

    def flush(self) -> None:
        """Send every item now."""
        for item in self.items.copy():
            mark_progress()
            self._send(item)

    def _run(self) -> None:
        while self._has_work.wait():
            self._has_work.clear()
            while self.items:
                time.sleep(self.interval_seconds)
                mark_busy()
                self.flush()
                mark_idle()


def try_start(thread: T) -> T | None:
    """Start a thread. Return None if the thread limit has been reached or Python is exiting."""
    try:
        thread.start()
    except RuntimeError:
        return None
    return thread


def mark_busy(expected_seconds: float = 0.0) -> None:
    """Record that the current thread begins some work, which is overdue after the given time."""
    if isinstance(thread := threading.current_thread(), ServiceThread):
        thread.last_active_at = time.monotonic() + expected_seconds


def mark_idle() -> None:
    """Record that the current thread may wait indefinitely."""
    if isinstance(thread := threading.current_thread(), ServiceThread):
        thread.last_active_at = math.inf


def mark_progress() -> None:
    """Record that a wait for a server has ended, so that an outage isn't mistaken for a stall."""
    if getattr(threading.current_thread(), "last_active_at", math.inf) < math.inf:
        mark_busy()


def describe_failures(max_stall_seconds: float) -> list[str]:
    """Return a description of each thread that has died or stalled."""
    failures = []
    for thread in _threads.copy():
        name = thread.name.removeprefix(_PREFIX)
        seconds = time.monotonic() - (thread.activity or thread).last_active_at
        if thread.has_died:
            failures.append(f"the {name} thread has died")
        elif seconds > max_stall_seconds:
            failures.append(f"the {name} thread has been stalled for {seconds:.0f} seconds")
    return sorted(failures)
