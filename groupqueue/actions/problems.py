"""Find a queue's problems, for `doctor`, the admin and the metrics alike."""

from __future__ import annotations

import datetime
import heapq
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Literal, get_args

from django.utils.formats import number_format
from django.utils.translation import gettext as _

from groupqueue.actions.topics import describe_older_workers
from groupqueue.common.time_formats import format_duration, format_time
from groupqueue.conf import QueueConfig, get_config, is_silenced
from groupqueue.core.display_names import abbreviate_ungrouped
from groupqueue.core.inspection.dead_letters import DeadLetter
from groupqueue.core.inspection.lateness import LateGroup, read_late_groups
from groupqueue.core.inspection.partial_reads import describe_skipped
from groupqueue.core.inspection.snapshot import Snapshot, UnhandledTopic, WorkerView
from groupqueue.core.inspection.snoozes import SnoozeSummary
from groupqueue.core.inspection.topic_pauses import PausedTopic
from groupqueue.core.inspection.trends import (
    Minute,
    TopicSummary,
    read_counts,
    read_topic_summaries,
)
from groupqueue.core.inspection.worker_status import (
    MAX_LOST_WORKERS,
    has_own_timeout,
    is_unresponsive,
)
from groupqueue.core.operations.error_summary import read_errors
from groupqueue.core.periodic_schedules import ScheduleStatus
from groupqueue.core.rate_limits import Rate, parse_rate
from groupqueue.core.text_formatting import printable, truncate
from groupqueue.exceptions import InvalidArgument, ServerUnavailable
from groupqueue.handlers.registry import get_unimported_modules, registered
from groupqueue.outbox.backlog import Backlog
from groupqueue.periodic import (
    DIFFERING_FIELD,
    DIFFERING_HINT,
    HALTED_HINT,
    get_schedules,
    upcoming,
)
from groupqueue.queues import PartialQueue, Queue

if TYPE_CHECKING:
    from groupqueue.outbox.durable.status import KeptStatus

Severity = Literal["error", "warning", "notice"]
"""An error or a warning means that a person must act. A notice never affects an exit code."""
SEVERITIES: tuple[Severity, ...] = get_args(Severity)

RECENT_MINUTES = 5
"""The most statistics that are read, and how long a topic must have had no success."""
MIN_FAILURES, MIN_FAILING_GROUPS = 20, 5
"""With fewer failing groups, the fault may be theirs, as with one customer's webhook."""
MIN_INTERRUPTIONS = 2
MIN_RATE_SHARE = 0.7
"""A queue that delivers this share of its rate limit counts as limited by it."""
DEAD_LETTER_SECONDS, DEAD_LETTERS_READ = 3600, 50
MAX_LISTED = 10
"""The most topics, groups or calls that are reported for one kind of problem."""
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


def find_problems(
    queue: Queue, snapshot: Snapshot | None, outbox: Backlog | None, *, error: str = ""
) -> list[Problem]:
    """Return a queue's problems that aren't silenced, most severe first.

    Args:
        queue: The queue. Given a snapshot, this makes about ten more calls to each shard.
        snapshot: The queue's snapshot, or None if Redis couldn't be read.
        outbox: The outbox backlog, or None if the queue has no outbox.
        error: Why Redis couldn't be read.
    """
    view, config = queue.partial(), get_config(queue.name)
    problems = [*_check_resharding(view), *_check_imports()]
    if snapshot:
        problems += (
            *_check_server(view, snapshot),
            *_check_groups(config, snapshot),
            *_check_controls(snapshot),
            *_check_messages(view, snapshot),
            *_check_handlers(config, snapshot),
            *_check_workers(snapshot),
        )
    if outbox:
        problems += _check_outbox(config, outbox, snapshot)
    if outbox and snapshot:
        problems += _check_missing(view, outbox)
    if error := error or (describe_skipped(view.skipped) if view.skipped else ""):
        problems.insert(0, Problem("unavailable", "error", _("the queue can't be read"), error))
    shown = (problem for problem in problems if problem.id not in config.silenced_problems)
    return sorted(shown, key=lambda problem: SEVERITIES.index(problem.level))


def count_due_work(queue: Queue, snapshot: Snapshot) -> int:
    """Count the groups, delayed messages and schedules that need a worker now."""
    # Running calls count, so that an autoscaler doesn't stop their worker.
    count = sum(tier.leased for tier in snapshot.tiers)
    for shard in snapshot.shards or [snapshot]:
        if not shard.stopped_since:
            count += shard.overdue + sum(tier.due for tier in shard.tiers)
    now = snapshot.taken_at
    return count + sum(
        status.state in ("active", "overdue") and (status.due_at or now) <= now
        for status in _read_schedules(queue)
    )


def describe_snoozed(snoozed: SnoozeSummary) -> str:
    """Describe how many groups are snoozed, and for how long."""
    text = _("snoozing groups: %(count)s; %(group)s has been snoozing the longest (%(time)s)")
    return text % {
        "count": _number(snoozed.groups, is_exact=snoozed.is_complete),
        "group": _label(snoozed.longest_group),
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


def _check_imports() -> Iterator[Problem]:
    for module in () if is_silenced("W014") else get_unimported_modules():
        text = _("module %s can't be imported, so its tasks and schedules don't run") % module
        yield Problem("import-failed", "warning", text, _("Run `check` to see the error."))


def _check_groups(config: QueueConfig, snapshot: Snapshot) -> Iterator[Problem]:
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
        level = _warn_if(_age(snapshot, topic.since) > config.grace_seconds)
        text = describe_unhandled(topic)
        yield Problem("unhandled", level, text, hint, "groups", {"order": "parked"})
    if (snoozed := snapshot.snoozed) and snoozed.longest_seconds >= 2 * config.max_lateness:
        hint = _("Later messages in these groups are blocked. Check what the handler waits for.")
        group = {"group": snoozed.longest_group}
        yield Problem("snoozing", "notice", describe_snoozed(snoozed), hint, "group", group)


def _check_messages(queue: PartialQueue, snapshot: Snapshot) -> Iterator[Problem]:
    """Run the checks that need more data than the snapshot has."""
    config, shards = get_config(queue.name), queue.shards
    minutes = min(RECENT_MINUTES, math.ceil(config.max_lateness / 60) + 1)
    topics, groups = [], []
    if any(tier.groups for tier in snapshot.tiers):
        read = read_late_groups(shards, config.codec, config.grace_seconds, queue.skipped)
        groups = queue.run(read)
    is_late = any(late.head_age_seconds > config.max_lateness for late in groups)
    may_be_retrying = any(tier.parked or tier.leased for tier in snapshot.tiers)
    if (is_late or may_be_retrying) and snapshot.has_worker_registry and 0 not in queue.skipped:
        topics = queue.run(read_topic_summaries(shards, minutes))
    letters = queue.dead_letters(limit=DEAD_LETTERS_READ).letters if snapshot.dead_letters else ()
    # An operator who skips a message already knows about it.
    failed = [letter for letter in letters if letter.reason != "skipped"]
    schedules = list(_check_schedules(config, snapshot, _read_schedules(queue), failed))
    yield from _check_dead_letters(snapshot, failed)
    yield from schedules
    yield from _check_topics(queue, snapshot, topics)
    yield from _check_blocked(config, snapshot, groups)
    overdue = [
        (_age(snapshot, item.due_at), _label(item.group, item.message.name if item.message else ""))
        for item in (queue.scheduled(limit=1).messages if snapshot.overdue else ())
    ]
    if snapshot.has_worker_registry and not snapshot.workers_alive:
        due = [late for late in groups if late.view.state == "due"]
        if waits := [*overdue, *map(_get_wait, due)]:
            seconds, label = max(waits)
            text = _("no workers are running, and %(group)s has been waiting %(time)s")
            text %= {"group": label, "time": _duration(seconds)}
            hint = _("Start a worker with run_group_workers.")
            yield Problem(
                "no-worker", _warn_if(seconds > config.grace_seconds), text, hint, "workers"
            )
    elif (is_late or overdue) and not snapshot.stopped_since:
        counts = queue.run(read_counts(shards, RECENT_MINUTES, 1, queue.skipped))
        yield from _check_throughput(config, snapshot, groups, overdue, counts)
        if not _is_draining_at_rate_limit(config, snapshot, counts):
            reported = {problem.params.get("group") for problem in schedules}
            others = [late for late in groups if late.view.group not in reported]
            yield from _check_backlogs(config, snapshot, others, topics)


def _read_schedules(queue: Queue) -> list[ScheduleStatus]:
    try:
        return upcoming(queue)
    except ServerUnavailable:
        if queue.shards.layout.is_changing:  # A group is being migrated to another shard.
            return []
        raise


def _check_dead_letters(snapshot: Snapshot, letters: Sequence[DeadLetter]) -> Iterator[Problem]:
    if not snapshot.dead_letters:
        return
    text = _("dead letters: %s") % _number(snapshot.dead_letters)
    seconds = _age(snapshot, letters[0].died_at) if letters else math.inf
    if is_recent := seconds < DEAD_LETTER_SECONDS:
        label = _label(letters[0].group, letters[0].message.name, letters[0].message.id)
        text += _("; latest: %(name)s, %(time)s ago") % {"name": label, "time": _duration(seconds)}
    hint = _("Run `group_queues dead` to see why they failed, then redrive or delete them.")
    yield Problem("dead-letters", _warn_if(is_recent), text, hint, "dead")


def _check_schedules(
    config: QueueConfig,
    snapshot: Snapshot,
    statuses: Sequence[ScheduleStatus],
    letters: Sequence[DeadLetter],
) -> Iterator[Problem]:
    schedules = get_schedules(config.name)
    died = {(letter.message.name, letter.group): letter.died_at for letter in letters[::-1]}
    for status in statuses:
        fields = {"topic": _name(status.topic), "count": _number(status.backlog or 0)}
        group, oldest_at = {"group": status.group}, status.oldest_at
        hint = _("Start a worker, or check that the workers can import the schedule's module.")
        if status.state == "halted":
            text = _("schedule '%(topic)s' is halted; messages waiting: %(count)s") % fields
            yield Problem("schedule-halted", "warning", text, HALTED_HINT, "group", group)
        elif status.state == "overdue":
            text = _("schedule '%(topic)s' is overdue by %(time)s")
            text %= fields | {"time": _duration(_age(snapshot, status.due_at))}
            yield Problem("schedule-overdue", "warning", text, hint, "periodic")
        elif status.state == "active" and not status.due_at:
            text = _("no worker has loaded schedule '%(topic)s'") % fields
            # After a loss of data, workers only register a schedule again at its next tick.
            level = _warn_if(not (snapshot.data_lost_at and snapshot.workers_alive))
            yield Problem("schedule-overdue", level, text, hint, "periodic")
        elif status.state == "active" and oldest_at and (status.backlog or 0) > 2:
            next_at = schedules[status.topic].times.following(oldest_at)
            if status.overlap == "queue" and _age(snapshot, next_at) > config.max_lateness:
                text = _("schedule '%(topic)s' is %(time)s behind; messages waiting: %(count)s")
                text %= fields | {"time": _duration(_age(snapshot, oldest_at))}
                hint = _('Make it faster, run it less often, or set overlap="skip".')
                yield Problem("schedule-behind", "warning", text, hint, "group", group)
        failed_at = died.get((status.topic, status.group))
        if failed_at and status.last_at and failed_at >= status.last_at:
            text = _("the last run of schedule '%(topic)s' failed %(time)s ago")
            text %= fields | {"time": _duration(_age(snapshot, failed_at))}
            hint = _("Fix the cause, then redrive or delete its dead letter.")
            yield Problem("schedule-failed", "warning", text, hint, "dead")


def _check_topics(
    queue: PartialQueue, snapshot: Snapshot, topics: Sequence[TopicSummary]
) -> Iterator[Problem]:
    paused = {pause.topic for pause in snapshot.paused_topics}
    failing = [
        summary
        for summary in topics
        if summary.failed and not summary.handled
        if paused.isdisjoint((summary.topic, summary.name))
    ]
    if not failing:
        return
    errors = queue.run(read_errors(queue.shards, queue.skipped, max_calls=1)).overview.kinds
    for summary in heapq.nlargest(MAX_LISTED, failing, key=lambda summary: summary.failed):
        kinds = [kind for kind in errors if kind.name == summary.name and kind.retried]
        count = sum(kind.retried for kind in kinds)
        seconds = max((_age(snapshot, kind.first_at) for kind in kinds), default=0)
        fields = {"topic": _name(summary.name), "count": _number(summary.failed)}
        text = _("topic '%(topic)s' has had no recent success; failed attempts: %(count)s") % fields
        min_groups = 1 if summary.name in get_schedules(queue.name) else MIN_FAILING_GROUPS
        is_late = count >= min_groups and seconds > get_config(queue.name).max_lateness
        if is_late:
            fields = {"count": _number(count), "time": _duration(seconds)}
            text += _("; groups waiting: %(count)s (for up to %(time)s)") % fields
        hint = _(
            "Run `group_queues errors` to see why. If a service is down, `group_queues pause-topic`"
            " keeps the messages from using up their attempts."
        )
        if is_late or summary.failed >= MIN_FAILURES:
            topic = {"topic": summary.name}
            yield Problem("topic-failing", _warn_if(is_late), text, hint, "topic", topic)


def _check_blocked(
    config: QueueConfig, snapshot: Snapshot, groups: Sequence[LateGroup]
) -> Iterator[Problem]:
    """Check for groups that wait because of a pause or of what happened to their first message."""
    groups = [late for late in groups if late.head_age_seconds > config.grace_seconds]
    paused = [
        late
        for late in groups
        if late.view.state == "paused"
        if min(late.head_age_seconds, _age(snapshot, late.view.held_since)) > config.max_lateness
    ]
    hint = _("Run `group_queues resume` to deliver its messages.")
    yield from _report_groups("group-paused", paused, _("is paused"), hint)
    active = [late for late in groups if not (late.view.held_since or late.view.paused_topic)]
    timed_out = [late for late in active if late.is_timed_out]
    hint = _("Run `group_queues explain` to see where it hung. Fix that, or raise its timeout.")
    yield from _report_groups("timed-out", timed_out, _("waits for a call that timed out"), hint)
    interrupted = [
        late
        for late in active
        if late.view.is_quarantined or late.view.interruptions >= MIN_INTERRUPTIONS
        if late.head_age_seconds > config.max_lateness
    ]
    hint = _(
        "Run `group_queues explain` to see why. Let its call finish before the next deploy or"
        " split it up. If it is quarantined, check for slow calls in the isolation processes."
    )
    yield from _report_groups("interrupted", interrupted, _("is interrupted or quarantined"), hint)


def _check_throughput(
    config: QueueConfig,
    snapshot: Snapshot,
    groups: Sequence[LateGroup],
    overdue: Sequence[tuple[float, str]],
    counts: Sequence[Minute],
) -> Iterator[Problem]:
    """Check for groups that are due but that no worker claims."""
    waiting = [late for late in groups if late.view.wait_seconds > config.max_lateness]
    waits = [wait for wait in overdue if wait[0] > config.max_lateness]
    if not (waiting or waits):
        return
    has_calls = any(row.finished or row.failed for row in counts)
    tiers = {worker.fields.get("min_priority", "0") for worker in _get_alive(snapshot)}
    due = [tier.tier for tier in snapshot.tiers if tier.due]
    for late in () if _is_draining_at_rate_limit(config, snapshot, counts) else waiting:
        view = late.view
        is_served = str(view.tier) >= min(tiers, default="0") and has_calls
        is_served &= config.priority_share < 1 or view.tier >= max(due, default=0)
        is_served |= any(tier.leased for tier in snapshot.tiers if tier.tier == view.tier)
        if view.tier >= config.default_priority or not is_served:
            waits.append(_get_wait(late))
    seconds, label = max(waits or map(_get_wait, waiting))
    text = _("%(group)s has been waiting %(time)s for a worker")
    text %= {"group": label, "time": _duration(seconds)}
    hint = _("Check for slow handlers and rate limits, or add workers.")
    yield Problem("long-wait", _warn_if(bool(waits)), text, hint, "groups")


def _is_draining_at_rate_limit(
    config: QueueConfig, snapshot: Snapshot, counts: Sequence[Minute]
) -> bool:
    calls, shards = [row.finished + row.failed for row in counts], snapshot.shards or [snapshot]
    rate, is_limited = _get_rate(snapshot.rate, config.rates.queue), snapshot.is_rate_limited
    if rate:  # A fast limit is often momentarily open. Each shard has an equal part of it.
        share = sum(any(tier.due for tier in shard.tiers) for shard in shards) / len(shards)
        is_limited |= max(calls[-2:]) * rate.interval_us / 60e6 >= MIN_RATE_SHARE * share > 0
    return is_limited and not all(row.published > row.finished for row in counts[:-1])


def _check_backlogs(
    config: QueueConfig,
    snapshot: Snapshot,
    groups: Sequence[LateGroup],
    topics: Sequence[TopicSummary],
) -> Iterator[Problem]:
    """Check for groups that are handled, but not fast enough."""
    durations = {summary.name: summary.median_seconds for summary in topics}
    running = {
        call.group: (_age(snapshot, call.since), has_own_timeout(worker, call.name))
        for worker in _get_alive(snapshot)
        for call in reversed(worker.running)
    }
    waits = dict(sorted((late.view.tier, late.view.wait_seconds) for late in groups))  # Longest.
    behind, queue_rate = [], _get_rate(snapshot.rate, config.rates.queue)
    limit = config.max_lateness
    for late in groups:
        view = late.view
        if view.state not in ("due", "leased") or view.last_error or view.held_since:
            continue
        elapsed, is_timed = running.get(view.group, (0.0, False))
        batch = handler.batch if (handler := registered().get(late.name)) else None
        per_turn = (view.width or 1) * (batch or 1)
        seconds = durations.get(late.name, elapsed) / per_turn
        rates = filter(None, (queue_rate, _get_rate(view.rate, config.rates.group)))
        is_limited = any(rate.interval_us / 1e6 >= seconds for rate in rates)
        is_long_job = is_timed and max(elapsed, durations.get(late.name, math.inf)) > limit
        is_expected = is_limited or is_long_job or view.tier < config.default_priority
        # Groups take turns, so each message also waits for a worker. Longer waits are `long-wait`.
        seconds += waits[view.tier] / per_turn if waits[view.tier] <= limit else 0
        if not is_expected and late.is_falling_behind(limit, seconds):
            behind.append(late)
    hint = _(
        "Make its handler faster, spread its messages over more groups, or add workers if all are"
        " busy. If the messages can wait, publish them below the default priority."
    )
    yield from _report_groups("group-behind", behind, _("is falling behind"), hint)


def _report_groups(
    problem_id: str, groups: Sequence[LateGroup], state: str, hint: str
) -> Iterator[Problem]:
    for late in groups[:MAX_LISTED]:
        text = _("%(group)s %(state)s; messages: %(count)s (oldest: %(time)s)") % {
            "group": _label(late.view.group, late.name, late.view.head_id),
            "state": state,
            "count": _number(late.view.depth),
            "time": _duration(late.head_age_seconds),
        }
        yield Problem(problem_id, "warning", text, hint, "group", {"group": late.view.group})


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


def _check_handlers(config: QueueConfig, snapshot: Snapshot) -> Iterator[Problem]:
    limit = max(2 * config.max_lateness, (config.handler_timeout or 0) + config.grace_seconds)
    # The messages of a batch have the same start time, and are reported once.
    slow = {
        (seconds, delivery.name, worker.id): delivery.group
        for worker in _get_alive(snapshot)
        for delivery in reversed(worker.running)
        if (seconds := (worker.seen_at - delivery.since).total_seconds()) >= limit
        if not has_own_timeout(worker, delivery.name)
    }
    for (seconds, name, worker_id), group in heapq.nlargest(MAX_LISTED, slow.items()):
        text = _("handler '%(name)s' has been running for %(time)s in %(group)s")
        text %= {"name": _name(name), "time": _duration(seconds), "group": _label(group)}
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
    differing = (worker.fields.get(DIFFERING_FIELD, "") for worker in _get_alive(snapshot))
    if names := max(differing, key=len, default=""):
        text = _("schedules that differ among a worker's processes: %s")
        text %= truncate(printable(names), MAX_REASON_LENGTH)
        yield Problem("schedules-differ", "warning", text, DIFFERING_HINT, "workers")
    if count := len(snapshot.lost_workers):
        number = _number(count, is_exact=count < MAX_LOST_WORKERS)
        text = _("workers lost in the last hour: %s") % number
        hint = _("They didn't shut down cleanly. Check their logs and memory limits.")
        yield Problem("lost-workers", "notice", text, hint, "workers")


def _check_outbox(
    config: QueueConfig, outbox: Backlog, snapshot: Snapshot | None
) -> Iterator[Problem]:
    if outbox.trouble:
        yield Problem(
            "outbox",
            "error",
            outbox.trouble,
            _("Check that the database is running, and that you have run migrate."),
        )
    if outbox.longest_wait_seconds > config.grace_seconds:
        text = _("messages waiting in the outbox: %(count)s (longest wait: %(time)s)")
        text %= {"count": _number(outbox.waiting), "time": _duration(outbox.longest_wait_seconds)}
        hint = _(
            "Start a worker or run `group_queues relay`. If a group is full, its messages stay in"
            " the outbox until the group has room for them."
        )
        yield Problem("outbox-waits", "warning", text, hint, "outbox")
    for status in outbox.statuses:
        yield from _check_kept_rows(status, snapshot)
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


def _check_kept_rows(status: KeptStatus, snapshot: Snapshot | None) -> Iterator[Problem]:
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
        # With workers scaled to zero, the rows of unfinished messages need no maintenance.
        is_idle = snapshot and not snapshot.workers_alive and status.rows <= _count_stored(snapshot)
        yield Problem("no-relay", _warn_if(not is_idle), text % fields, hint)


def _count_stored(snapshot: Snapshot) -> int:
    queued = sum(tier.messages for tier in snapshot.tiers)
    return queued + snapshot.scheduled + snapshot.dead_letters


def _get_wait(late: LateGroup) -> tuple[float, str]:
    return late.view.wait_seconds, _label(late.view.group, late.name, late.view.head_id)


def _get_alive(snapshot: Snapshot) -> list[WorkerView]:
    return [worker for worker in snapshot.workers if not is_unresponsive(worker)]


def _get_rate(override: str, configured: Rate | None) -> Rate | None:
    try:
        return parse_rate(override) if override else configured
    except InvalidArgument:  # "none", or an interval that isn't a whole number of seconds.
        return None


def _warn_if(condition: object) -> Severity:
    return "warning" if condition else "notice"


def _age(snapshot: Snapshot, since: datetime.datetime | None) -> float:
    return max(0.0, (snapshot.taken_at - since).total_seconds()) if since else 0.0


def _label(group: str, name: str = "", message_id: str = "") -> str:
    short_id = abbreviate_ungrouped(group, message_id)
    text = _("message %s") % short_id if short_id else _("group '%s'") % _name(group)
    return text if name in ("", group) else f"{text} ({_name(name)})"


def _name(text: str) -> str:
    return truncate(printable(text), MAX_NAME_LENGTH)


def _number(count: int, *, is_exact: bool = True) -> str:
    text = number_format(count, force_grouping=True)
    return text if is_exact else _("at least %s") % text


def _duration(seconds: float) -> str:
    return format_duration(seconds, localize=True)
