"""Record the progress of tasks that share a lease, if its settlement doesn't follow soon.

With --batch, a settlement stores the results of all of its lease's tasks. Without this module,
their statuses would be out of date for as long as a later message runs.
"""

from __future__ import annotations

import contextlib
import time
from typing import TYPE_CHECKING

from groupqueue.common.service_threads import Flusher
from groupqueue.core import calls
from groupqueue.core.settlements import TaskSuccess
from groupqueue.exceptions import GroupQueueError
from groupqueue.transport.connections import get_transport

if TYPE_CHECKING:
    from groupqueue.worker.leases import OwnedLease


def _record(owned: OwnedLease) -> None:
    if owned.settlement is not None or owned.is_lost:
        unsettled.items.discard(owned)
        return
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
    with contextlib.suppress(GroupQueueError):  # The settlement still carries the results.
        if get_transport(owned.source.queue.name).perform(call):
            for delivery in finished:
                delivery.result_stored_at = now
            for delivery in starts:
                delivery.task_start_ms = 0


unsettled = Flusher("groupqueue-task-progress", 0.05, _record)
