"""Give each async handler its own thread for sync calls, and track the threads that it uses.

An async handler reaches a thread in two ways:

- `sync_to_async()`, which Django's async ORM uses, goes to the call's `CallExecutor`. It reserves
  one `SyncThread` for the call, so that concurrent calls never share a connection or transaction.
- `asyncio.to_thread()` and `run_in_executor(None, …)` go to the loop's `DefaultExecutor`, in which
  each call has a limited share of threads and database connections.

If the call has a timeout, both record their work in its `ThreadWork`, so that a cancelled call can
wait for its threads.
"""

from __future__ import annotations

import inspect
import os
import sys
import threading
from collections import defaultdict, deque
from collections.abc import Callable
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from contextvars import Context, ContextVar
from functools import partial
from traceback import FrameSummary
from typing import Any, TypeVar, cast

from asgiref.sync import SyncToAsync, ThreadSensitiveContext

from groupqueue.common.thread_state import ThreadState
from groupqueue.worker.execution import stray_loops
from groupqueue.worker.execution.connection_limits import CallPermits, ConnectionLimit
from groupqueue.worker.execution.database_connections import acheck_transactions, clean_connections
from groupqueue.worker.execution.forks import exit_fork
from groupqueue.worker.timeouts import get_thread_stack

THREADS_PER_CALL = min(32, (os.cpu_count() or 1) + 4)
"""The size that asyncio would give the whole default executor."""

T = TypeVar("T")


class ThreadWork:
    """The work that a call with a timeout has passed to threads, which can't be cancelled."""

    def __init__(self) -> None:
        """Track the work that is submitted from the current context."""
        self.futures: set[Future[Any]] = set()
        """The functions that are waiting or running."""
        self.threads: set[int] = set()
        """The identifiers of the threads that are running one of the functions."""
        _thread_work.set(self)

    def submit(self, submit: Callable[..., Future[T]], function: Callable[[], T]) -> Future[T]:
        """Pass a function to an executor's `submit`, and track it until it has ended."""

        def run() -> T:
            thread = threading.get_ident()
            self.threads.add(thread)
            try:
                return function()
            finally:
                self.threads.discard(thread)

        future = submit(run)
        self.futures.add(future)
        future.add_done_callback(self.futures.discard)
        return future

    def get_stack(self) -> list[FrameSummary]:
        """Return the stack of any one thread that is working for the call. Thread-safe."""
        threads = list(self.threads)
        return get_thread_stack(threads[0]) if threads else []


_thread_work: ContextVar[ThreadWork | None] = ContextVar("groupqueue_thread_work", default=None)


class TrackingExecutor(ThreadPoolExecutor):
    """A thread pool that attributes its work to the calls that submitted it."""

    def submit(self, function: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        """Schedule a function."""
        function = partial(_call_in_this_process, function, *args, **kwargs)
        work = _thread_work.get()
        if work is None:  # The call has no timeout.
            return self._schedule(function)
        return work.submit(self._schedule, function)

    def _schedule(self, function: Callable[[], T]) -> Future[T]:
        return super().submit(function)


class DefaultExecutor(TrackingExecutor):
    """The event loop's default executor. Functions run with their caller's `ThreadState`.

    Each call can use `THREADS_PER_CALL` threads, so that it never waits for another call's work.
    The tasks that belong to no running call share the same number.
    """

    def __init__(self, concurrency: int) -> None:
        max_shares = concurrency + 1  # One for each call, and one for the tasks without a call.
        super().__init__(max_workers=max_shares * THREADS_PER_CALL, thread_name_prefix="asyncio")
        self._lock = threading.Lock()
        """Guards `_shares` and their fields."""
        self._limit = ConnectionLimit(persistent_permits=threading.Semaphore(concurrency))
        self._shares: defaultdict[CallExecutor | None, _Share] = defaultdict(_Share)
        """The shares in use, by owner: a running call's executor, or None for all other tasks."""

    def submit(self, function: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        """Schedule a function, to run with the caller's `ThreadState` and clean connections."""
        state = ThreadState()
        if isinstance(function, partial) and _is_context_method(function.func):
            # `asyncio.to_thread(f)` passes `partial(context.run, f)`. The state must be activated
            # inside that context, so turn it into `partial(context.run, state.run, f)`.
            with_state = partial(function.func, state.run, *function.args, **function.keywords)
        else:
            with_state = partial(state.run, function)
        owner = _get_running_call_executor()
        label = owner.label if owner else ""
        return super().submit(_call_isolated, label, with_state, *args, **kwargs)

    def _schedule(self, function: Callable[[], T]) -> Future[T]:
        """Queue a function in its call's share, and add a thread unless the share is full."""
        future: Future[T] = Future()
        owner = _get_running_call_executor()
        with self._lock:
            share = self._shares[owner]
            share.waiting.append((future, function))
            if share.threads == THREADS_PER_CALL:
                return future
            share.threads += 1
        super()._schedule(partial(self._serve, owner, share))
        return future

    def _serve(self, owner: CallExecutor | None, share: _Share) -> None:
        """Run a share's functions until none is waiting. Its last thread removes the share."""
        while True:
            with self._lock:
                if not share.waiting:
                    share.threads -= 1
                    if not share.threads:
                        del self._shares[owner]
                    return
                future, function = share.waiting.popleft()
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(self._limit.run(share.connection_permits, function))
                except BaseException as error:
                    future.set_exception(error)
            del future, function  # Avoid a cycle: an error's traceback refers to this frame.


class _Share:
    """One call's use of the default executor."""

    def __init__(self) -> None:
        self.threads = 0
        """The number of threads that are serving this share."""
        self.connection_permits = CallPermits()
        self.waiting: deque[tuple[Future[Any], Callable[[], Any]]] = deque()


class SyncThread(TrackingExecutor):
    """A thread for the sync calls of one async handler at a time."""

    def __init__(self) -> None:
        super().__init__(
            max_workers=1, thread_name_prefix="groupqueue-sync", initializer=self._record_ident
        )
        self.ident = 0

    def _record_ident(self) -> None:
        self.ident = threading.get_ident()


class SyncThreads:
    """A pool of threads shared by all `CallExecutor` instances on one event loop."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        """Keeps a `CallExecutor` from submitting to its thread while it is being released."""
        self.idle: list[SyncThread] = []
        self.background = ThreadPoolExecutor(1, "groupqueue-background")
        """The executor for asyncio tasks that outlive their handler.

        It keeps their queries out of a later handler's transaction.
        """

    def acquire(self) -> SyncThread:
        """Return the most recently used idle thread, or a new one. The caller holds `lock`."""
        thread = self.idle.pop() if self.idle else SyncThread()
        thread.submit(clean_connections)
        return thread


class CallExecutor(Executor):
    """Runs the `sync_to_async()` calls of one handler call, including those of its middleware.

    The first sync call acquires a thread, which is reserved until `release` is called.
    """

    def __init__(self, threads: SyncThreads, context: Context, label: str = "") -> None:
        """Register this executor for the thread-sensitive calls made in `context`."""
        self.label = label
        """The name of the call's task or handler."""
        self._threads = threads
        self._thread: SyncThread | None = None
        self._has_loop = False
        """Whether the last sync call left an event loop running, which a later one may stop."""
        self.is_released = False
        # asgiref reads a key from a context variable, and looks its executor up in a weak mapping.
        # Set both directly, so that the entry lasts as long as the context. Passing `executor` to
        # ThreadSensitiveContext won't do: older versions lack that argument, and newer versions
        # reject calls from tasks that outlive the block.
        key = ThreadSensitiveContext()
        SyncToAsync.context_to_thread_executor[key] = cast("ThreadPoolExecutor", self)
        context.run(SyncToAsync.thread_sensitive_context.set, key)

    def submit(self, function: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        """Schedule a sync call. Thread-safe, because a handler may run other event loops."""
        with self._threads.lock:
            if self.is_released:
                background = self._threads.background
                return background.submit(_call_isolated, self.label, function, *args, **kwargs)
            if self._thread is None:
                self._thread = self._threads.acquire()
            return self._thread.submit(self._run, function, *args, **kwargs)

    def detach_stray_loop(self) -> None:
        """Detach any loop that was left running in the thread, before its next sync call."""
        if self._has_loop:
            self.submit(stray_loops.detach, self.label)

    def get_stack(self) -> list[FrameSummary]:
        """Return the stack of the sync call that is running, if any. Thread-safe."""
        if self._thread is None:
            return []
        frames = get_thread_stack(self._thread.ident)
        # An idle thread waits for work in ThreadPoolExecutor's own module.
        if frames and frames[-1].filename == inspect.getfile(ThreadPoolExecutor):
            return []
        return frames

    async def check_transactions(self) -> None:
        """Raise TransactionManagementError if a sync call left a transaction open."""
        if self._thread is not None:
            await acheck_transactions()

    def release(self) -> Future[None] | None:
        """Clean up and release the thread once its pending calls finish.

        Return a future for the cleanup, or None if no thread was used.
        """
        with self._threads.lock:
            self.is_released = True
        if self._thread is None:
            return None
        return self._thread.submit(self._return_thread, self._thread)

    def _run(self, function: Callable[..., T], /, *args: Any, **kwargs: Any) -> T:
        try:
            return function(*args, **kwargs)
        finally:
            self._has_loop = stray_loops.get_loop() is not None

    def _return_thread(self, thread: SyncThread) -> None:
        stray_loops.detach(self.label)
        clean_connections()
        self._threads.idle.append(thread)


def detach_stray_loop() -> None:
    """Like `stray_loops.detach()`, for the thread that runs the current async call's sync calls."""
    if executor := _get_running_call_executor():
        executor.detach_stray_loop()


def _get_running_call_executor() -> CallExecutor | None:
    """Return the executor that is registered for this context, unless its call has ended."""
    key = SyncToAsync.thread_sensitive_context.get(None)
    if key is None:
        return None
    executor = SyncToAsync.context_to_thread_executor.get(key)
    if isinstance(executor, CallExecutor) and not executor.is_released:
        return executor
    return None


def _is_context_method(function: Callable[..., Any]) -> bool:
    return isinstance(getattr(function, "__self__", None), Context)


def _call_isolated(label: str, function: Callable[..., T], /, *args: Any, **kwargs: Any) -> T:
    """Call a function in a shared thread, without inheriting or leaving a transaction."""
    clean_connections()
    try:
        return function(*args, **kwargs)
    finally:
        stray_loops.detach(label)
        clean_connections()


def _call_in_this_process(function: Callable[..., T], /, *args: Any, **kwargs: Any) -> T:
    """Call a function. If it forks, exit the child, which has no event loop to return to."""
    pid = os.getpid()
    try:
        return function(*args, **kwargs)
    finally:
        if os.getpid() != pid:
            exit_fork(sys.exception())
