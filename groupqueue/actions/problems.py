"""Find the conditions in a queue that need attention. `doctor` and the admin both list these."""

from __future__ import annotations

import heapq
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Literal, get_args

from django.utils.formats import number_format
from django.utils.translation import gettext as _

from groupqueue.actions.topics import describe_older_workers
from groupqueue.common.time_formats import format_duration, format_time
from groupqueue.conf import get_config
from groupqueue.core.inspection.snapshot import Snapshot, UnhandledTopic
from groupqueue.core.inspection.snoozes import SnoozeSummary
from groupqueue.core.inspection.topic_pauses import PausedTopic
from groupqueue.core.inspection.trends import read_topic_summaries
from groupqueue.core.inspection.worker_status import MAX_LOST_WORKERS, is_unresponsive
from groupqueue.core.text_formatting import printable, truncate
from groupqueue.exceptions import ServerUnavailable
from groupqueue.outbox.backlog import Backlog
from groupqueue.periodic import DIFFERING_FIELD, DIFFERING_HINT, HALTED_HINT, upcoming
from groupqueue.queues import Queue

if TYPE_CHECKING:
    from groupqueue.outbox.durable.status import KeptStatus

Severity = Literal["error", "warning", "notice"]
"""A notice can be normal for a healthy queue, so it never affects the exit code of `doctor`."""
SEVERITIES: tuple[Severity, ...] = get_args(Severity)

RESTART_SECONDS = 60.0
"""How long messages may wait without a worker or relay. Allows for a restart of all workers."""
LONG_WAIT_SECONDS = 300.0
SLOW_MESSAGE_SECONDS = 600.0
"""Warn about a message that has been running or snoozing for this long."""
MIN_FAILURES, FAILURE_MINUTES = 20, 5
"""Report a topic with this many failures and no success in this time."""
MAX_FAILING_TOPICS = 10
MAX_SLOW_HANDLERS = 10
MAX_NAME_LENGTH = 60
MAX_REASON_LENGTH = 120


@dataclass(frozen=True, slots=True)
class Problem:
    """A condition that needs an operator's attention."""

    id: str
    level: Severity
    text: str
    hint: str
    page: str = ""
    """The admin page that has the details, if any."""
    params: Mapping[str, str] = field(default_factory=dict)
    """The query parameters of that page."""


def find_problems(queue: Queue, snapshot: Snapshot | None, outbox: Backlog | None) -> list[Problem]:
    """Return a queue's problems, most severe first.

    Args:
        queue: The queue. Its recent statistics are read, and its schedules if groups are halted.
        snapshot: The queue's snapshot, or None if Redis couldn't be read.
        outbox: The outbox backlog, or None if the queue has no outbox.
    """
    problems = list(_check_resharding(queue))
    if snapshot:
        problems += (
            *_check_server(queue, snapshot),
            *_check_groups(snapshot),
            *_check_topics(queue, snapshot),
            *_check_schedules(queue, snapshot),
            *_check_controls(snapshot),
            *_check_waiting(snapshot),
            *_check_handlers(snapshot),
            *_check_workers(snapshot),
        )
    if outbox:
        problems += _check_outbox(outbox)
    if outbox and snapshot:
        problems += _check_missing(queue, outbox)
    return sorted(problems, key=lambda problem: SEVERITIES.index(problem.level))


def describe_snoozed(snoozed: SnoozeSummary) -> str:
    """Describe how many groups are snoozed, and for how long."""
    text = _("snoozing groups: %(count)s; group %(group)s has been snoozing the longest (%(time)s)")
    return text % {
        "count": _number(snoozed.groups, is_exact=snoozed.is_complete),
        "group": _name(snoozed.longest_group),
        "time": _duration(snoozed.longest_seconds),
    }


def describe_unhandled(topic: UnhandledTopic) -> str:
    """Describe the groups that are waiting because their topic has no handler."""
    text = _("no handler for topic '%(topic)s' since %(time)s; groups waiting: %(count)s")
    return text % {
        "topic": _name(topic.topic),
        "time": format_time(topic.since),
        "count": _number(topic.groups),
    }


def describe_paused(pause: PausedTopic) -> str:
    """Describe who paused a topic, when and why."""
    text = _("topic '%(topic)s' has been paused since %(time)s")
    if pause.user:
        text = _("topic '%(topic)s' has been paused by %(user)s since %(time)s")
    text %= {
        "topic": _name(pause.topic),
        "user": _name(pause.user),
        "time": format_time(pause.since),
    }
    reason = truncate(printable(pause.reason), MAX_REASON_LENGTH)
    text += f" ({reason}); " if reason else "; "
    return text + _("groups waiting: %s") % _number(pause.groups)


def describe_stopped(snapshot: Snapshot) -> str:
    """Describe when and why the queue was stopped, naming the shards if only some are stopped."""
    text = _("the queue has been stopped since %(time)s")
    if snapshot.stopped_only_in:
        text = _("the queue has been stopped only in shards %(shards)s since %(time)s")
    text %= {
        "time": format_time(snapshot.stopped_since),
        "shards": ", ".join(map(str, snapshot.stopped_only_in)),
    }
    reason = truncate(printable(snapshot.stopped_reason), MAX_REASON_LENGTH)
    return f"{text}: {reason}" if reason else text


def describe_data_loss(snapshot: Snapshot, *, is_durable: bool) -> str:
    """Describe when Redis was found to have lost data, naming the shards of a sharded queue."""
    shards = ", ".join(str(shard.shard) for shard in snapshot.shards if shard.data_lost_at)
    text = _("Redis lost data (detected at %(time)s)")
    if shards:
        text = _("Redis lost data in shards %(shards)s (detected at %(time)s)")
    text %= {"time": format_time(snapshot.data_lost_at), "shards": shards}
    return f"{text}; {describe_replayed(snapshot)}" if is_durable or snapshot.replayed else text


def describe_replayed(snapshot: Snapshot) -> str:
    """Describe how many lost messages a durable queue has recently restored."""
    return _("messages restored from the database: %s") % _number(snapshot.replayed)


def describe_clock_rollback(snapshot: Snapshot) -> str:
    """Describe how far the server's clock is behind the start of the latest lease."""
    return _("the server's clock moved backwards by %s") % _duration(snapshot.clock_back_seconds)


def _check_resharding(queue: Queue) -> Iterator[Problem]:
    layout, command = queue.shards.layout, queue.shards.reshard_command
    if layout.is_changing:
        text = _("resharding from %(former)s to %(shards)s shards is in progress")
        hint = _("Run `%s` to finish it. Until then, the queue's data can't be checked.")
        yield Problem("resharding", "warning", text % layout._asdict(), hint % command)
    elif layout.phase:
        text = _(
            "resharding from %(former)s to %(shards)s shards has finished, but processes with the"
            " old shard count are still accepted"
        )
        hint = _("Once all processes use the new count, run `%s`.")
        yield Problem("resharded", "warning", text % layout._asdict(), hint % command)


def _check_server(queue: Queue, snapshot: Snapshot) -> Iterator[Problem]:
    if snapshot.data_lost_at:
        if is_durable := get_config(queue.name).durable:
            hint = _(
                "Workers restore the messages that were published through the outbox, so don't"
                " publish them again. Handlers without once=True may repeat messages. This error is"
                " reported for a day."
            )
        else:
            hint = _(
                "Messages may be missing, repeated or out of order. Check whether the server was"
                " flushed, restarted, restored or failed over, and publish the missing messages"
                " again. This error is reported for a day."
            )
        text = describe_data_loss(snapshot, is_durable=is_durable)
        yield Problem("data-lost", "error", text, hint)
    if snapshot.clock_back_seconds:
        hint = _(
            "Messages that were already due will still be delivered. Scheduled messages will become"
            " due according to the server's new time."
        )
        yield Problem("clock-back", "warning", describe_clock_rollback(snapshot), hint)


def _check_groups(snapshot: Snapshot) -> Iterator[Problem]:
    if snapshot.halted:
        hint = _(
            "Run `group_queues errors` to see why they halted, then resume the groups or skip their"
            " failed messages."
        )
        text = _("halted groups: %s") % _number(snapshot.halted)
        yield Problem("halted", "warning", text, hint, "errors")
    for topic in snapshot.unhandled:
        hint = _(
            "Start a worker that has a handler for this topic. The groups will then resume"
            " automatically. If the topic is misspelled, skip the messages instead."
        )
        text = describe_unhandled(topic)
        yield Problem("unhandled", "warning", text, hint, "groups", {"order": "parked"})
    if (snoozed := snapshot.snoozed) and snoozed.longest_seconds >= SLOW_MESSAGE_SECONDS:
        hint = _("Later messages in these groups are blocked. Check what the handler waits for.")
        group = {"group": snoozed.longest_group}
        yield Problem("snoozing", "warning", describe_snoozed(snoozed), hint, "group", group)
    if snapshot.dead_letters:
        text = _("dead letters: %s") % _number(snapshot.dead_letters)
        hint = _("Run `group_queues dead` to see why they failed, then redrive or delete them.")
        yield Problem("dead-letters", "notice", text, hint, "dead")


def _check_topics(queue: Queue, snapshot: Snapshot) -> Iterator[Problem]:
    if not snapshot.has_worker_registry:
        return
    paused = {pause.topic for pause in snapshot.paused_topics}
    failing = [
        summary
        for summary in queue.run(read_topic_summaries(queue.shards, FAILURE_MINUTES))
        if summary.failed >= MIN_FAILURES and not summary.handled
        if paused.isdisjoint((summary.topic, summary.name))
    ]
    for summary in heapq.nlargest(MAX_FAILING_TOPICS, failing, key=lambda summary: summary.failed):
        text = _("topic '%(topic)s' has had no success in five minutes; failed attempts: %(count)s")
        text %= {"topic": _name(summary.name), "count": _number(summary.failed)}
        hint = _(
            "Run `group_queues errors` to see why. If a service is down, `group_queues pause-topic`"
            " keeps the messages from using up their attempts."
        )
        yield Problem("topic-failing", "notice", text, hint, "topic", {"topic": summary.name})


def _check_schedules(queue: Queue, snapshot: Snapshot) -> Iterator[Problem]:
    try:
        statuses = upcoming(queue) if snapshot.halted else []
    except ServerUnavailable:
        if queue.shards.layout.is_changing:  # A group is being migrated to another shard.
            return
        raise
    for status in statuses:
        if status.state == "halted":
            text = _("schedule '%(topic)s' is halted; messages waiting: %(count)s")
            text %= {"topic": _name(status.topic), "count": _number(status.backlog or 0)}
            group = {"group": status.group}
            yield Problem("schedule-halted", "warning", text, HALTED_HINT, "group", group)


def _check_controls(snapshot: Snapshot) -> Iterator[Problem]:
    if snapshot.stopped_since:
        hint = _(
            "Run `group_queues start` to resume delivery. Running handlers can finish, and"
            " publishing still works."
        )
        yield Problem("stopped", "warning", describe_stopped(snapshot), hint)
    for pause in snapshot.paused_topics:
        hint = _("Run `group_queues resume-topic` to deliver its messages again.")
        text = describe_paused(pause)
        yield Problem("topic-paused", "warning", text, hint, "topic", {"topic": pause.topic})
    if snapshot.paused_topics and (hint := describe_older_workers(snapshot)):
        text = _("paused topics are still being delivered")
        yield Problem("pause-ignored", "warning", text, hint, "workers")
    if len({shard.rate for shard in snapshot.shards}) > 1:
        text = _("the queue's rate limit is not the same in all of its shards")
        hint = _("Set the rate limit again with `group_queues rate`.")
        yield Problem("rates-differ", "warning", text, hint)
    elif snapshot.rate:
        text = _("an operator has set the queue's rate limit to %s") % _name(snapshot.rate)
        hint = _("Run `group_queues rate default` to restore the configured limit.")
        yield Problem("rate-override", "notice", text, hint)


def _check_waiting(snapshot: Snapshot) -> Iterator[Problem]:
    seconds = max(tier.longest_wait_seconds for tier in snapshot.tiers)
    is_waiting = seconds or any(tier.due for tier in snapshot.tiers)
    if is_waiting and snapshot.has_worker_registry and not snapshot.workers_alive:
        level: Severity = "warning" if seconds > RESTART_SECONDS else "notice"
        text = _("no workers are running, and groups have been waiting for up to %s")
        hint = _("Start a worker with run_group_workers.")
        yield Problem("no-worker", level, text % _duration(seconds), hint, "workers")
    elif seconds > LONG_WAIT_SECONDS:
        text = _("a group has been waiting %s for a worker") % _duration(seconds)
        hint = _("Check for slow handlers and rate limits, or add workers.")
        yield Problem("long-wait", "notice", text, hint, "groups")


def _check_handlers(snapshot: Snapshot) -> Iterator[Problem]:
    # The messages of a batch have the same start time, and are reported once.
    slow = {
        (seconds, delivery.name, worker.id): delivery.group
        for worker in snapshot.workers
        if not is_unresponsive(worker)
        for delivery in reversed(worker.running)
        if (seconds := (worker.seen_at - delivery.since).total_seconds()) >= SLOW_MESSAGE_SECONDS
    }
    for (seconds, name, worker_id), group in heapq.nlargest(MAX_SLOW_HANDLERS, slow.items()):
        text = _("handler '%(name)s' has been running for %(time)s in group '%(group)s'")
        text %= {"name": _name(name), "time": _duration(seconds), "group": _name(group)}
        hint = _("If the handler is stuck, restart worker %s and set a handler timeout.")
        hint %= printable(worker_id)
        yield Problem("long-running", "warning", text, hint, "workers", {"worker": worker_id})


def _check_workers(snapshot: Snapshot) -> Iterator[Problem]:
    if not snapshot.has_worker_registry:
        return
    registry = snapshot.shards[0] if snapshot.shards else snapshot
    if count := registry.worker_count - registry.workers_alive:
        text = _("unresponsive workers: %s") % _number(count)
        hint = _("They may have been killed, may be frozen, or may be unable to reach Redis.")
        yield Problem("unresponsive-workers", "notice", text, hint, "workers")
    alive = (worker for worker in snapshot.workers if not is_unresponsive(worker))
    if names := max(
        (worker.fields.get(DIFFERING_FIELD, "") for worker in alive), key=len, default=""
    ):
        text = _("schedules that differ among a worker's processes: %s")
        text %= truncate(printable(names), MAX_REASON_LENGTH)
        yield Problem("schedules-differ", "warning", text, DIFFERING_HINT, "workers")
    if count := len(snapshot.lost_workers):
        number = _number(count, is_exact=count < MAX_LOST_WORKERS)
        text = _("workers lost in the last hour: %s") % number
        hint = _("They didn't shut down cleanly. Check their logs and memory limits.")
        yield Problem("lost-workers", "notice", text, hint, "workers")


def _check_outbox(outbox: Backlog) -> Iterator[Problem]:
    if outbox.trouble:
        yield Problem("outbox", "error", outbox.trouble, _("Have you run migrate?"))
    if outbox.longest_wait_seconds > RESTART_SECONDS:
        text = _("messages waiting in the outbox: %(count)s (longest wait: %(time)s)")
        text %= {"count": _number(outbox.waiting), "time": _duration(outbox.longest_wait_seconds)}
        hint = _(
            "Start a worker or run `group_queues relay`. If a group is full, its messages stay in"
            " the outbox until the group has room for them."
        )
        yield Problem("outbox-waits", "warning", text, hint, "outbox")
    for status in outbox.statuses:
        yield from _check_kept_rows(status)
    if outbox.refused:
        text = _("outbox messages rejected because of dedup key conflicts: %s")
        hint = _(
            "Retry them with `relay --rejected retry` or delete them with `relay --rejected drop`."
        )
        yield Problem("outbox-refused", "warning", text % _number(outbox.refused), hint, "outbox")


def _check_missing(queue: Queue, outbox: Backlog) -> Iterator[Problem]:
    for status in outbox.statuses:
        from groupqueue.outbox.durable.missing import count_missing  # noqa: PLC0415 - optional app

        if not status.rows or status.is_inherited:
            continue
        if count := queue.run(count_missing(queue.name, status.using, queue.partial().skipped)):
            text = _("lost messages waiting to be restored from database '%(database)s': %(count)s")
            number = _number(count, is_exact=count == status.rows)
            text %= {"database": _name(status.using), "count": number}
            hint = _("Start a worker or run `group_queues relay`. Don't publish them again.")
            yield Problem("restore-pending", "warning", text, hint, "workers")


def _check_kept_rows(status: KeptStatus) -> Iterator[Problem]:
    fields = {"database": _name(status.using), "count": _number(status.rows)}
    if status.is_inherited:
        text = _(
            "database '%(database)s' has messages that were published with another database and"
            " another Redis, so their groups are waiting"
        )
        hint = _(
            "If it is a copy, run `group_queues kept-rows discard`. If it replaces the original,"
            " run `group_queues kept-rows adopt`."
        )
        yield Problem("rows-inherited", "error", text % fields, hint)
    if status.has_conflict:
        text = _("workers on two Redis servers are relaying from database '%(database)s'")
        hint = _("Messages are handled on both. Stop the workers of one of the servers.")
        yield Problem("relays-conflict", "error", text % fields, hint)
    if not status.is_durable:
        text = _("DURABLE is off, but database '%(database)s' has kept rows: %(count)s")
        hint = _(
            "They are still restored after a loss, but newer messages can overtake them. Turn the"
            " setting on, wait for them to finish, or run `group_queues kept-rows discard`."
        )
        yield Problem("durable-off", "warning", text % fields, hint)
    if status.rows and not status.has_relay:
        text = _("no relay is maintaining the kept rows in database '%(database)s': %(count)s")
        hint = _(
            "Without one, finished rows pile up and lost messages aren't restored. Start a worker"
            " in this project, or run `group_queues relay` every minute."
        )
        yield Problem("no-relay", "warning", text % fields, hint)


def _name(text: str) -> str:
    return truncate(printable(text), MAX_NAME_LENGTH)


def _number(count: int, *, is_exact: bool = True) -> str:
    text = number_format(count, force_grouping=True)
    return text if is_exact else _("at least %s") % text


def _duration(seconds: float) -> str:
    return format_duration(seconds, localize=True)
