"""Pass waiting leases to handler threads or the event loop, up to the concurrency limit."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from queue import Empty, SimpleQueue

from groupqueue.core.calls import Settlement
from groupqueue.worker.dispatch.prefetch import PrefetchQueue
from groupqueue.worker.execution.context_variables import run_in_startup_context
from groupqueue.worker.execution.event_loop import EventLoop
from groupqueue.worker.execution.executor import handle, log_internal_error
from groupqueue.worker.in_flight import InFlight

log = logging.getLogger("groupqueue.worker")

# Only the main thread runs signal handlers, and a signal that arrives just before it blocks doesn't
# interrupt the wait.
SIGNAL_CHECK_SECONDS = 1.0


class HandlerPool:
    """Threads for sync handlers and one event loop for async ones, all started on demand.

    Sync and async handlers share the same concurrency slots. The thread that frees a slot takes the
    next lease, so consecutive handlers of the same kind need no thread switch.
    """

    def __init__(
        self,
        waiting: PrefetchQueue,
        *,
        is_stopping: Callable[[], bool],
        on_done: Callable[[InFlight], None],
        on_loop_ended: Callable[[], None],
    ) -> None:
        """Initialise the pool.

        Args:
            waiting: Holds leases until a slot is free.
            is_stopping: Returns whether to release waiting leases instead of handling them.
            on_done: Called from any thread with each handled or released lease.
            on_loop_ended: Called if the event loop stops unexpectedly.
        """
        self._waiting = waiting
        self._is_stopping = is_stopping
        self._on_done = on_done
        self._on_loop_ended = on_loop_ended
        self._queue: SimpleQueue[InFlight | None] = SimpleQueue()
        """Leases for sync handlers that already have a slot. A None entry just wakes a thread."""
        self._is_notified = False
        """Whether a thread has been notified but hasn't woken up yet."""
        self._is_closed = False
        self._lock = threading.Lock()
        self._threads = self._idle_threads = 1  # The thread that calls `serve`.
        self._has_hit_thread_limit = False
        self._loop = EventLoop(self._finish_async, on_loop_ended)

    def serve(self) -> None:
        """Run sync handlers in this thread until the pool is closed."""
        run_in_startup_context(self._run_thread, SIGNAL_CHECK_SECONDS)

    def close(self) -> None:
        """Stop each thread once it is idle."""
        self._is_closed = True
        self._queue.put(None)

    def start(self, in_flight: InFlight) -> None:
        """Handle a lease as soon as a slot is free."""
        self._waiting.add(in_flight)
        if in_flight.handler is not None and in_flight.handler.is_async:
            # Assign slots in this thread, so that a blocked event loop is detected as a stall.
            self._fill_slots()
        elif not self._is_notified:
            self._notify()

    def _fill_slots(self) -> None:
        while (in_flight := self._next_sync_lease()) is not None:
            self._queue.put(in_flight)

    def _next_sync_lease(self) -> InFlight | None:
        """Start waiting async handlers in free slots, and return the next sync lease, if any."""
        while (in_flight := self._waiting.start_next()) is not None:
            if (
                (self._is_stopping() and not in_flight.is_split)
                or in_flight.is_lost
                or time.monotonic() >= in_flight.expires_at
            ):
                in_flight.settlement = Settlement.release(in_flight.lease)
                self._finish(in_flight)
            elif in_flight.handler is not None and in_flight.handler.is_async:
                self._start_async(in_flight)
            else:
                break
        return in_flight

    def _start_async(self, in_flight: InFlight) -> None:
        try:
            self._loop.start(in_flight)
        except (OSError, RuntimeError):  # Out of file descriptors or threads.
            log.exception("Could not start the event loop", extra={"action": "event_loop_ended"})
            self._on_loop_ended()

    def _finish(self, in_flight: InFlight) -> None:
        self._waiting.finish(in_flight)
        self._on_done(in_flight)

    def _finish_async(self, in_flight: InFlight) -> None:
        self._finish(in_flight)
        self._fill_slots()

    def _notify(self) -> None:
        """Wake a thread to handle a waiting lease.

        Waking a thread costs more than a fast handler, so only one is woken at a time. That thread
        wakes another if more leases are waiting.
        """
        if not self._is_notified:
            self._is_notified = True
            self._queue.put(None)

    def _run_thread(self, timeout_seconds: float | None = None) -> None:
        while True:
            try:
                in_flight = self._queue.get(timeout=timeout_seconds)
            except Empty:
                continue
            if in_flight is None:
                if self._is_closed:
                    self._queue.put(None)  # Stop the next thread.
                    return
                self._is_notified = False
                in_flight = self._next_sync_lease()
            if in_flight is not None:
                self._mark_busy()
                self._handle_leases(in_flight)
                with self._lock:
                    self._idle_threads += 1

    def _handle_leases(self, in_flight: InFlight | None) -> None:
        while in_flight is not None:
            if not self._is_notified and not self._waiting.is_empty:
                self._notify()
            try:
                handle(in_flight)
            except BaseException as error:
                log_internal_error(error)
            self._finish(in_flight)
            if self._has_hit_thread_limit:  # Leases in `_queue` may have no other thread.
                self._notify()
                return
            in_flight = self._next_sync_lease()

    def _mark_busy(self) -> None:
        """Mark this thread as busy. If no idle thread remains, start one, up to the limit."""
        with self._lock:
            self._idle_threads -= 1
            if self._idle_threads or self._threads == self._waiting.slots:
                return
            try:
                threading.Thread(
                    target=run_in_startup_context,
                    args=(self._run_thread,),
                    name=f"groupqueue-handler-{self._threads}",
                    daemon=True,
                ).start()
            except RuntimeError:
                if not self._has_hit_thread_limit:
                    self._has_hit_thread_limit = True
                    log.exception(
                        "Could not start a handler thread; lower --concurrency or raise the"
                        " system's thread limit",
                        extra={"action": "thread_limit", "threads": self._threads},
                    )
            else:
                self._threads += 1
                self._idle_threads += 1
