"""Run async handlers on an event loop in a dedicated thread."""

from __future__ import annotations

import asyncio
import logging
import threading
from collections import deque
from collections.abc import Callable
from contextvars import Context, copy_context

from groupqueue.worker.execution.context_variables import fresh_context, run_in_startup_context
from groupqueue.worker.execution.executor import advance, handle_async, log_internal_error
from groupqueue.worker.execution.sync_to_async_threads import CallExecutor, SyncThreads
from groupqueue.worker.in_flight import InFlight

log = logging.getLogger("groupqueue.worker")


class EventLoop:
    """Runs each async handler call in its own task and context.

    The loop's thread is started on first use.
    """

    _loop: asyncio.AbstractEventLoop
    _context: Context
    """The initial context for handlers."""

    def __init__(self, on_done: Callable[[InFlight], None], on_ended: Callable[[], None]) -> None:
        """Initialise the event loop without starting it.

        `on_done` is called with each handled lease, and `on_ended` is called if the loop stops.
        """
        self._on_done = on_done
        self._on_ended = on_ended
        self._thread_id: int | None = None
        self._start_lock = threading.Lock()
        self._is_started = False
        self._pending: deque[InFlight] = deque()
        """Leases submitted by other threads, to be started when the loop next wakes up."""
        self._is_notified = False
        self._running: dict[asyncio.Task[None], tuple[InFlight, CallExecutor]] = {}
        self._sync_threads = SyncThreads()

    def start(self, in_flight: InFlight) -> None:
        """Start handling a lease. Thread-safe."""
        if threading.get_ident() == self._thread_id and not self._pending:
            self._start_call(in_flight)
            return
        self._pending.append(in_flight)
        if not self._is_notified:
            self._is_notified = True
            self._ensure_thread()
            self._loop.call_soon_threadsafe(self._start_pending)

    def _ensure_thread(self) -> None:
        with self._start_lock:
            if not self._is_started:
                self._loop = asyncio.new_event_loop()
                threading.Thread(
                    target=run_in_startup_context,
                    args=(self._serve,),
                    name="groupqueue-event-loop",
                    daemon=True,
                ).start()
                self._is_started = True

    def _start_pending(self) -> None:
        self._is_notified = False
        while self._pending:
            self._start_call(self._pending.popleft())

    def _start_call(self, in_flight: InFlight) -> None:
        try:
            context = fresh_context(self._context)
            executor = CallExecutor(self._sync_threads, context)
            call = handle_async(in_flight, executor.check_transactions)
            task = self._loop.create_task(call, context=context)
        except Exception as error:  # For example, from a task factory that a handler installed.
            log_internal_error(error)
            self._loop.call_soon(self._on_done, in_flight)
            return
        self._running[task] = in_flight, executor
        task.add_done_callback(self._release_thread, context=self._context)

    def _release_thread(self, task: asyncio.Task[None]) -> None:
        """Release the thread that a finished task used for sync calls, and finish the handler call.

        This runs outside the task, so that it also runs if the task is cancelled.
        """
        in_flight, executor = self._running.pop(task)
        if cleanup := executor.release():
            cleanup.add_done_callback(
                lambda _: self._loop.call_soon_threadsafe(
                    self._finish_call, task, in_flight, context=self._context
                )
            )
        else:
            self._finish_call(task, in_flight)

    def _finish_call(self, task: asyncio.Task[None], in_flight: InFlight) -> None:
        try:
            task.result()
            should_continue = advance(in_flight)
        except BaseException as error:
            log_internal_error(error)
            should_continue = False
        if should_continue:
            self._start_call(in_flight)
        else:
            self._on_done(in_flight)

    def _serve(self) -> None:
        """Run the event loop, and report an error if a handler stops it."""
        self._context = copy_context()
        self._thread_id = threading.get_ident()
        cause: BaseException | None = None
        try:
            self._loop.run_forever()
        except BaseException as error:  # For example, SystemExit in a background task.
            cause = error
        log.error(
            "The event loop stopped unexpectedly; async handlers cannot continue",
            exc_info=cause,
            extra={"action": "event_loop_ended"},
        )
        self._on_ended()
