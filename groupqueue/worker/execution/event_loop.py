"""Run async handlers on an event loop in a dedicated thread."""

from __future__ import annotations

import asyncio
import logging
import math
import threading
import time
from collections import deque
from collections.abc import Callable
from contextvars import Context, copy_context
from functools import partial
from traceback import FrameSummary
from typing import Any

from groupqueue.core.exception_chains import get_exc_info
from groupqueue.worker.call import CallResult, HandlerCall
from groupqueue.worker.execution.context_variables import fresh_context, run_in_startup_context
from groupqueue.worker.execution.executor import Function, arun, get_internal_error_result
from groupqueue.worker.execution.sync_to_async_threads import (
    CallExecutor,
    DefaultExecutor,
    SyncThreads,
    ThreadWork,
)
from groupqueue.worker.timeouts import get_thread_stack, summarize_frames

log = logging.getLogger("groupqueue.worker")

# The most that an overdue call's grace period is extended for other tasks that block the loop. It
# must be cancelled before the process restarts, but then isn't known to have caused its timeout.
MAX_LAG_SECONDS = 5.0


class EventLoop:
    """Runs each async handler call in its own task and context.

    The loop's thread is started on first use.
    """

    _loop: asyncio.AbstractEventLoop
    _context: Context
    """The initial context for handlers."""

    def __init__(
        self,
        concurrency: int = 1,
        *,
        on_begin: Callable[[HandlerCall], None],
        on_result: Callable[[HandlerCall, CallResult], None],
        on_ended: Callable[[], None],
    ) -> None:
        """Initialise the event loop without starting it.

        The callbacks run in the loop's thread: before and after each call, and if the loop stops.
        """
        self.blocked_seconds = 0.0
        """How long the loop has been blocked by code outside the tasks that run calls."""
        self._has_responded, self._polled_at = True, 0.0
        self._concurrency = concurrency
        self._on_begin = on_begin
        self._on_result = on_result
        self._on_ended = on_ended
        self._thread_id: int | None = None
        self._start_lock = threading.Lock()
        self._is_started = False
        self._pending: deque[HandlerCall] = deque()
        """Calls submitted by other threads, to be started when the loop next wakes up."""
        self._is_notified = False
        self._tasks: dict[asyncio.Task[CallResult], tuple[HandlerCall, CallExecutor]] = {}
        """The loop only keeps weak references to its tasks."""
        self._timed: dict[HandlerCall, _TimedCall] = {}
        self._sync_threads = SyncThreads()

    def start(self, call: HandlerCall) -> None:
        """Start a call. Thread-safe."""
        if threading.get_ident() == self._thread_id and not self._pending:
            self._start_call(call)
            return
        self._pending.append(call)
        if not self._is_notified:
            self._is_notified = True
            self._ensure_thread()
            self._loop.call_soon_threadsafe(self._start_pending)

    def cancel(self, call: HandlerCall) -> None:
        """Cancel the handler of a call that has timed out. Thread-safe and idempotent."""
        if timed := self._timed.get(call):
            timed.is_due = True
            self._loop.call_soon_threadsafe(timed.cancel)

    def poll(self, now: float) -> None:
        """Update `blocked_seconds`. The watchdog's thread calls this several times a second."""
        # A longer interval means that the whole process was suspended.
        seconds, self._polled_at = min(now - self._polled_at, 1.0), now
        if not self._is_started:
            return
        if self._has_responded:
            self._has_responded, self.blocked_seconds = False, 0.0
            self._loop.call_soon_threadsafe(setattr, self, "_has_responded", True)
        elif asyncio.current_task(self._loop) not in self._tasks:
            self.blocked_seconds += seconds

    def get_stack(self) -> list[FrameSummary]:
        """Return the stack of the loop's thread. Thread-safe."""
        return get_thread_stack(self._thread_id or 0)

    def measure_lag(self, call: HandlerCall) -> float:
        """Return how long other tasks have blocked the loop since this was first asked for a call.

        The result is at most `MAX_LAG_SECONDS`, but infinite while the loop isn't responding. For
        the watchdog's thread.
        """
        if (timed := self._timed.get(call)) is None:
            return 0.0
        is_running = asyncio.current_task(self._loop) is timed.task
        if timed.asked_at is not None:
            timed.is_late = True
            timed.is_blocking |= is_running
            return math.inf
        if timed.lag is None:
            timed.is_late = True
        lag = math.inf if timed.lag is None else min(timed.lag, MAX_LAG_SECONDS)
        timed.asked_at, timed.is_blocking = time.monotonic(), is_running
        self._loop.call_soon_threadsafe(timed.respond)
        return lag

    def get_stack_reader(self) -> Callable[[HandlerCall], list[FrameSummary]]:
        """Return a function that returns a call's stack, including its threads. Thread-safe."""
        tasks = {call: (task, executor) for task, (call, executor) in self._tasks.copy().items()}
        return lambda call: self._get_stack(call, *tasks[call]) if call in tasks else []

    def is_blocked_for(self, call: HandlerCall) -> bool:
        """Return whether another task is keeping the loop from running a call. Thread-safe."""
        timed = self._timed.get(call)
        if timed is None or asyncio.current_task(self._loop) is timed.task:
            return False
        return (timed.is_late or timed.is_due) and not timed.is_cancelled

    def _get_stack(
        self, call: HandlerCall, task: asyncio.Task[CallResult], executor: CallExecutor
    ) -> list[FrameSummary]:
        if timed := self._timed.get(call):  # Only these calls track all of their threads.
            in_thread = next(map(get_thread_stack, list(timed.work.threads)), [])
        else:
            in_thread = executor.get_stack()
        if asyncio.current_task(self._loop) is task:
            return get_thread_stack(call.thread) + in_thread
        frames = []
        awaited: Any = task.get_coro()
        while frame := getattr(awaited, "cr_frame", None):
            frames.append((frame, frame.f_lineno))
            awaited = getattr(awaited, "cr_await", None)
        return summarize_frames(frames) + in_thread

    def _ensure_thread(self) -> None:
        with self._start_lock:
            if not self._is_started:
                self._loop = asyncio.new_event_loop()
                self._loop.set_default_executor(DefaultExecutor(self._concurrency))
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

    def _start_call(self, call: HandlerCall) -> None:
        try:
            context = fresh_context(self._context)
            executor = CallExecutor(self._sync_threads, context)
            task = self._loop.create_task(self._run(call, executor), context=context)
        except Exception as error:  # For example, from a task factory that a handler installed.
            self._loop.call_soon(self._on_result, call, get_internal_error_result(call, error))
            return
        self._tasks[task] = call, executor
        task.add_done_callback(self._release_thread, context=self._context)

    async def _run(self, call: HandlerCall, executor: CallExecutor) -> CallResult:
        # Begin only now, so that a call isn't charged while an earlier one blocks the loop.
        self._on_begin(call)
        if call.deadline == math.inf:
            return await arun(call, executor.check_transactions)
        timed = self._timed[call] = _TimedCall(call)
        return await arun(call, executor.check_transactions, timed.wrap)

    def _release_thread(self, task: asyncio.Task[CallResult]) -> None:
        """Release the thread that a finished task used for sync calls, and end the handler call.

        This runs outside the task, so that it also runs if the task is cancelled.
        """
        call, executor = self._tasks[task]
        if cleanup := executor.release():
            cleanup.add_done_callback(
                lambda _: self._loop.call_soon_threadsafe(
                    self._end_call, call, task, context=self._context
                )
            )
        else:
            self._end_call(call, task)

    def _end_call(self, call: HandlerCall, task: asyncio.Task[CallResult]) -> None:
        del self._tasks[task]
        self._timed.pop(call, None)
        try:
            result = task.result()
        except BaseException as error:
            result = get_internal_error_result(call, error)
        self._on_result(call, result)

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
            exc_info=get_exc_info(cause),
            extra={"action": "event_loop_ended"},
        )
        self._on_ended()


class _TimedCall:
    """Lets a call's handler be cancelled, but not its commit or its middleware."""

    def __init__(self, call: HandlerCall) -> None:
        self.task = asyncio.current_task()
        self.work = ThreadWork()
        self._call = call
        self._is_in_handler = self.is_due = self.is_cancelled = False
        self.lag: float | None = None
        self.asked_at: float | None = None
        """The monotonic time at which the loop was asked to respond, until it does."""
        self.is_late = False
        self.is_blocking = False
        """Whether the call itself is delaying the response."""

    def respond(self) -> None:
        seconds = time.monotonic() - self.asked_at if self.asked_at and not self.is_blocking else 0
        self.lag, self.is_late, self.asked_at = (self.lag or 0.0) + seconds, False, None
        self._call.is_delayed |= self.lag > MAX_LAG_SECONDS

    def cancel(self) -> None:
        if self.task and self._is_in_handler and not self.is_cancelled:
            self.task.cancel()
        self.is_cancelled = True

    def wrap(self, function: Function) -> Function:
        return partial(self._run, function)

    async def _run(self, function: Function, argument: Any) -> Any:
        if self.is_cancelled and self._call.timeout:
            raise self._call.timeout
        self._is_in_handler = True
        try:
            return await function(argument)
        except BaseException:
            if self.is_cancelled and self._call.timeout:
                raise self._call.timeout from None
            raise
        finally:
            self._is_in_handler = False
            if self.is_cancelled and self.task:
                self.task.uncancel()
                # The group's next delivery must not overlap with the handler's threads or tasks.
                # Functions that have already been submitted may still query, so as to clean up.
                await self._wait_for_threads()
                self._call.close_scope()
                while self.work.futures:
                    await self._wait_for_threads()

    async def _wait_for_threads(self) -> None:
        futures = map(asyncio.wrap_future, list(self.work.futures))
        await asyncio.gather(*futures, return_exceptions=True)
