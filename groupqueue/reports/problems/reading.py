"""Read the evidence for a queue's problems, with a bounded number of calls."""

from __future__ import annotations

import datetime
import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from groupqueue.conf import get_config
from groupqueue.core import calls
from groupqueue.core.calls.eviction import probe_memory
from groupqueue.core.inspection.dead_letters import DeadLetter
from groupqueue.core.inspection.expired_failures import read_expired_failures
from groupqueue.core.inspection.lateness import LateWork, read_late_work
from groupqueue.core.inspection.partial_reads import read_shards
from groupqueue.core.inspection.snapshot import Snapshot
from groupqueue.core.inspection.trends import (
    Minute,
    TopicLoad,
    read_counts,
    read_topic_loads,
    read_topic_minutes,
    sum_counter,
)
from groupqueue.core.messages import from_epoch_ms
from groupqueue.core.periodic_schedules import ScheduleStatus
from groupqueue.core.topic_statistics import decode_stats
from groupqueue.exceptions import (
    GroupQueueError,
    ServerOutOfMemory,
    ServerUnavailable,
)
from groupqueue.handlers import find_by_name
from groupqueue.handlers.base import Handler
from groupqueue.outbox.backlog import Backlog
from groupqueue.periodic import get_schedules, upcoming
from groupqueue.queues import PartialQueue, Queue
from groupqueue.reports.memory import read_memory
from groupqueue.reports.problems.base import MAX_LISTED
from groupqueue.reports.problems.evidence import Evidence, Outcomes, Wait

if TYPE_CHECKING:
    from groupqueue.outbox.durable.missing import Missing

RECENT_MINUTES = 5
"""How many minutes of statistics count as recent."""
SUCCESS_MINUTES = 25 * 60
"""How far back to look for the last success of a failing topic. This spans two daily runs."""
DEAD_LETTERS_READ = 50


def read_evidence(queue: PartialQueue, snapshot: Snapshot) -> Evidence:
    """Read what the rules need besides the snapshot. Skip statistics that no rule would use."""
    config = get_config(queue.name)
    work = _read_late_work(queue, snapshot)
    statuses = read_schedule_statuses(queue)
    overdue = _read_overdue(queue, snapshot)
    waits = [max(late.head_age_seconds, late.view.wait_seconds) for late in work.groups]
    is_late = any(seconds > config.max_lateness for seconds in waits)
    has_ever_failed = any(snapshot.counters.get(name) for name in ("retried", "halted", "dead"))

    minutes: Sequence[Minute] = ()
    if is_late or overdue:
        flow = read_counts(queue.shards, RECENT_MINUTES, step_minutes=1, skipped=queue.skipped)
        minutes = queue.run(flow)
    topics = {}
    outcomes = {}
    # The topics' statistics are in shard 0, like the worker registry. That shard may have been
    # unavailable for the snapshot, or for one of the reads above.
    has_statistics = snapshot.has_worker_registry and 0 not in queue.skipped
    if has_statistics and (is_late or has_ever_failed):
        topics = _read_topics(queue)
        suspects = _choose_suspects(work, topics, config.max_lateness)
        outcomes = {name: _read_outcomes(queue, name) for name in suspects}
    names = set(outcomes)
    names.update(late.name for late in work.groups)
    names.update(message.name for message in work.failing)
    names.update(expiry.name for expiry in work.expiries)
    expired_count = _count_last_hour(queue, snapshot, "expired")
    expired_failures = []
    if expired_count:
        expired_failures = queue.run(read_expired_failures(queue.shards, queue.skipped))

    return Evidence(
        config=config,
        snapshot=snapshot,
        memory=read_memory(queue),
        handlers=_find_handlers(names),
        schedules=get_schedules(queue.name),
        schedule_statuses=statuses,
        unloaded_since=_record_unloaded(queue, statuses),
        groups=work.groups,
        tier_arrival_rates=work.tier_arrival_rates,
        overdue=overdue,
        minutes=minutes,
        topics=topics,
        failing=work.failing,
        expiries=work.expiries,
        expired_count=expired_count,
        expired_failures=expired_failures,
        collision_count=_count_last_hour(queue, snapshot, "collisions"),
        outcomes=outcomes,
        dead_letters=_read_dead_letters(queue, snapshot),
    )


def read_schedule_statuses(queue: Queue) -> list[ScheduleStatus]:
    """Read the status of each schedule. Return an empty list if resharding prevents that."""
    try:
        return upcoming(queue)
    except ServerUnavailable:
        if queue.shards.layout.is_changing:  # A group is being migrated to another shard.
            return []
        raise


def read_missing(queue: PartialQueue, outbox: Backlog, snapshot: Snapshot) -> dict[str, Missing]:
    """Look for lost messages that haven't been restored yet, by database alias."""
    missing = {}
    for status in outbox.statuses:
        from groupqueue.outbox.durable.missing import find_missing  # noqa: PLC0415 - optional app

        if status.rows and not status.is_inherited:
            flow = find_missing(queue.name, status.using, snapshot.data_lost_at, queue.skipped)
            missing[status.using] = queue.run(flow)
    return missing


def is_out_of_memory(queue: PartialQueue) -> bool:
    """Return whether the server of any shard rejects messages because it has reached maxmemory."""

    def probe(prefix: str) -> calls.Flow[bool]:
        try:
            yield probe_memory(prefix)
        except GroupQueueError as error:  # A server that rejects writes can still be checked.
            return isinstance(error, ServerOutOfMemory)
        return False

    return any(queue.run(read_shards(queue.shards, probe, queue.skipped)).values())


def _find_handlers(names: Iterable[str]) -> dict[str, Handler[Any]]:
    found = {name: find_by_name(name) for name in names}
    return {name: handler for name, handler in found.items() if handler}


def _record_unloaded(
    queue: PartialQueue, statuses: Sequence[ScheduleStatus]
) -> dict[str, datetime.datetime]:
    """Return when a check first saw each schedule that no worker has loaded.

    The first check to see such a schedule stores the time in Redis; this is the checks' only write.
    Without that time, a tick from before the schedule was deployed would look like a missed tick.
    """
    unloaded = [status for status in statuses if status.state == "active" and not status.due_at]
    since = {}
    for chunk in calls.common.chunked(unloaded, calls.inspection.MAX_GROUPS_LISTED_PER_CALL):
        # Changing the times of a schedule makes it count as a new schedule.
        versions = [f"{status.topic} {status.times}" for status in chunk]
        note = partial(calls.scheduling.note_unloaded, versions=versions)
        try:
            times = queue.run(queue.shards.at(0, note))
        except GroupQueueError:  # A server that rejects writes can still be checked.
            break
        for status, since_ms in zip(chunk, times, strict=True):
            since[status.topic] = from_epoch_ms(since_ms)
    return since


def _read_late_work(queue: PartialQueue, snapshot: Snapshot) -> LateWork:
    has_groups = any(tier.groups for tier in snapshot.tiers)
    if not has_groups and not snapshot.counters.get("expired"):
        return LateWork(groups=[], failing=[], expiries=[], tier_arrival_rates={})
    config = get_config(queue.name)
    return queue.run(
        read_late_work(queue.shards, config.codec, config.grace_seconds, queue.skipped)
    )


def _count_last_hour(queue: PartialQueue, snapshot: Snapshot, counter: str) -> int:
    if not snapshot.counters.get(counter):
        return 0
    return queue.run(sum_counter(queue.shards, counter, minutes=60, skipped=queue.skipped))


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


def _read_topics(queue: PartialQueue) -> dict[str, TopicLoad]:
    """Read each topic's statistics for the last MAX_LATENESS, but at most RECENT_MINUTES."""
    # One more, because the current minute is incomplete.
    minutes = math.ceil(get_config(queue.name).max_lateness / 60) + 1
    loads = queue.run(read_topic_loads(queue.shards, min(minutes, RECENT_MINUTES)))
    return {load.name: load for load in loads}


def _choose_suspects(work: LateWork, topics: Mapping[str, TopicLoad], limit: float) -> list[str]:
    """Return the topics with the most failures, among those that have no recent success."""
    counts = Counter({name: load.failed for name, load in topics.items()})
    counts.update(message.name for message in work.failing if message.seconds > limit)
    # Each topic counts once, so that old expiries don't displace current failures.
    counts.update(list(dict.fromkeys(expiry.name for expiry in work.expiries)))
    succeeding = {name for name, load in topics.items() if load.handled}
    names = [name for name, _ in counts.most_common() if name and name not in succeeding]
    return names[:MAX_LISTED]


def _read_outcomes(queue: PartialQueue, name: str) -> Outcomes:
    read = partial(read_topic_minutes, name=name, minutes=SUCCESS_MINUTES)
    by_minute: dict[int, str] = queue.run(queue.shards.at(0, read))
    succeeded_at = None
    failures_by_minute = {}
    for minute, encoded in reversed(by_minute.items()):
        if not encoded.strip():
            continue
        stats = decode_stats(encoded)
        if stats["handled"] or stats["declined"]:  # Either shows that not every call fails.
            succeeded_at = from_epoch_ms(minute * 60_000)
            break
        failures_by_minute[minute] = stats["failed"]
    minutes_between = max(failures_by_minute, default=0) - min(failures_by_minute, default=0) - 1
    return Outcomes(succeeded_at, sum(failures_by_minute.values()), max(0, minutes_between) * 60)


def _read_dead_letters(queue: PartialQueue, snapshot: Snapshot) -> list[DeadLetter]:
    if not snapshot.dead_letters:
        return []
    letters = queue.dead_letters(limit=DEAD_LETTERS_READ).letters
    # An operator who skips a message already knows about it.
    return [letter for letter in letters if letter.reason != "skipped"]
