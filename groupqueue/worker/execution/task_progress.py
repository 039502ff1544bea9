"""Record the progress of tasks that share a lease, if its settlement doesn't follow soon.

With --batch, a settlement stores the results of all of its lease's tasks. Without this module,
their statuses would be out of date for as long as a later message runs.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from groupqueue.common.service_threads import Flusher
from groupqueue.core import calls
from groupqueue.core.settlements import TaskSuccess
from groupqueue.exceptions import GroupQueueError
from groupqueue.transport.connections import get_transport

if TYPE_CHECKING:
    from groupqueue.worker.leases import OwnedLease


_STILL_RUNNING = b""
"""In place of an encoded return value, this makes the script record that a task has started."""


def _record(owned: OwnedLease) -> None:
    """Store the results of a lease's finished tasks, and the start of its running task."""
    if owned.settlement is not None or owned.is_lost:
        unsettled.items.discard(owned)
        return

    # Read each field once, because the handler's thread or another flush may change it.
    done = owned.done
    deliveries = owned.deliveries
    finished = [delivery for delivery in deliveries[:done] if not delivery.result_stored_at]
    results = []
    for delivery in finished:
        result = delivery.task_result
        if result:
            results.append(result)

    started = None
    if done < len(deliveries):
        running = deliveries[done]
        # `task_start_ms` is how long to keep the record of the task's start. It is 0 if the start
        # is already recorded, or needn't be.
        retention_ms = running.task_start_ms
        if retention_ms:
            started = running
            results.append(TaskSuccess(running.lease, _STILL_RUNNING, retention_ms))

    now = time.monotonic()
    if not results:
        return
    is_stored = _store(owned, results)
    if is_stored:  # Otherwise the next flush tries again.
        for delivery in finished:
            delivery.result_stored_at = now
        if started is not None:
            started.task_start_ms = 0


def _store(owned: OwnedLease, results: list[TaskSuccess]) -> bool:
    """Send results to Redis, and return whether they were stored."""
    call = calls.tasks.progress(owned.source.prefix, owned.lease, results)
    try:
        return get_transport(owned.source.queue.name).perform(call)
    except GroupQueueError:  # The settlement still carries the results.
        return False


unsettled = Flusher("groupqueue-task-progress", interval_seconds=0.05, send=_record)
"""The leases whose tasks a background thread records, until each lease is settled."""
