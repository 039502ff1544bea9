"""Where do handlers run? In threads, the main one first; `async def` ones on an event loop."""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextvars import Context, copy_context
from queue import Empty, SimpleQueue

from asgiref.sync import SyncToAsync, ThreadSensitiveContext

from groupqueue.worker.execution.contexts import fresh_context, run_as_set_up
from groupqueue.worker.execution.executor import handle, handle_async
from groupqueue.worker.in_flight import InFlight

log = logging.getLogger("groupqueue.worker")

# Only the main thread takes note of signals, and one that comes just before it begins to
# wait does not end the wait.
LONGEST_WAIT_SECONDS = 1.0


class HandlerPool:
    """A fixed number of threads for sync handlers, and one event loop for async ones.

    The first of them is the thread that calls `serve`, the others are the pool's own.
    """

    def __init__(
        self,
        size: int,
        done: Callable[[InFlight], None],
        on_loop_ended: Callable[[], None],
        *,
        handle_next: Callable[[], bool],
    ) -> None:
        """`done` is told of each lease that was handled, from any thread; `handle_next` handles
        the first prefetched one in the thread that calls, and says if there was any."""
        self._size = size
        self._done = done
        self._handle_next = handle_next
        self._inbox: SimpleQueue[InFlight | None] = SimpleQueue()
        self._is_called = False
        """Whether a thread has been called that has not come yet."""
        self._is_closed = False
        self._loop = EventLoop(on_loop_ended)

    def serve(self) -> None:
        """Handle messages, here and in threads, until the pool is closed."""
        for number in range(1, self._size):
            threading.Thread(
                target=run_as_set_up,
                args=(self._work,),
                name=f"groupqueue-handler-{number}",
                daemon=True,
            ).start()
        run_as_set_up(self._work, LONGEST_WAIT_SECONDS)

    def close(self) -> None:
        """Let the threads go, once they are free."""
        self._is_closed = True
        for _ in range(self._size):
            self._inbox.put(None)

    def start(self, in_flight: InFlight) -> None:
        """Give the message to a free thread or to the event loop."""
        if in_flight.handler is not None and in_flight.handler.is_async:
            self._loop.run(in_flight).add_done_callback(lambda _: self._done(in_flight))
        else:
            self._inbox.put(in_flight)

    def call_next(self) -> None:
        """Say that a prefetched lease waits for a thread.

        Waking a thread costs more than a quick handler does: one is called at a time, and
        calls the next if it does not take the last lease.
        """
        if not self._is_called:
            self._is_called = True
            self._inbox.put(None)

    def run(self, in_flight: InFlight) -> None:
        """Handle a message in the thread that calls."""
        try:
            self._loop.run_blocking(in_flight)
        except BaseException:
            # Ours to mend: without a settlement the lease is handed back.
            log.exception("handling broke off", extra={"action": "handling_broke_off"})
        self._done(in_flight)

    def _work(self, longest_wait_seconds: float | None = None) -> None:
        while True:
            try:
                in_flight = self._inbox.get(timeout=longest_wait_seconds)
            except Empty:
                continue
            if in_flight is not None:
                self.run(in_flight)
            elif self._is_closed:
                return
            else:
                self._is_called = False
                while self._handle_next():
                    continue


class EventLoop:
    """An event loop in a thread of its own, started by the first async handler."""

    def __init__(self, on_ended: Callable[[], None]) -> None:
        self._on_ended = on_ended
        self._loop: asyncio.AbstractEventLoop | None = None
        self._starting = threading.Lock()
        self._context: Context | None = None
        """What each handler begins with; set before the first one."""
        self._running: set[asyncio.Task[bool]] = set()
        self._free: list[Context] = []
        """What handlers that have ended began with, each with a thread for its sync calls."""

    def run_blocking(self, in_flight: InFlight) -> None:
        """Handle a message: here, or on the loop, and wait until that is done."""
        if in_flight.handler is not None and in_flight.handler.is_async:
            self.run(in_flight).result()
        else:
            handle(in_flight)

    def run(self, in_flight: InFlight) -> Future[None]:
        """Start an async handler; from any thread."""
        with self._starting:
            if self._loop is None:
                self._loop = asyncio.new_event_loop()
                threading.Thread(
                    target=run_as_set_up,
                    args=(self._serve, self._loop),
                    name="groupqueue-event-loop",
                    daemon=True,
                ).start()
        ended: Future[None] = Future()
        self._loop.call_soon_threadsafe(self._begin, self._loop, in_flight, ended)
        return ended

    def _begin(
        self, loop: asyncio.AbstractEventLoop, in_flight: InFlight, ended: Future[None]
    ) -> None:
        """Have an async handler called in a task and a context of its own.

        Its sync calls, and so its queries, have a thread of their own: with one for all, handlers
        that run at once would share transactions. The next handler finds its connections.
        """
        origin = self._free.pop() if self._free else self._with_thread()

        def go_on(handled: asyncio.Task[bool]) -> None:
            self._running.discard(handled)
            self._free.append(origin)
            try:
                goes_on = handled.result()
            except BaseException as error:
                ended.set_exception(error)
                return
            if goes_on:
                self._begin(loop, in_flight, ended)
            else:
                ended.set_result(None)

        handling = loop.create_task(handle_async(in_flight), context=fresh_context(origin))
        self._running.add(handling)  # the loop itself might lose it
        handling.add_done_callback(go_on)

    def _with_thread(self) -> Context:
        """Return what a handler begins with, and a thread that is only its own."""
        context = fresh_context(self._context)
        context.run(SyncToAsync.thread_sensitive_context.set, ThreadSensitiveContext())
        return context

    def _serve(self, loop: asyncio.AbstractEventLoop) -> None:
        """Run the loop, for ever unless a handler ends it: then no async handler goes on."""
        self._context = copy_context()
        cause: BaseException | None = None
        try:
            loop.run_forever()
        except BaseException as error:  # a background task of a handler raised SystemExit, say
            cause = error
        log.error(
            "the event loop was ended from outside; async handlers cannot go on",
            exc_info=cause,
            extra={"action": "event_loop_ended"},
        )
        self._on_ended()
