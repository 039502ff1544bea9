"""Delay the background threads, so that a test that doesn't wait for them fails.

`make test DELAYED=1` applies this to the test processes and their workers.
"""

from __future__ import annotations

import functools
import math
import os
import sys
import threading
import time
from collections.abc import Callable

from groupqueue.common.service_threads import ServiceThread, mark_progress
from groupqueue.worker import log_thread, watchdog
from groupqueue.worker.background_threads import CallQueue

ENV_VAR = "GROUPQUEUE_TEST_DELAYED"
DELAY_SECONDS = 0.15
# Longer queues run at full speed, or a test that sends a thousand signals would take minutes.
MAX_DELAYED_BACKLOG = 10


@functools.cache
def install() -> None:
    """If requested, delay each thread's start, each of its steps and each queued function."""
    if not os.environ.get(ENV_VAR):
        return
    log_thread.WAIT_SECONDS = 0.01
    watchdog.MIN_STALL_SECONDS += DELAY_SECONDS  # Its own delay must not extend timeouts.
    track, put = ServiceThread._track, CallQueue.put

    def track_later(thread: ServiceThread, run: Callable[[], None]) -> None:
        track(thread, _delay(run))

    def put_later(queue: CallQueue, function: Callable[[], object]) -> threading.Event:
        is_behind = queue.pending.qsize() >= MAX_DELAYED_BACKLOG
        return put(queue, function if is_behind else _delay(function))

    ServiceThread._track = track_later
    CallQueue.put = put_later
    # Modules import `mark_busy` by name, so intercept the attribute that it sets.
    ServiceThread.last_active_at = property(lambda self: vars(self)["last_active_at"], _mark)


def _delay(function: Callable[[], object]) -> Callable[[], None]:
    def delayed() -> None:
        time.sleep(DELAY_SECONDS)
        function()

    return delayed


def _mark(thread: ServiceThread, at: float) -> None:
    if at < math.inf and thread is threading.current_thread():
        is_new_step = sys._getframe(2).f_code is not mark_progress.__code__
        if is_new_step and thread.name != "groupqueue-signals":  # That is a CallQueue.
            time.sleep(DELAY_SECONDS)
            at += DELAY_SECONDS
    vars(thread)["last_active_at"] = at
