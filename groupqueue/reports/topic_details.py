"""Collect what is known about one topic or task, for its admin page and the `topic` subcommand."""

from __future__ import annotations

import datetime
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace

from django.utils.text import capfirst
from django.utils.translation import gettext as _

from groupqueue import conf, handlers
from groupqueue.core.calls import Flow
from groupqueue.core.calls.common import MAX_LISTED_PER_CALL
from groupqueue.core.display_names import TASK_TOPICS
from groupqueue.core.generated_groups import CONCURRENCY_PREFIX
from groupqueue.core.inspection.dead_letter_reader import (
    DEAD_LETTERS_PER_CALL,
    DeadLetterScan,
    scan_newest,
)
from groupqueue.core.inspection.dead_letters import DeadLetterFilter
from groupqueue.core.inspection.error_summary import MAX_GROUPS, ErrorPage, read_errors
from groupqueue.core.inspection.halted_group_finder import HaltFilter
from groupqueue.core.inspection.running_calls import CallReport, read_reports
from groupqueue.core.inspection.snapshot import Snapshot, WorkerView
from groupqueue.core.inspection.snapshot_merging import read_snapshot
from groupqueue.core.inspection.topic_messages import Unfinished, read_unfinished
from groupqueue.core.inspection.topic_pauses import PausedTopic
from groupqueue.core.inspection.trends import read_topic_minutes
from groupqueue.core.inspection.worker_status import is_unresponsive
from groupqueue.core.message_validation import validate_topic
from groupqueue.core.messages import from_epoch_ms
from groupqueue.core.topic_statistics import TopicStats, decode_stats, percentile
from groupqueue.handlers.task_descriptions import TaskDescription
from groupqueue.queues import PartialQueue
from groupqueue.registry import tasks as task_registry
from groupqueue.reports.declared_tasks import find_task
from groupqueue.reports.older_workers import describe_older_workers
from groupqueue.reports.problems import wording

PERIODS = {"hour": 60, "day": 24 * 60}
"""The length in minutes of each period that is summarized."""
DAY_STEP_MINUTES = 15
MAX_ERROR_KINDS = 10
MIN_DEAD_LETTERS_SCANNED = 3000


@dataclass(frozen=True, slots=True, kw_only=True)
class PeriodSummary:
    """A topic's handler statistics over a period."""

    handled: int
    per_minute: float
    declined: int
    failed: int
    failure_ratio: float
    median_seconds: float
    p95_seconds: float


@dataclass(frozen=True, slots=True, kw_only=True)
class TopicDetails:
    """The state and recent activity of a topic or task."""

    name: str
    snapshot: Snapshot
    pauses: tuple[PausedTopic, ...]
    """The pauses that may apply: the topic's own and, for a task, those of the task topics."""
    minutes: Mapping[int, str]
    """Encoded statistics by minute since the epoch. Empty if shard 0 is unavailable."""
    errors: ErrorPage
    reports: list[tuple[WorkerView, CallReport]]
    """The workers that are running the topic, each with only those calls."""
    dead_letters: DeadLetterScan
    unfinished: Unfinished
    task: TaskDescription | None
    """The task's declaration, if this process has it."""

    @property
    def is_task(self) -> bool:
        """Whether the name is known to be a task's path, from its declaration or its messages."""
        dead_topics = {letter.message.topic for letter in self.dead_letters.letters}
        other_topics = {*self.unfinished.backlog, *dead_topics} - {self.name}
        return bool(self.task or other_topics)

    def summarize(self, minutes: int) -> PeriodSummary | None:
        """Summarize the last minutes, including the current one."""
        if not self.minutes:
            return None
        oldest_first = list(self.minutes.values())
        stats = _sum(oldest_first[-minutes:])
        handled = stats["handled"]
        failed = stats["failed"]
        declined = stats["declined"]
        return PeriodSummary(
            handled=handled,
            per_minute=handled / minutes,
            declined=declined,
            failed=failed,
            failure_ratio=failed / max(1, handled + declined + failed),
            median_seconds=percentile(stats, 0.5),
            p95_seconds=percentile(stats, 0.95),
        )

    def get_intervals(self, count: int, step: int) -> dict[datetime.datetime, TopicStats]:
        """Return the statistics of the last `count` complete intervals of `step` minutes."""
        current_minute = max(self.minutes)
        end = current_minute - current_minute % step  # The incomplete interval starts here.
        intervals = {}
        for start in range(end - count * step, end, step):
            encoded = [self.minutes[minute] for minute in range(start, start + step)]
            intervals[from_epoch_ms(start * 60_000)] = _sum(encoded)
        return intervals


def read_topic(
    queue: PartialQueue,
    name: str,
    *,
    max_calls: int,
    max_running: int | None = None,
    max_groups: int = MAX_GROUPS,
    hide_text: bool = False,
    make_key: Callable[[bytes], str] = bytes.hex,
) -> Flow[TopicDetails]:
    """Read a topic's details.

    `max_calls` bounds each scan of messages, and `max_running` the running calls that are listed.
    The other options are those of `read_errors`.
    """
    codec = conf.get_config(queue.name).codec
    shards = queue.shards
    skipped = queue.skipped
    validate_topic(name)
    snapshot = yield from read_snapshot(
        shards, limit=1, skipped=skipped, count_halted=False, only="none"
    )
    minutes = yield from _read_minutes(queue, name)
    reports = yield from _read_running_calls(queue, snapshot, name, max_running)
    errors = yield from read_errors(
        shards,
        skipped,
        HaltFilter(topic=name),
        limit=MAX_ERROR_KINDS,
        max_groups=max_groups,
        hide_text=hide_text,
        make_key=make_key,
    )
    scan_limit = max(max_calls * DEAD_LETTERS_PER_CALL, MIN_DEAD_LETTERS_SCANNED)
    dead_letters = yield from scan_newest(
        shards,
        codec,
        DeadLetterFilter(topic=name),
        lambda scanned, _matches: scanned >= scan_limit,
        skipped=skipped,
    )
    may_have_halted = bool(errors.halted) or not errors.overview.is_complete
    task = find_task(name)
    groups = _get_limited_groups(task, [report for _worker, report in reports])
    unfinished = yield from read_unfinished(
        shards,
        name,
        codec,
        max_calls * MAX_LISTED_PER_CALL,
        skipped,
        queue_messages=sum(tier.messages for tier in snapshot.tiers),
        has_halted=may_have_halted,
        known_groups=groups,
    )
    # The backlog is counted by topic. Pausing the topic that carries a task also stops the task.
    names = {name, *unfinished.backlog}
    return TopicDetails(
        name=name,
        snapshot=snapshot,
        pauses=tuple(pause for pause in snapshot.paused_topics if pause.topic in names),
        minutes=minutes,
        errors=errors,
        reports=reports,
        dead_letters=dead_letters,
        unfinished=unfinished,
        task=task,
    )


def find_topics(queue: str, text: str) -> list[str]:
    """Return a queue's declared tasks and topics whose names contain a text, ignoring case."""
    topics = [item.topic for item in handlers.registered().values() if item.queue == queue]
    names = {*topics, *task_registry.get_paths(queue)}.difference(TASK_TOPICS)
    return sorted(name for name in names if text.casefold() in name.casefold())


def describe_topic(details: TopicDetails) -> Iterator[str]:
    """Yield the reasons why a topic isn't being delivered, and other caveats."""
    snapshot = details.snapshot
    for pause in details.pauses:
        yield f"{capfirst(wording.describe_paused(pause))}."
    for unhandled in snapshot.unhandled:
        if unhandled.topic == details.name:
            yield f"{capfirst(wording.describe_unhandled(unhandled))}."
    if details.pauses:
        warning = describe_older_workers(snapshot)
        if warning:
            yield warning
    if details.name in TASK_TOPICS:
        yield _("Each task has its own statistics. These cover only tasks without a recorded name.")


def describe_unfinished(unfinished: Unfinished) -> str:
    """Say how many messages a topic has, for an operator who is about to cancel them."""
    delayed = f"{unfinished.delayed:,}"
    if not unfinished.is_delayed_exact:
        delayed = _("%s or more") % delayed
    backlog = f"{unfinished.backlog.total():,}"
    if not unfinished.is_backlog_exact:
        backlog = _("about %s") % backlog
    text = _("Messages now: %(delayed)s delayed, and %(backlog)s in the backlog.")
    return text % {"delayed": delayed, "backlog": backlog}


def _get_limited_groups(task: TaskDescription | None, reports: list[CallReport]) -> list[str]:
    """Return the group of a task's concurrency limit, or those of the keys that are running."""
    if task and task.limited_group:
        return [task.limited_group]
    running = {group for report in reports for call in report.calls for group in call.groups}
    return sorted(group for group in running if group.startswith(CONCURRENCY_PREFIX))


def _read_minutes(queue: PartialQueue, name: str) -> Flow[Mapping[int, str]]:
    if 0 in queue.skipped:  # Shard 0 has the statistics of the whole queue.
        return {}
    count = PERIODS["day"] + DAY_STEP_MINUTES  # One more interval, because the last is incomplete.
    return (yield from queue.shards.at(0, lambda prefix: read_topic_minutes(prefix, name, count)))


def _read_running_calls(
    queue: PartialQueue, snapshot: Snapshot, name: str, limit: int | None
) -> Flow[list[tuple[WorkerView, CallReport]]]:
    """Return the responsive workers that are running a topic, each with only that topic's calls."""
    live_workers = tuple(worker for worker in snapshot.workers if not is_unresponsive(worker))
    live_snapshot = replace(snapshot, workers=live_workers, lost_workers=())
    reports = yield from read_reports(queue.shards, live_snapshot, name=name, limit=limit)
    return [(worker, report) for worker, report in reports if report.call_count]


def _sum(minutes: Iterable[str]) -> TopicStats:
    """Add up encoded statistics. Decoding sums the counters that have the same name."""
    return decode_stats(" ".join(minutes))
