"""Record the progress of tasks that share a lease, if its settlement doesn't follow soon.

With --batch, a settlement stores the results of all of its lease's tasks. Without this module,
their statuses would be out of date for as long as a later message runs.
"""

from __future__ import annotations

import contextlib
import threading
import time
from typing import TYPE_CHECKING

from groupqueue.common.service_threads import (
    LazyThread,
    mark_busy,
    mark_idle,
    mark_progress,
)
from groupqueue.core import calls
from groupqueue.core.settlements import TaskSuccess
from groupqueue.exceptions import GroupQueueError
from groupqueue.transport.connections import get_transport

if TYPE_CHECKING:
    from groupqueue.worker.leases import OwnedLease

INTERVAL_SECONDS = 0.05

_tracked: set[OwnedLease] = set()
_has_work = threading.Event()


def track(owned: OwnedLease) -> None:
    """Record a lease's progress periodically until it has a settlement."""
    if owned not in _tracked:
        _tracked.add(owned)
        _has_work.set()
        _thread.start()  # At the thread limit, the next lease tries again.


def flush() -> None:
    """Record the progress of this process's leases now."""
    for owned in _tracked.copy():
        mark_progress()
        if owned.settlement is not None or owned.is_lost:
            _tracked.discard(owned)
        else:
            with contextlib.suppress(GroupQueueError):  # The settlement still carries the results.
                _record(owned)


def _record(owned: OwnedLease) -> None:
    done = owned.done
    finished, running = owned.deliveries[:done], owned.deliveries[done : done + 1]
    finished = [delivery for delivery in finished if not delivery.result_stored_at]
    results = [result for delivery in finished if (result := delivery.task_result)]
    # Read once, because another thread may be flushing too.
    starts = {delivery: ttl_ms for delivery in running if (ttl_ms := delivery.task_start_ms)}
    results += [TaskSuccess(delivery.lease, b"", ttl_ms) for delivery, ttl_ms in starts.items()]
    if not results:
        return
    call = calls.tasks.progress(owned.source.prefix, owned.lease, results)
    now = time.monotonic()
    if get_transport(owned.source.queue.name).perform(call):
        for delivery in finished:
            delivery.result_stored_at = now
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


_thread = LazyThread("groupqueue-task-progress", _run)
