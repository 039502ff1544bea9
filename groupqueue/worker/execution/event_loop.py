"""Run async handlers on an event loop in a dedicated thread.

One task that blocks the loop delays all others. To notice this, the watchdog's thread sends
*probes*: callbacks that the loop runs as soon as it can. `poll()` probes for the loop as a whole.
`measure_lag()` probes for one overdue call, whose *lag* is the time that its probes have waited
because of other tasks. The watchdog postpones cancelling the call by that much.
"""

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
from typing import Any, NamedTuple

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

# Lag postpones a call's cancellation by at most this long, so that the call is cancelled before the
# process restarts. A call with more lag is marked as delayed: it may not have caused its timeout.
MAX_LAG_SECONDS = 5.0
# A longer interval between two polls means that the whole process was suspended.
MAX_POLL_INTERVAL_SECONDS = 1.0


class _RunningCall(NamedTuple):
    call: HandlerCall
    executor: CallExecutor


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
        self._has_responded = True
        """Whether the loop has run the last probe that `poll` sent."""
        self._polled_at = 0.0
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
        """Whether `_start_pending` is already scheduled, so that the loop needn't be woken."""
        self._tasks: dict[asyncio.Task[CallResult], _RunningCall] = {}
        """Also keeps the tasks alive, since the loop only has weak references to them."""
        self._timed: dict[HandlerCall, _TimedCall] = {}
        """The running calls that have a timeout."""
        self._sync_threads = SyncThreads()

    def start(self, call: HandlerCall) -> None:
        """Start a call. Thread-safe."""
        is_in_loop = threading.get_ident() == self._thread_id
        if is_in_loop and not self._pending:  # Don't overtake calls that were submitted earlier.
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
            timed.is_cancel_requested = True
            self._loop.call_soon_threadsafe(timed.cancel)

    def poll(self, now: float) -> None:
        """Update `blocked_seconds`. The watchdog's thread calls this several times a second."""
        elapsed_seconds = min(now - self._polled_at, MAX_POLL_INTERVAL_SECONDS)
        self._polled_at = now
        if not self._is_started:
            return
        if self._has_responded:
            self._has_responded = False
            self.blocked_seconds = 0.0
            self._loop.call_soon_threadsafe(self._answer_poll)
        elif asyncio.current_task(self._loop) not in self._tasks:
            # If a call's task were blocking the loop, that call's own timeout would apply.
            self.blocked_seconds += elapsed_seconds

    def get_stack(self) -> list[FrameSummary]:
        """Return the stack of the loop's thread. Thread-safe."""
        return get_thread_stack(self._thread_id or 0)

    def measure_lag(self, call: HandlerCall) -> float:
        """Return an overdue call's lag so far, and send the next probe. For the watchdog's thread.

        The result is at most `MAX_LAG_SECONDS`. While the lag is unknown, because the loop has yet
        to answer a probe, the result is infinite so that the call isn't cancelled.
        """
        timed = self._timed.get(call)
        if timed is None:
            return 0.0
        is_running = asyncio.current_task(self._loop) is timed.task

        if timed.probe_sent_at is not None:  # The last probe is still waiting.
            timed.is_lag_unknown = True
            if is_running:
                timed.has_delayed_probe = True
            return math.inf

        if timed.lag_seconds is None:  # This is the first probe.
            timed.is_lag_unknown = True
            lag_seconds = math.inf
        else:
            lag_seconds = min(timed.lag_seconds, MAX_LAG_SECONDS)
        timed.probe_sent_at = time.monotonic()
        timed.has_delayed_probe = is_running
        self._loop.call_soon_threadsafe(timed.answer_probe)
        return lag_seconds

    def get_stack_reader(self) -> Callable[[HandlerCall], list[FrameSummary]]:
        """Return a function that returns a call's stack, including its threads. Thread-safe."""
        snapshot = self._tasks.copy()  # The loop's thread keeps changing the original.
        tasks_by_call = {running.call: task for task, running in snapshot.items()}

        def read_stack(call: HandlerCall) -> list[FrameSummary]:
            task = tasks_by_call.get(call)
            if task is None:
                return []
            return self._get_stack(call, task, snapshot[task].executor)

        return read_stack

    def is_blocked_for(self, call: HandlerCall) -> bool:
        """Return whether another task is keeping the loop from running a call. Thread-safe."""
        timed = self._timed.get(call)
        if timed is None or asyncio.current_task(self._loop) is timed.task:
            return False
        if timed.is_cancelled:  # The loop has run the cancellation, so the call had its chance.
            return False
        # The loop has yet to run a probe or the cancellation.
        return timed.is_lag_unknown or timed.is_cancel_requested

    def _answer_poll(self) -> None:
        self._has_responded = True

    def _get_stack(
        self, call: HandlerCall, task: asyncio.Task[CallResult], executor: CallExecutor
    ) -> list[FrameSummary]:
        """Return the stack of a call's task, followed by that of a thread that works for it."""
        # Only calls with a timeout track their threads in the default executor too.
        timed = self._timed.get(call)
        thread_stack = timed.work.get_stack() if timed else executor.get_stack()
        if asyncio.current_task(self._loop) is task:
            return get_thread_stack(call.thread) + thread_stack
        return _get_suspended_stack(task) + thread_stack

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
        self._is_notified = False  # Reset it first, or a call that is added meanwhile could wait.
        while self._pending:
            self._start_call(self._pending.popleft())

    def _start_call(self, call: HandlerCall) -> None:
        try:
            context = fresh_context(self._context)
            executor = CallExecutor(self._sync_threads, context, call.handler.label)
            task = self._loop.create_task(self._run(call, executor), context=context)
        except Exception as error:  # For example, from a task factory that a handler installed.
            self._loop.call_soon(self._on_result, call, get_internal_error_result(call, error))
            return
        self._tasks[task] = _RunningCall(call, executor)
        task.add_done_callback(self._release_thread, context=self._context)

    async def _run(self, call: HandlerCall, executor: CallExecutor) -> CallResult:
        # Start the call's clock inside its task, since another task may have blocked the loop.
        self._on_begin(call)
        if call.deadline == math.inf:
            return await arun(call, executor.check_transactions)
        timed = _TimedCall(call)
        self._timed[call] = timed
        return await arun(call, executor.check_transactions, timed.wrap)

    def _release_thread(self, task: asyncio.Task[CallResult]) -> None:
        """Release the thread that a finished task used for sync calls, and end the handler call.

        This runs outside the task, so that it also runs if the task is cancelled.
        """
        call, executor = self._tasks[task]
        cleanup = executor.release()
        if cleanup is None:
            self._end_call(call, task)
            return

        def end_call_in_loop(_cleanup: object) -> None:
            self._loop.call_soon_threadsafe(self._end_call, call, task, context=self._context)

        cleanup.add_done_callback(end_call_in_loop)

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
    """A call with a timeout. Its handler can be cancelled, but its commit and middleware can't.

    Create it inside the call's task. All methods run in the loop's thread.
    """

    def __init__(self, call: HandlerCall) -> None:
        self.task = asyncio.current_task()
        self.work = ThreadWork()
        """Tracks the functions that this task, and the tasks that it starts, pass to threads."""
        self._call = call
        self._is_in_handler = False
        self.is_cancel_requested = False
        """Whether the watchdog has asked the loop to run `cancel`."""
        self.is_cancelled = False
        """Whether the loop has run `cancel`."""
        self.lag_seconds: float | None = None
        """The lag so far, or None until the loop has answered the first probe."""
        self.is_lag_unknown = False
        """Whether the first probe is waiting, or the watchdog has found a later one waiting."""
        self.probe_sent_at: float | None = None
        """The monotonic time at which the waiting probe was sent, if there is one."""
        self.has_delayed_probe = False
        """Whether this call's own task was seen running while the probe waited."""

    def answer_probe(self) -> None:
        """Add the probe's wait to the lag, unless this call caused the wait."""
        lag_seconds = self.lag_seconds or 0.0
        if self.probe_sent_at and not self.has_delayed_probe:
            lag_seconds += time.monotonic() - self.probe_sent_at
        self.lag_seconds = lag_seconds
        self.is_lag_unknown = False
        self.probe_sent_at = None  # Set it last: the watchdog may then send another probe.
        if lag_seconds > MAX_LAG_SECONDS:
            self._call.is_delayed = True

    def cancel(self) -> None:
        """Cancel the handler if it is running, and keep it from starting if it hasn't yet."""
        if self.task and self._is_in_handler and not self.is_cancelled:
            self.task.cancel()
        self.is_cancelled = True

    def wrap(self, function: Function) -> Function:
        """Return a version of the handler that `cancel` can interrupt."""
        return partial(self._run, function)

    async def _run(self, function: Function, argument: Any) -> Any:
        """Await the handler. After `cancel`, raise the call's HandlerTimeout for any error."""
        # `call.timeout` is that exception. The watchdog sets it before it cancels the call.
        if self.is_cancelled and self._call.timeout:
            raise self._call.timeout  # For example, a slow middleware has used up the time.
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
                self.task.uncancel()  # The task must still end the transaction and the middleware.
                await self._end_leftover_work()

    async def _end_leftover_work(self) -> None:
        """Keep the handler's threads and tasks from overlapping with the group's next delivery."""
        # Functions that have already been submitted may still query, so that they can clean up.
        await self._wait_for_threads()
        self._call.close_scope()  # From here on, the handler's threads and tasks can't query.
        while self.work.futures:  # The handler's tasks may have submitted more functions.
            await self._wait_for_threads()

    async def _wait_for_threads(self) -> None:
        # Copy the set, because other threads remove their futures from it.
        futures = [asyncio.wrap_future(future) for future in list(self.work.futures)]
        await asyncio.gather(*futures, return_exceptions=True)


def _get_suspended_stack(task: asyncio.Task[CallResult]) -> list[FrameSummary]:
    """Follow a task's chain of awaits. `Task.get_stack()` only returns the outermost frame."""
    frames = []
    awaited: Any = task.get_coro()
    while frame := getattr(awaited, "cr_frame", None):
        frames.append((frame, frame.f_lineno))
        awaited = getattr(awaited, "cr_await", None)
    return summarize_frames(frames)
