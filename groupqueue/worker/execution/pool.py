"""Run sync handlers in a thread pool and async handlers on an event loop."""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextvars import Context, copy_context
from queue import Empty, SimpleQueue

from asgiref.sync import SyncToAsync, ThreadSensitiveContext

from groupqueue.worker.execution.contexts import fresh_context, run_in_startup_context
from groupqueue.worker.execution.executor import handle, handle_async
from groupqueue.worker.in_flight import InFlight

log = logging.getLogger("groupqueue.worker")

# Only the main thread runs signal handlers, and a signal that arrives just before it blocks doesn't
# interrupt the wait.
SIGNAL_CHECK_SECONDS = 1.0


class HandlerPool:
    """A fixed number of threads for sync handlers, and one event loop for async ones.

    The thread that calls `serve` counts as one of them.
    """

    def __init__(
        self,
        size: int,
        on_done: Callable[[InFlight], None],
        on_loop_ended: Callable[[], None],
        *,
        handle_next: Callable[[], bool],
    ) -> None:
        """Initialise the pool.

        Args:
            size: The number of handler threads.
            on_done: Called from any thread with each handled lease.
            on_loop_ended: Called if the event loop stops unexpectedly.
            handle_next: Handles the next prefetched lease in the calling thread, and returns
                whether there was one.
        """
        self._size = size
        self._on_done = on_done
        self._handle_next = handle_next
        self._queue: SimpleQueue[InFlight | None] = SimpleQueue()
        self._is_notified = False
        """Whether a thread has been notified but hasn't woken up yet."""
        self._is_closed = False
        self._loop = EventLoop(on_loop_ended)

    def serve(self) -> None:
        """Start the other threads, and handle messages in this one until the pool is closed."""
        for number in range(1, self._size):
            threading.Thread(
                target=run_in_startup_context,
                args=(self._run_thread,),
                name=f"groupqueue-handler-{number}",
                daemon=True,
            ).start()
        run_in_startup_context(self._run_thread, SIGNAL_CHECK_SECONDS)

    def close(self) -> None:
        """Stop each thread once it is idle."""
        self._is_closed = True
        for _ in range(self._size):
            self._queue.put(None)

    def start(self, in_flight: InFlight) -> None:
        """Give the message to a free thread or to the event loop."""
        if in_flight.handler is not None and in_flight.handler.is_async:
            self._loop.run(in_flight).add_done_callback(lambda _: self._on_done(in_flight))
        else:
            self._queue.put(in_flight)

    def notify(self) -> None:
        """Wake a thread to handle a prefetched lease.

        Waking a thread costs more than a fast handler, so only one is woken at a time. It wakes the
        next if more leases are waiting.
        """
        if not self._is_notified:
            self._is_notified = True
            self._queue.put(None)

    def run(self, in_flight: InFlight) -> None:
        """Handle a message in the calling thread."""
        try:
            self._loop.run_blocking(in_flight)
        except BaseException:
            # A bug in groupqueue, not in the handler. A lease without a settlement is retried.
            log.exception(
                "Internal error while handling a message", extra={"action": "handling_broke_off"}
            )
        self._on_done(in_flight)

    def _run_thread(self, timeout_seconds: float | None = None) -> None:
        while True:
            try:
                in_flight = self._queue.get(timeout=timeout_seconds)
            except Empty:
                continue
            if in_flight is not None:
                self.run(in_flight)
            elif self._is_closed:
                return
            else:
                self._is_notified = False
                while self._handle_next():
                    continue


class EventLoop:
    """An event loop in a dedicated thread, started by the first async handler."""

    def __init__(self, on_ended: Callable[[], None]) -> None:
        self._on_ended = on_ended
        self._loop: asyncio.AbstractEventLoop | None = None
        self._start_lock = threading.Lock()
        self._context: Context | None = None
        """The initial context for handlers. Set before the first one runs."""
        self._running: set[asyncio.Task[bool]] = set()
        self._idle_contexts: list[Context] = []
        """Idle contexts for reuse. Each has its own thread for sync calls."""

    def run_blocking(self, in_flight: InFlight) -> None:
        """Handle a message in this thread, or on the loop if async, and wait for it to finish."""
        if in_flight.handler is not None and in_flight.handler.is_async:
            self.run(in_flight).result()
        else:
            handle(in_flight)

    def run(self, in_flight: InFlight) -> Future[None]:
        """Start an async handler. Thread-safe."""
        with self._start_lock:
            if self._loop is None:
                self._loop = asyncio.new_event_loop()
                threading.Thread(
                    target=run_in_startup_context,
                    args=(self._serve, self._loop),
                    name="groupqueue-event-loop",
                    daemon=True,
                ).start()
        future: Future[None] = Future()
        self._loop.call_soon_threadsafe(self._start_task, self._loop, in_flight, future)
        return future

    def _start_task(
        self, loop: asyncio.AbstractEventLoop, in_flight: InFlight, future: Future[None]
    ) -> None:
        """Start an async handler in its own task and context.

        Its sync calls, including queries, get a dedicated thread so that concurrent handlers don't
        share transactions. Later handlers reuse the thread and its connections.
        """
        origin = self._idle_contexts.pop() if self._idle_contexts else self._new_thread_context()

        def on_task_done(finished: asyncio.Task[bool]) -> None:
            self._running.discard(finished)
            self._idle_contexts.append(origin)
            try:
                should_continue = finished.result()
            except BaseException as error:
                future.set_exception(error)
                return
            if should_continue:
                self._start_task(loop, in_flight, future)
            else:
                future.set_result(None)

        task = loop.create_task(handle_async(in_flight), context=fresh_context(origin))
        self._running.add(task)  # The loop only keeps weak references to tasks.
        task.add_done_callback(on_task_done)

    def _new_thread_context(self) -> Context:
        """Return a handler context with a dedicated thread for sync calls."""
        context = fresh_context(self._context)
        context.run(SyncToAsync.thread_sensitive_context.set, ThreadSensitiveContext())
        return context

    def _serve(self, loop: asyncio.AbstractEventLoop) -> None:
        """Run the loop, and report it if a handler stops the loop."""
        self._context = copy_context()
        cause: BaseException | None = None
        try:
            loop.run_forever()
        except BaseException as error:  # For example, SystemExit in a background task.
            cause = error
        log.error(
            "The event loop stopped unexpectedly; async handlers cannot continue",
            exc_info=cause,
            extra={"action": "event_loop_ended"},
        )
        self._on_ended()
