"""Keep a blocked log handler from blocking the supervisor or a worker's background threads.

A log handler can wait for a mail server, or for a lock that a hung message handler holds. Records
are therefore emitted in a separate thread, and the caller only waits for it briefly.
"""

from __future__ import annotations

import atexit
import contextlib
import logging
import threading
import traceback
from collections.abc import Callable, Iterator
from contextvars import copy_context
from functools import partial
from queue import SimpleQueue

from django.db import connections

from groupqueue.common.service_threads import ServiceThread

WAIT_SECONDS, FLUSH_SECONDS = 1.0, 5.0
MAX_BACKLOG = 1000
_LOGGERS = ("groupqueue", "groupqueue.worker")
# These precede a forced exit, and aren't always logged by a background thread.
_FATAL_ACTIONS = ("pump_failed", "event_loop_ended")


class _LogThread:
    def __init__(self) -> None:
        self.thread: threading.Thread | None = None
        self.is_behind = False
        self.pending: SimpleQueue[tuple[Callable[[], object], threading.Event]] = SimpleQueue()
        self.start_lock = threading.Lock()

    def run(self) -> None:
        while True:
            function, done = self.pending.get()
            try:
                function()
                connections.close_all()  # A log handler may write to a database.
            except BaseException:
                traceback.print_exc()
            self.is_behind &= not self.pending.empty()
            done.set()


_state = _LogThread()


def call(function: Callable[[], object]) -> None:
    """Call a function that logs. It is dropped if too many others are still waiting."""
    if not _should_divert():
        function()
    elif _state.pending.qsize() < MAX_BACKLOG:
        _wait_for(function, 0 if _state.is_behind else WAIT_SECONDS)


@contextlib.contextmanager
def divert_records(*, is_supervisor: bool) -> Iterator[None]:
    """Emit groupqueue's records in the log thread, except for those of message handlers."""

    def divert(record: logging.LogRecord) -> bool:
        is_service = is_supervisor or isinstance(threading.current_thread(), ServiceThread)
        if (is_service or getattr(record, "action", "") in _FATAL_ACTIONS) and _should_divert():
            call(partial(logging.getLogger(record.name).handle, record))
            return False
        return True

    for name in _LOGGERS:
        logging.getLogger(name).filters.insert(0, divert)
    try:
        yield
    finally:
        for name in _LOGGERS:
            logging.getLogger(name).removeFilter(divert)
        if _state.thread and not _wait_for(lambda: None, FLUSH_SECONDS):
            atexit.unregister(logging.shutdown)  # It would wait for the blocked log handler.


def _should_divert() -> bool:
    """Start the log thread if necessary, and return whether it can take this thread's work."""
    with _state.start_lock, contextlib.suppress(RuntimeError):  # The thread limit may be reached.
        if _state.thread is None:
            thread = threading.Thread(target=_state.run, name="groupqueue-log", daemon=True)
            thread.start()
            _state.thread = thread
    return _state.thread not in (None, threading.current_thread())


def _wait_for(function: Callable[[], object], seconds: float) -> bool:
    done = threading.Event()
    _state.pending.put((partial(copy_context().run, function), done))
    _state.is_behind = not done.wait(seconds)
    return done.is_set()
