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

from django.db import connections

from groupqueue.common.service_threads import ServiceThread
from groupqueue.worker.background_threads import CallQueue

WAIT_SECONDS = 1.0
FLUSH_SECONDS = 5.0
MAX_BACKLOG = 1000
_LOGGERS = ("groupqueue", "groupqueue.worker")
# These precede a forced exit, and aren't always logged by a background thread.
_FATAL_ACTIONS = ("pump_failed", "event_loop_ended")


def _run(function: Callable[[], object]) -> None:
    try:
        function()
        connections.close_all()  # A log handler may write to a database.
    except BaseException:
        traceback.print_exc()
    if _queue.pending.empty():
        _is_behind.clear()


_queue = CallQueue("groupqueue-log", _run)
_is_behind = threading.Event()
"""Set when a caller's wait times out. No other caller waits until the queue has been emptied."""


def call(function: Callable[[], object]) -> None:
    """Run a function in the log thread, and wait briefly. It is dropped if the backlog is full."""
    if not _should_divert():
        function()
        return
    if _queue.pending.qsize() >= MAX_BACKLOG:
        return
    # Log filters and error trackers may read the caller's context variables.
    done = _queue.put(partial(copy_context().run, function))
    if _is_behind.is_set():
        return
    if not done.wait(WAIT_SECONDS):
        _is_behind.set()


def flush(seconds: float) -> bool:
    """Wait for the queued records, and return whether they have been emitted."""
    return _queue.flush(seconds)


@contextlib.contextmanager
def divert_records(*, is_supervisor: bool) -> Iterator[None]:
    """Emit groupqueue's records in the log thread, except for those of message handlers."""

    def divert(record: logging.LogRecord) -> bool:
        """A log filter, which returns whether the current thread should emit the record."""
        is_service = isinstance(threading.current_thread(), ServiceThread)
        is_fatal = getattr(record, "action", "") in _FATAL_ACTIONS
        must_not_block = is_supervisor or is_service or is_fatal
        if must_not_block and _should_divert():
            # The record reaches this filter again in the log thread, where it passes.
            logger = logging.getLogger(record.name)
            call(partial(logger.handle, record))
            return False
        return True

    for name in _LOGGERS:
        # Come before the other filters, so that they only run once for each record.
        logging.getLogger(name).filters.insert(0, divert)
    try:
        yield
    finally:
        for name in _LOGGERS:
            logging.getLogger(name).removeFilter(divert)
        if not flush(FLUSH_SECONDS):
            atexit.unregister(logging.shutdown)  # It would wait for the blocked log handler.


def _should_divert() -> bool:
    """Start the log thread if necessary, and return whether it can take this thread's work."""
    return _queue.start() and _queue.thread is not threading.current_thread()
