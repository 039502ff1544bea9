"""Publish the messages of periodic handlers and report the status of their schedules."""

from __future__ import annotations

import datetime
import logging
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from groupqueue.common.trace_suppression import resume_tracing
from groupqueue.conf import get_config
from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.calls.scheduling import TickResult
from groupqueue.core.identifiers import new_id
from groupqueue.core.inspection.partial_reads import read_shards
from groupqueue.core.inspection.snapshot import GroupView, decode_group
from groupqueue.core.messages import Envelope, Outgoing, from_epoch_ms
from groupqueue.core.periodic_schedules import Schedule, ScheduleState, ScheduleStatus, tick_payload
from groupqueue.core.shard_router import Shards
from groupqueue.core.text_formatting import format_error
from groupqueue.exceptions import GroupFull, GroupQueueError, InvalidArgument, ServerUnavailable
from groupqueue.handlers import Handler, registered
from groupqueue.middleware import installed, with_headers
from groupqueue.queues import PartialQueue, Queue
from groupqueue.signals import send_published_signals

log = logging.getLogger("groupqueue.worker")

ScheduledHandler = tuple[Handler[Any], Schedule]

HALTED_HINT = (
    "Resume the group or skip its first message. To keep a schedule running after a failed run,"
    ' declare its handler with on_exhausted="dead_letter".'
)
ON_TIME_SECONDS = 60
"""A tick counts as missed after this delay, which allows time to restart the workers."""


def scheduled_handlers(queue: str) -> list[ScheduledHandler]:
    """Return a queue's periodic handlers with their schedules."""
    return [
        (handler, handler.schedule)
        for handler in list(registered().values())
        if handler.schedule is not None and handler.queue == queue
    ]


def upcoming(queue: Queue) -> list[ScheduleStatus]:
    """Return the status of a queue's schedules, ordered by next run."""
    layout = queue.shards.layout
    by_route = defaultdict(list)
    for handler, schedule in scheduled_handlers(queue.name):
        route = layout.shard_of(schedule.group), layout.shard_of(schedule.group, has_left=True)
        by_route[route].append((handler, schedule))
    statuses = [
        status
        for scheduled in by_route.values()
        for chunk in calls.common.chunked(scheduled, calls.inspection.MAX_GROUPS_LISTED_PER_CALL)
        for status in _read_statuses(queue, chunk)
    ]
    never = datetime.datetime.max.replace(tzinfo=datetime.UTC)
    return sorted(statuses, key=lambda status: (status.next_at or never, status.topic))


def run_now(queue: Queue, topic: str) -> Envelope:
    """Publish a periodic message immediately, without affecting its schedule.

    Raises:
        InvalidArgument: If the topic has no schedule on this queue.
        GroupFull: If the schedule's group is full.
    """
    by_topic = {
        handler.topic: (handler, schedule) for handler, schedule in scheduled_handlers(queue.name)
    }
    if topic not in by_topic:
        topics = ", ".join(by_topic) or "none"
        raise InvalidArgument(
            f"topic {topic!r} has no schedule on this queue; scheduled topics: {topics}"
        )
    handler, schedule = by_topic[topic]
    envelope = build_tick_envelope(handler, schedule, datetime.datetime.now(datetime.UTC))
    result = queue.run(tick_flow(handler, schedule, envelope, tick_ms=None))
    if result.word == "full":
        limit = get_config(queue.name).max_group_depth or 0
        raise GroupFull(schedule.group, limit, limit)
    send_published_signals(queue.name, [envelope], ())
    return envelope


def build_tick_envelope(
    handler: Handler[Any], schedule: Schedule, tick: datetime.datetime
) -> Envelope:
    """Build a tick's message. The payload holds the due time in the schedule's time zone."""
    config = get_config(handler.queue)
    payload = tick_payload(tick.astimezone(schedule.times.zone))
    message = Outgoing(handler.topic, payload, group=schedule.group)
    middleware = installed(config)
    try:
        with resume_tracing():  # Otherwise, the headers would mark the trace as not sampled.
            message = with_headers(middleware, message, config.name)
    except Exception as error:
        raise GroupQueueError(f"a required middleware failed: {format_error(error)}") from error
    body = config.codec.encode(message.topic, message.payload, message.headers)
    return Envelope(new_id(), schedule.group, config.default_priority, body, topic=handler.topic)


def tick_flow(
    handler: Handler[Any],
    schedule: Schedule,
    envelope: Envelope,
    *,
    tick_ms: int | None,
    since_ms: int = 0,
) -> Flow[TickResult]:
    """Publish a tick's message to its group's shard, at most once. See `calls.scheduling.tick`."""
    config = get_config(handler.queue)
    tick = partial(
        calls.scheduling.tick,
        times=str(schedule.times),
        envelope=envelope,
        tick_ms=tick_ms,
        since_ms=since_ms,
        late_ms=ON_TIME_SECONDS * 1000 if schedule.missed == "skip" else None,
        overlap=schedule.overlap,
        arrival=config.arrival,
        max_group_depth=config.max_group_depth or 0,
    )
    return config.shards.run_for_group(schedule.group, tick)


def status_flow(
    shards: Shards, scheduled: Sequence[ScheduledHandler]
) -> Flow[list[ScheduleStatus]]:
    """Read the last tick of up to 200 schedules, and the state of each schedule's group."""

    def read(prefix: str, indexes: list[int]) -> Flow[list[ScheduleStatus]]:
        local = [scheduled[index] for index in indexes]
        last = yield calls.scheduling.ticks(prefix, [handler.topic for handler, _ in local])
        now_ms, rows = yield calls.inspection.describe(
            prefix, [schedule.group for _, schedule in local]
        )
        groups = [decode_group(row, now_ms) for row in rows]
        return [
            replace(
                _unknown_status(handler, schedule, from_epoch_ms(now_ms)),
                last_at=from_epoch_ms(tick.tick_ms) if tick.tick_ms else None,
                became=tick.became,
                state=_get_state(group, tick),
                backlog=group.depth + group.started,
            )
            for (handler, schedule), tick, group in zip(local, last.ticks, groups, strict=True)
        ]

    return shards.run_for_groups([schedule.group for _, schedule in scheduled], read)


def log_halted(handler: Handler[Any], schedule: Schedule) -> None:
    """Log that a schedule doesn't run because its group is halted."""
    log.warning(
        "Schedule %r is halted because a message in group %r failed. %s",
        handler.topic,
        schedule.group,
        HALTED_HINT,
        extra={
            "action": "schedule_halted",
            "queue": handler.queue,
            "topic": handler.topic,
            "group": schedule.group,
        },
    )


def _read_statuses(queue: Queue, scheduled: Sequence[ScheduledHandler]) -> list[ScheduleStatus]:
    try:
        return queue.run(status_flow(queue.shards, scheduled))
    except ServerUnavailable:
        if not isinstance(queue, PartialQueue) or queue.shards.layout.in_use == 1:
            raise
        # Identify the failed shards. During resharding, a group can be on its old or new shard.
        queue.run(
            read_shards(queue.shards, partial(calls.scheduling.ticks, topics=[]), queue.skipped)
        )
        if not queue.skipped:
            raise
    now = datetime.datetime.now(datetime.UTC)
    return [_unknown_status(handler, schedule, now) for handler, schedule in scheduled]


def _unknown_status(
    handler: Handler[Any], schedule: Schedule, now: datetime.datetime
) -> ScheduleStatus:
    return ScheduleStatus(
        topic=handler.topic,
        group=schedule.group,
        times=str(schedule.times),
        missed=schedule.missed,
        overlap=schedule.overlap,
        next_at=schedule.times.following(now),
        last_at=None,
        became="",
        state="unavailable",
    )


def _get_state(group: GroupView, tick: calls.scheduling.LastTick) -> ScheduleState:
    if group.held_since:
        return "halted" if group.state == "halted" else "paused"
    # A concurrent group continues past a halted message, but overlap="skip" waits for it.
    return "halted" if group.halted and tick.became == "running" else "active"
