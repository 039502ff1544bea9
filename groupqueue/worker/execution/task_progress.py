"""Record the progress of tasks that share a lease, if its settlement doesn't follow soon.

With --batch, a settlement stores the results of all of its lease's tasks. Without this module,
their statuses would be out of date for as long as a later message runs.
"""

from __future__ import annotations

import contextlib
import threading
import time
from typing import TYPE_CHECKING

from groupqueue.common.service_threads import ServiceThread, mark_busy, mark_idle, mark_progress
from groupqueue.core import calls
from groupqueue.core.settlements import TaskSuccess
from groupqueue.exceptions import GroupQueueError
from groupqueue.transport.connections import get_transport

if TYPE_CHECKING:
    from groupqueue.worker.leases import HeldLease

INTERVAL_SECONDS = 0.05

_tracked: set[HeldLease] = set()
_has_work = threading.Event()
_started = threading.Lock()
"""Acquired for good by the caller that starts the thread."""


def track(held: HeldLease) -> None:
    """Record a lease's progress periodically until it has a settlement."""
    if held not in _tracked:
        _tracked.add(held)
        _has_work.set()
        if _started.acquire(blocking=False):
            try:
                ServiceThread("groupqueue-task-progress", _run).start()
            except RuntimeError:  # No thread is available. The next lease tries again.
                _started.release()


def flush() -> None:
    """Record the progress of this process's leases now."""
    for held in _tracked.copy():
        mark_progress()
        if held.settlement is not None or held.is_lost:
            _tracked.discard(held)
        else:
            with contextlib.suppress(GroupQueueError):  # The settlement still carries the results.
                _record(held)


def _record(held: HeldLease) -> None:
    done = held.done
    finished, running = held.deliveries[:done], held.deliveries[done : done + 1]
    results = [result for delivery in finished if (result := delivery.task_result)]
    # Read once, because another thread may be flushing too.
    starts = {delivery: kept_ms for delivery in running if (kept_ms := delivery.task_start_ms)}
    results += [TaskSuccess(delivery.lease, b"", kept_ms) for delivery, kept_ms in starts.items()]
    if not results:
        return
    call = calls.tasks.progress(held.source.prefix, held.lease, results)
    if get_transport(held.source.queue.name).perform(call):
        for delivery in finished:
            delivery.task_result = None
        for delivery in starts:
            delivery.task_start_ms = 0


def _run() -> None:
    while _has_work.wait():
        _has_work.clear()
        while _tracked:
            time.sleep(INTERVAL_SECONDS)
            mark_busy()
            flush()
            mark_idle()
