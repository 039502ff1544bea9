"""Measure the demand for workers, for autoscalers."""

from __future__ import annotations

from groupqueue.core.inspection.snapshot import Snapshot
from groupqueue.queues import Queue
from groupqueue.reports.problems import reading


def count_due_work(queue: Queue, snapshot: Snapshot) -> int:
    """Count the calls, delayed messages and schedules that need a worker now."""
    # Running calls count, so that an autoscaler doesn't stop their worker.
    count = sum(tier.leased for tier in snapshot.tiers)
    for shard in snapshot.shards or [snapshot]:
        if not shard.stopped_since:
            count += shard.overdue + shard.runnable
    for status in reading.read_schedule_statuses(queue):
        is_enabled = status.state in ("active", "overdue")
        # A schedule has no due time until a worker has loaded it.
        needs_worker = status.due_at is None or status.due_at <= snapshot.taken_at
        if is_enabled and needs_worker:
            count += 1
    return count
