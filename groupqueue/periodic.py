"""Publish the messages of schedules, and report their status."""

from __future__ import annotations

import contextlib
import datetime
import logging
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import replace
from functools import partial

from groupqueue.common.trace_suppression import resume_tracing
from groupqueue.conf import get_config
from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.calls.scheduling import TickResult
from groupqueue.core.display_names import TASK_TOPICS
from groupqueue.core.identifiers import derive_id, get_timestamp_ms, mark_id, new_id
from groupqueue.core.inspection.partial_reads import read_shards
from groupqueue.core.inspection.snapshot import GroupView, decode_group
from groupqueue.core.message_options import build_envelope_options
from groupqueue.core.messages import Envelope, Lease, Outgoing, from_epoch_ms
from groupqueue.core.periodic_schedules import Schedule, ScheduleState, ScheduleStatus, tick_payload
from groupqueue.core.shard_router import Shards
from groupqueue.core.text_formatting import format_error
from groupqueue.exceptions import GroupFull, GroupQueueError, InvalidArgument, ServerUnavailable
from groupqueue.handlers import registered
from groupqueue.publishing.middleware import with_headers
from groupqueue.queues import PartialQueue, Queue
from groupqueue.registry.middleware import installed
from groupqueue.registry.tasks import task_tick_published
from groupqueue.signals import send, send_published_signals

log = logging.getLogger("groupqueue.worker")


HALTED_HINT = (
    "Retry the failed message or skip it. To keep a schedule running after a failed run,"
    ' declare its handler or task with on_exhausted="dead_letter".'
)
DIFFERING_FIELD = "differing_schedules"
"""The heartbeat field with the schedules on which a process disagrees with its supervisor."""
DIFFERING_HINT = (
    "Every version runs. Don't derive a schedule from random values or the current time, and"
    " restart the worker after changing one."
)
ON_TIME_SECONDS = 60
"""A tick counts as missed after this delay, which allows time to restart the workers."""


def get_schedules(queue: str) -> dict[str, Schedule]:
    """Return the schedules of a queue's handlers and tasks, keyed by topic or dotted path."""
    return {
        schedule.topic: schedule
        for handler in list(registered().values())
        for schedule in (handler.schedule, *handler.find_schedules())
        if schedule is not None and schedule.queue == queue
    }


def is_tick(queue: str, name: str, lease: Lease) -> bool:
    """Return whether a message is a run of a schedule. Its `name` is empty if it isn't known."""
    name = name or lease.group  # By default, a schedule's group has the same name.
    with contextlib.suppress(ValueError):  # A corrupt id.
        # The id identifies a tick even if its task has been removed or cannot be imported.
        if lease.id == derive_id(get_timestamp_ms(lease.id), queue, name):
            return True
        if lease.id == mark_id(lease.id, queue, name):  # A manual run.
            return True
    schedule = get_schedules(queue).get(name)
    if schedule is None or schedule.message is not None:
        return False  # A task's other calls are ordinary ones, even in the schedule's group.
    return schedule.group == lease.group  # Publishing there is a way to run a handler's schedule.


def describe_schedules(queues: Iterable[str]) -> dict[str, str]:
    """Return the times and group of each schedule, on which all processes must agree."""
    schedules = (schedule for queue in queues for schedule in get_schedules(queue).values())
    return {item.topic: f"{item.times} in group {item.group!r}" for item in schedules}


def upcoming(queue: Queue) -> list[ScheduleStatus]:
    """Return the status of a queue's schedules, ordered by next run."""
    layout = queue.shards.layout
    by_route = defaultdict(list)
    for schedule in get_schedules(queue.name).values():
        route = layout.shard_of(schedule.group), layout.shard_of(schedule.group, has_left=True)
        by_route[route].append(schedule)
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
    by_topic = get_schedules(queue.name)
    if topic not in by_topic:
        topics = ", ".join(by_topic) or "none"
        raise InvalidArgument(
            f"topic {topic!r} has no schedule on this queue; scheduled topics: {topics}"
        )
    schedule = by_topic[topic]
    envelope = build_tick_envelope(schedule, datetime.datetime.now(datetime.UTC))
    # Each manual run is a separate message, which `is_tick` recognises by its id.
    envelope = envelope._replace(id=mark_id(new_id(), queue.name, topic))
    result = queue.run(tick_flow(schedule, envelope, tick_ms=None))
    if result.word == "full":
        limit = get_config(queue.name).max_group_depth or 0
        raise GroupFull(schedule.group, limit, limit)
    send_published_signals(queue.name, [envelope], ())
    if task := schedule.message:
        send(task_tick_published, None, payload=task.payload, message_id=envelope.id)
    return envelope


def build_tick_envelope(schedule: Schedule, tick: datetime.datetime) -> Envelope:
    """Build a tick's message. A handler's payload has the due time in the schedule's time zone.

    Every worker derives the same id, so that `once` skips a tick that is repeated after a loss.
    """
    config = get_config(schedule.queue)
    message = schedule.message or Outgoing(
        schedule.topic, tick_payload(tick.astimezone(schedule.times.zone)), group=schedule.group
    )
    middleware = installed(config)
    try:
        with resume_tracing():  # Otherwise, the headers would mark the trace as not sampled.
            message = with_headers(middleware, message, config.name)
    except Exception as error:
        raise GroupQueueError(f"a required middleware failed: {format_error(error)}") from error
    body = config.codec.encode(message.topic, message.payload, message.headers)
    message_id = derive_id(round(tick.timestamp() * 1000), config.name, schedule.topic)
    tier = config.default_priority if schedule.priority is None else schedule.priority
    options = build_envelope_options(message, body, default_dedup_window=1, aware_only=False)
    return Envelope(
        message_id, schedule.group, tier, body, options, message.topic, result_ms=schedule.result_ms
    )


def tick_flow(
    schedule: Schedule,
    envelope: Envelope,
    *,
    tick_ms: int | None,
    since_ms: int = 0,
) -> Flow[TickResult]:
    """Publish a tick's message to its group's shard, at most once. See `calls.scheduling.tick`."""
    config = get_config(schedule.queue)
    tick = partial(
        calls.scheduling.tick,
        name=schedule.topic,
        times=str(schedule.times),
        envelope=envelope,
        tick_ms=tick_ms,
        since_ms=since_ms,
        late_ms=ON_TIME_SECONDS * 1000 if schedule.missed == "skip" else None,
        overlap=schedule.overlap or config.overlap,
        arrival=config.arrival,
        max_group_depth=config.max_group_depth or 0,
        operation=new_id(),
    )
    return config.shards.run_for_group(schedule.group, tick)


def status_flow(shards: Shards, scheduled: Sequence[Schedule]) -> Flow[list[ScheduleStatus]]:
    """Read the last tick of up to 200 schedules, and the state of each schedule's group."""

    def read(prefix: str, indexes: list[int]) -> Flow[list[ScheduleStatus]]:
        local = [scheduled[index] for index in indexes]
        names = [schedule.topic for schedule in local]
        last = yield calls.scheduling.ticks(prefix, [*names, *TASK_TOPICS])
        ticks = dict(zip([*names, *TASK_TOPICS], last.ticks, strict=True))
        now_ms, rows = yield calls.inspection.describe(
            prefix, [schedule.group for schedule in local]
        )
        groups = [decode_group(row, now_ms) for row in rows]
        now = from_epoch_ms(now_ms)
        return [
            _build_status(schedule, group, ticks, now)
            for schedule, group in zip(local, groups, strict=True)
        ]

    return shards.run_for_groups([schedule.group for schedule in scheduled], read)


def log_halted(schedule: Schedule) -> None:
    """Log that a schedule doesn't run because its group is halted."""
    log.warning(
        "Schedule %r is halted because a message in group %r failed. %s",
        schedule.topic,
        schedule.group,
        HALTED_HINT,
        extra={
            "action": "schedule_halted",
            "queue": schedule.queue,
            "topic": schedule.topic,
            "group": schedule.group,
        },
    )


def _read_statuses(queue: Queue, scheduled: Sequence[Schedule]) -> list[ScheduleStatus]:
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
    return [_unknown_status(schedule, now) for schedule in scheduled]


def _build_status(
    schedule: Schedule,
    group: GroupView,
    ticks: dict[str, calls.scheduling.LastTick],
    now: datetime.datetime,
) -> ScheduleStatus:
    tick, state, due_at = ticks[schedule.topic], _get_state(schedule, group, ticks), None
    last_at = from_epoch_ms(tick.tick_ms) if tick.tick_ms else None
    if last_at and tick.times == str(schedule.times):
        due_at = schedule.times.following(last_at)
    late_seconds = (now - (due_at or now)).total_seconds()
    is_overdue = state == "active" and late_seconds > get_config(schedule.queue).grace_seconds
    return replace(
        _unknown_status(schedule, now),
        last_at=last_at,
        became=tick.became,
        state="overdue" if is_overdue else state,
        backlog=group.depth + group.started,
        due_at=due_at,
        oldest_at=group.head_published_at,
        last_id=tick.message_id,
    )


def _unknown_status(schedule: Schedule, now: datetime.datetime) -> ScheduleStatus:
    return ScheduleStatus(
        topic=schedule.topic,
        group=schedule.group,
        times=str(schedule.times),
        missed=schedule.missed,
        overlap=schedule.overlap or get_config(schedule.queue).overlap,
        next_at=schedule.times.following(now),
        last_at=None,
        became="",
        state="unavailable",
    )


def _get_state(
    schedule: Schedule, group: GroupView, ticks: dict[str, calls.scheduling.LastTick]
) -> ScheduleState:
    # A task is paused either by its path or by the topic of its messages.
    tick, message_topic = ticks[schedule.topic], (schedule.message or schedule).topic
    if group.held_since or tick.is_paused or ticks[message_topic].is_paused:
        return "halted" if group.state == "halted" else "paused"
    # A concurrent group continues past a halted message, but overlap="skip" waits for it.
    return "halted" if group.halted and tick.became == "running" else "active"
