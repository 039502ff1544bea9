"""Read the evidence for a queue's problems, with a bounded number of calls."""

from __future__ import annotations

import math
from collections.abc import Sequence

from groupqueue.actions.problems.evidence import Evidence, Wait
from groupqueue.conf import get_config
from groupqueue.core.inspection.dead_letters import DeadLetter
from groupqueue.core.inspection.lateness import LateGroup, read_late_groups
from groupqueue.core.inspection.snapshot import Snapshot
from groupqueue.core.inspection.trends import (
    Minute,
    TopicSummary,
    read_counts,
    read_topic_summaries,
)
from groupqueue.core.operations.error_summary import ErrorKind, read_errors
from groupqueue.core.periodic_schedules import ScheduleStatus
from groupqueue.exceptions import ServerUnavailable
from groupqueue.handlers.registry import registered
from groupqueue.outbox.backlog import Backlog
from groupqueue.periodic import get_schedules, upcoming
from groupqueue.queues import PartialQueue, Queue

RECENT_MINUTES = 5
"""The most minutes of statistics that are read."""
DEAD_LETTERS_READ = 50


def read_evidence(queue: PartialQueue, snapshot: Snapshot) -> Evidence:
    """Read what the rules need besides the snapshot."""
    config = get_config(queue.name)
    groups = _read_groups(queue, snapshot)
    overdue = _read_overdue(queue, snapshot)
    is_late = any(late.head_age_seconds > config.max_lateness for late in groups)
    may_be_retrying = any(tier.parked or tier.leased for tier in snapshot.tiers)

    minutes: Sequence[Minute] = ()
    if is_late or overdue:
        minutes = queue.run(read_counts(queue.shards, RECENT_MINUTES, 1, queue.skipped))
    topics = {}
    if is_late or may_be_retrying:
        topics = _read_topics(queue, snapshot)
    errors: Sequence[ErrorKind] = ()
    if any(summary.failed and not summary.handled for summary in topics.values()):
        errors = queue.run(read_errors(queue.shards, queue.skipped, max_calls=1)).overview.kinds

    return Evidence(
        config=config,
        snapshot=snapshot,
        handlers=registered(),
        schedules=get_schedules(queue.name),
        schedule_statuses=read_schedule_statuses(queue),
        groups=groups,
        overdue=overdue,
        minutes=minutes,
        topics=topics,
        errors=errors,
        dead_letters=_read_dead_letters(queue, snapshot),
    )


def read_schedule_statuses(queue: Queue) -> list[ScheduleStatus]:
    """Read the status of each schedule, or of none if resharding prevents it."""
    try:
        return upcoming(queue)
    except ServerUnavailable:
        if queue.shards.layout.is_changing:  # A group is being migrated to another shard.
            return []
        raise


def read_missing_counts(queue: PartialQueue, outbox: Backlog) -> dict[str, int]:
    """Count the lost messages that haven't been restored yet, by database alias."""
    counts = {}
    for status in outbox.statuses:
        from groupqueue.outbox.durable.missing import count_missing  # noqa: PLC0415 - optional app

        if status.rows and not status.is_inherited:
            counts[status.using] = queue.run(count_missing(queue.name, status.using, queue.skipped))
    return counts


def _read_groups(queue: PartialQueue, snapshot: Snapshot) -> list[LateGroup]:
    if not any(tier.groups for tier in snapshot.tiers):
        return []
    config = get_config(queue.name)
    return queue.run(
        read_late_groups(queue.shards, config.codec, config.grace_seconds, queue.skipped)
    )


def _read_overdue(queue: PartialQueue, snapshot: Snapshot) -> list[Wait]:
    if not snapshot.overdue:
        return []
    return [
        Wait(
            seconds=max(0.0, (snapshot.taken_at - scheduled.due_at).total_seconds()),
            group=scheduled.group,
            name=scheduled.message.name if scheduled.message else "",
            message_id=scheduled.id,
        )
        for scheduled in queue.scheduled(limit=1).messages
    ]


def _read_topics(queue: PartialQueue, snapshot: Snapshot) -> dict[str, TopicSummary]:
    if not snapshot.has_worker_registry or 0 in queue.skipped:  # Shard 0 has the statistics.
        return {}
    # One more, because the current minute is incomplete.
    minutes = math.ceil(get_config(queue.name).max_lateness / 60) + 1
    summaries = queue.run(read_topic_summaries(queue.shards, min(minutes, RECENT_MINUTES)))
    return {summary.name: summary for summary in summaries}


def _read_dead_letters(queue: PartialQueue, snapshot: Snapshot) -> list[DeadLetter]:
    if not snapshot.dead_letters:
        return []
    letters = queue.dead_letters(limit=DEAD_LETTERS_READ).letters
    # An operator who skips a message already knows about it.
    return [letter for letter in letters if letter.reason != "skipped"]
