"""Give each async handler its own thread for sync calls, and track the threads that it uses."""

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
        self.threads: set[int] = set()
        _thread_work.set(self)

    def submit(self, submit: Callable[..., Future[T]], function: Callable[[], T]) -> Future[T]:
        """Pass a function to an executor's `submit`, and track it until it has ended."""

        def run() -> T:
            self.threads.add(thread := threading.get_ident())
            try:
                return function()
            finally:
                self.threads.discard(thread)

        future = submit(run)
        self.futures.add(future)
        future.add_done_callback(self.futures.discard)
        return future


_thread_work: ContextVar[ThreadWork | None] = ContextVar("groupqueue_thread_work", default=None)


class TrackingExecutor(ThreadPoolExecutor):
    """A thread pool that attributes its work to the calls that submitted it."""

    def submit(self, function: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        """Schedule a function."""
        function = partial(_call_in_this_process, function, *args, **kwargs)
        if (work := _thread_work.get()) is None:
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
        super().__init__((concurrency + 1) * THREADS_PER_CALL, "asyncio")
        self._lock = threading.Lock()
        self._limit = ConnectionLimit(threading.Semaphore(concurrency))
        self._shares: defaultdict[object, _Share] = defaultdict(_Share)

    def submit(self, function: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        """Schedule a function."""
        run = ThreadState().run
        if isinstance(function, partial) and isinstance(
            getattr(function.func, "__self__", None), Context
        ):
            # `asyncio.to_thread()` passes `Context.run`. Activate the state inside that context.
            function = partial(function.func, run, *function.args, **function.keywords)
            return super().submit(_call_isolated, function, *args, **kwargs)
        return super().submit(_call_isolated, run, function, *args, **kwargs)

    def _schedule(self, function: Callable[[], T]) -> Future[T]:
        future: Future[T] = Future()
        key = SyncToAsync.thread_sensitive_context.get(None)
        owner = key and SyncToAsync.context_to_thread_executor.get(key)
        if not isinstance(owner, CallExecutor) or owner.is_released:
            owner = None
        with self._lock:
            share = self._shares[owner]
            share.waiting.append((future, function))
            if share.threads == THREADS_PER_CALL:
                return future
            share.threads += 1
        super()._schedule(partial(self._serve, owner, share))
        return future

    def _serve(self, owner: object, share: _Share) -> None:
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
                    future.set_result(self._limit.run(share.connections, function))
                except BaseException as error:
                    future.set_exception(error)
            del future, function  # An error's traceback refers to this frame.


class _Share:
    """One call's use of the default executor."""

    def __init__(self) -> None:
        self.threads = 0
        self.connections = CallPermits()
        self.waiting: deque[tuple[Future[Any], Callable[[], Any]]] = deque()


class SyncThread(TrackingExecutor):
    """A thread for the sync calls of one async handler at a time."""

    def __init__(self) -> None:
        super().__init__(1, "groupqueue-sync", initializer=self._record_ident)
        self.ident = 0

    def _record_ident(self) -> None:
        self.ident = threading.get_ident()


class SyncThreads:
    """A pool of threads shared by all `CallExecutor` instances on one event loop."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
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

    def __init__(self, threads: SyncThreads, context: Context) -> None:
        """Register this executor for the thread-sensitive calls made in `context`."""
        self._threads = threads
        self._thread: SyncThread | None = None
        self.is_released = False
        # Older versions of asgiref have no `executor` argument, and newer ones reject calls from
        # tasks that outlive it. The key is weak, so the entry lasts as long as the context.
        key = ThreadSensitiveContext()
        SyncToAsync.context_to_thread_executor[key] = cast("ThreadPoolExecutor", self)
        context.run(SyncToAsync.thread_sensitive_context.set, key)

    def submit(self, function: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        """Schedule a sync call. Thread-safe, because a handler may run other event loops."""
        with self._threads.lock:
            if self.is_released:
                return self._threads.background.submit(_call_isolated, function, *args, **kwargs)
            if self._thread is None:
                self._thread = self._threads.acquire()
            return self._thread.submit(function, *args, **kwargs)

    def get_stack(self) -> list[FrameSummary]:
        """Return the stack of the sync call that is running, if any. Thread-safe."""
        frames = get_thread_stack(self._thread.ident) if self._thread else []
        is_idle = frames and frames[-1].filename == inspect.getfile(ThreadPoolExecutor)
        return [] if is_idle else frames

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
        return self._thread.submit(self._return_thread, self._thread) if self._thread else None

    def _return_thread(self, thread: SyncThread) -> None:
        clean_connections()
        self._threads.idle.append(thread)


def _call_isolated(function: Callable[..., T], /, *args: Any, **kwargs: Any) -> T:
    clean_connections()
    try:
        return function(*args, **kwargs)
    finally:
        clean_connections()


def _call_in_this_process(function: Callable[..., T], /, *args: Any, **kwargs: Any) -> T:
    """Exit a child that the function forks, which has no event loop to return to."""
    pid = os.getpid()
    try:
        return function(*args, **kwargs)
    finally:
        if os.getpid() != pid:
            exit_fork(sys.exception())
