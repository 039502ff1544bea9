"""Per-minute throughput, per-topic handler statistics and the estimated time to drain."""

from __future__ import annotations

import datetime
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.calls.common import pairs_to_dict
from groupqueue.core.display_names import TASK_TOPICS, split_label, to_label
from groupqueue.core.inspection.partial_reads import SkippedShards, read_shards
from groupqueue.core.inspection.snapshot import decode_int, decode_text
from groupqueue.core.messages import from_epoch_ms
from groupqueue.core.shard_router import Shards
from groupqueue.core.topic_statistics import TopicStats, decode_stats, percentile, total_seconds
from groupqueue.core.validators import validate_integer

RETENTION_MINUTES = 48 * 60
MINUTE_SECONDS = 60
# Use the current and previous minute only. A longer window would lag behind changes in the backlog.
DRAIN_MINUTES = 2
# Each page of lua/inspection/trend.lua has about 500 paused or halted groups.
MAX_HALTED_PAGES = 20
INFLOW_COUNTERS = ("published", "redriven")
OUTFLOW_COUNTERS = ("acked", "declined", "dead", "expired", "purged", "cancelled")


@dataclass(frozen=True, slots=True, kw_only=True)
class Minute:
    """Message counts for one minute.

    Attributes:
        at: The start of the minute.
        published: Number of messages published.
        finished: Number of messages handled successfully.
        failed: Number of retries, halts and dead letters.
        backlog: Estimated number of messages left at the end of the minute, including scheduled
            messages and those in halted groups.
        declined: Number of messages that ended with an expected error.
    """

    at: datetime.datetime
    published: int
    finished: int
    failed: int
    backlog: int = 0
    declined: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class TopicSummary:
    """Handler statistics for one topic. Durations are accurate to about 12%.

    Attributes:
        topic: The topic. Topics beyond the first 100 in a minute are combined under an empty name.
        handled: Number of messages handled successfully.
        failed: Number of failed attempts.
        median_seconds: Median handler duration.
        p95_seconds: 95th percentile of the handler duration.
        name: A task's dotted path, otherwise the topic.
        declined: Number of messages that ended with an expected error.
    """

    topic: str
    handled: int
    failed: int
    median_seconds: float
    p95_seconds: float
    name: str = ""
    declined: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Trend:
    """A queue's recent activity, returned by `Queue.trend()`.

    Attributes:
        minutes: Counts per minute, oldest first. The last minute is still in progress.
        topics: Statistics per topic, busiest first. Workers report these every few seconds.
        drained_in_seconds: Estimated time to drain the queue at the rate of the last two minutes,
            or None if the backlog isn't shrinking. Messages in halted groups are excluded.
        names: Statistics per task, busiest first. The same messages are also counted in `topics`.
    """

    minutes: tuple[Minute, ...]
    topics: tuple[TopicSummary, ...]
    drained_in_seconds: float | None
    names: tuple[TopicSummary, ...] = ()


class TopicLoad(NamedTuple):
    """The calls of a topic or task that have ended within a period."""

    topic: str
    name: str
    handled: int
    """The calls that have ended without a fault, which includes the declined ones."""
    failed: int
    mean_seconds: float
    period_seconds: float


class TrendReply(NamedTuple):
    """A reply of lua/inspection/trend.lua, whose header describes the fields."""

    now_ms: int
    messages: int
    rows: list[Any]
    scheduled: int
    halted_messages: int
    halted_cursor: bytes


class _Row(NamedTuple):
    minute: int
    """Counted from the epoch."""
    counters: Mapping[str, int]
    topics: Mapping[str, TopicStats]


def read_trend(shards: Shards, minutes: int, skipped: SkippedShards | None = None) -> Flow[Trend]:
    """Read recent activity."""
    validate_integer("minutes", minutes, 1, RETENTION_MINUTES)
    replies = yield from _read_all_shards(shards, minutes, skipped, count_halted=True)
    trend = _build_trend(list(replies.values()))
    has_uncounted_groups = any(reply.halted_cursor != b"0" for reply in replies.values())
    # Counting is costly, and only affects the time to drain a backlog that is shrinking.
    if not (has_uncounted_groups and trend.drained_in_seconds):
        return trend

    def finish_count(prefix: str) -> Flow[None]:
        shard = shards.number(prefix)
        if shard in replies:  # Resharding may have added it since.
            replies[shard] = yield from _count_remaining_halted(prefix, replies[shard])

    yield from read_shards(shards, finish_count, skipped)
    return _build_trend(list(replies.values()))


def read_rows(
    prefix: str,
    count: int,
    last: int = 0,
    *,
    step: int = 1,
    count_halted: bool = False,
    read_topics: bool = True,
    labels: Sequence[str] = (),
) -> Flow[TrendReply]:
    """Call the `trend` script until it has returned `count` rows, and join the replies."""
    max_rows = calls.inspection.MAX_MINUTES_PER_CALL
    read = partial(
        calls.inspection.trend,
        prefix,
        decode=TrendReply._make,
        step=step,
        read_topics=read_topics,
        labels=labels,
    )
    halted_cursor = "0" if count_halted else ""
    reply: TrendReply = yield read(min(count, max_rows), last, halted_cursor=halted_cursor)
    last = last or reply.now_ms // (MINUTE_SECONDS * 1000)
    rows = reply.rows
    while len(rows) < count:
        older = yield read(min(count - len(rows), max_rows), last - len(rows) * step)
        rows = older.rows + rows
    return reply._replace(rows=rows)


def read_topic_loads(shards: Shards, minutes: int) -> Flow[list[TopicLoad]]:
    """Read the statistics of each topic or task. Workers report them to shard 0."""
    reply = yield from shards.at(0, partial(read_rows, count=minutes))
    stats_by_label: defaultdict[str, TopicStats] = defaultdict(TopicStats)
    for _minute, _counters, topics in map(_decode_row, reply.rows):
        for label in topics.keys() - {"", *TASK_TOPICS}:  # These combine many topics or tasks.
            stats_by_label[label].update(topics[label])
    period_seconds = (minutes - 1) * MINUTE_SECONDS + reply.now_ms / 1000 % MINUTE_SECONDS
    loads = []
    for label, stats in sorted(stats_by_label.items()):
        topic, name = split_label(label)
        timed_calls = sum(count for key, count in stats.items() if isinstance(key, int))
        mean_seconds = total_seconds(stats) / max(1, timed_calls)
        handled = stats["handled"] + stats["declined"]
        loads.append(TopicLoad(topic, name, handled, stats["failed"], mean_seconds, period_seconds))
    return loads


def read_counts(
    shards: Shards, rows: int, step_minutes: int, skipped: SkippedShards | None = None
) -> Flow[tuple[Minute, ...]]:
    """Read the counts for the last `rows` intervals.

    This is much cheaper than `read_trend`, which also reads every topic and halted group.
    """
    replies = yield from _read_all_shards(
        shards, rows, skipped, step=step_minutes, read_topics=False
    )
    return _build_trend(list(replies.values())).minutes


def sum_counter(
    shards: Shards, name: str, minutes: int, skipped: SkippedShards | None = None
) -> Flow[int]:
    """Return how much a counter has increased in the last minutes."""
    replies = yield from _read_all_shards(shards, minutes, skipped, read_topics=False)
    rows = (_decode_row(row) for reply in replies.values() for row in reply.rows)
    return sum(row.counters.get(name, 0) for row in rows)


def read_topic_minutes(prefix: str, name: str, minutes: int) -> Flow[dict[int, str]]:
    """Read a topic's or task's encoded statistics from shard 0, by minute since the epoch."""
    labels = list(dict.fromkeys(to_label(topic, name) for topic in (name, *TASK_TOPICS)))
    reply = yield from read_rows(prefix, minutes, labels=labels)
    first = reply.now_ms // (MINUTE_SECONDS * 1000) - minutes + 1
    return dict(enumerate(map(decode_text, reply.rows), first))


def _read_all_shards(
    shards: Shards, count: int, skipped: SkippedShards | None, **options: Any
) -> Flow[dict[int, TrendReply]]:
    """Read the same minutes from each shard. `options` are those of `read_rows()`."""
    last = 0  # Clocks may differ, so the first shard determines the current minute.

    def read(prefix: str) -> Flow[TrendReply]:
        nonlocal last
        reply = yield from read_rows(prefix, count, last, **options)
        last = last or reply.now_ms // (MINUTE_SECONDS * 1000)
        return reply

    return (yield from read_shards(shards, read, skipped))


def _count_remaining_halted(prefix: str, reply: TrendReply) -> Flow[TrendReply]:
    """Return a reply whose `halted_messages` include those after its cursor."""
    messages, cursor = reply.halted_messages, reply.halted_cursor
    for _ in range(MAX_HALTED_PAGES - 1):
        if cursor == b"0":
            break
        page: TrendReply = yield calls.inspection.trend(
            prefix, 1, 0, TrendReply._make, halted_cursor=cursor.decode(), read_topics=False
        )
        messages += page.halted_messages
        cursor = page.halted_cursor
    return reply._replace(halted_messages=messages, halted_cursor=cursor)


def _build_trend(pages: Sequence[TrendReply]) -> Trend:
    counters_by_minute: defaultdict[int, Counter[str]] = defaultdict(Counter)
    stats: defaultdict[str, TopicStats] = defaultdict(TopicStats)
    for number, counters, topics in (_decode_row(row) for page in pages for row in page.rows):
        counters_by_minute[number].update(counters)
        for label, minute_stats in topics.items():
            for key in {label, split_label(label)[0]}:
                stats[key].update(minute_stats)
    summaries = list(map(_summarize_topic, stats, stats.values()))
    summaries.sort(
        key=lambda row: (not row.topic, -row.handled - row.failed - row.declined, row.name)
    )
    messages = sum(page.messages - page.halted_messages for page in pages)
    # Scheduled messages are counted as published before they join their groups.
    backlog = sum(page.messages + page.scheduled for page in pages)
    return Trend(
        minutes=_build_minutes(counters_by_minute, backlog),
        topics=tuple(summary for summary in summaries if summary.name == summary.topic),
        names=tuple(summary for summary in summaries if summary.name != summary.topic),
        drained_in_seconds=_estimate_drain_seconds(messages, counters_by_minute, pages[0].now_ms),
    )


def _decode_row(row: Sequence[Any]) -> _Row:
    minute, counters, topics = row
    numbers = {name: decode_int(number) for name, number in pairs_to_dict(counters).items()}
    stats = {
        topic: decode_stats(decode_text(encoded))
        for topic, encoded in pairs_to_dict(topics).items()
    }
    return _Row(minute, numbers, stats)


def _build_minutes(
    counters_by_minute: Mapping[int, Mapping[str, int]], backlog: int
) -> tuple[Minute, ...]:
    """Derive each minute's backlog by working backwards from the current backlog."""
    minutes = []
    for number in sorted(counters_by_minute, reverse=True):
        counters = counters_by_minute[number]
        minute = Minute(
            at=from_epoch_ms(number * MINUTE_SECONDS * 1000),
            published=counters.get("published", 0),
            finished=counters.get("acked", 0),
            failed=sum(counters.get(name, 0) for name in ("retried", "halted", "dead")),
            declined=counters.get("declined", 0),
            backlog=max(backlog, 0),
        )
        minutes.append(minute)
        # Restored messages add to the backlog, but say nothing about its future.
        backlog += _net_outflow(counters) - counters.get("restored", 0)
    return tuple(reversed(minutes))


def _net_outflow(counters: Mapping[str, int]) -> int:
    outflow = sum(counters.get(name, 0) for name in OUTFLOW_COUNTERS)
    return outflow - sum(counters.get(name, 0) for name in INFLOW_COUNTERS)


def _summarize_topic(label: str, stats: TopicStats) -> TopicSummary:
    topic, name = split_label(label)
    return TopicSummary(
        topic=topic,
        name=name,
        handled=stats["handled"],
        failed=stats["failed"],
        declined=stats["declined"],
        median_seconds=percentile(stats, 0.5),
        p95_seconds=percentile(stats, 0.95),
    )


def _estimate_drain_seconds(
    messages: int, counters_by_minute: Mapping[int, Mapping[str, int]], now_ms: int
) -> float | None:
    if messages <= 0:
        return 0.0
    recent = list(counters_by_minute.items())[-DRAIN_MINUTES:]
    seconds = now_ms / 1000 - recent[0][0] * MINUTE_SECONDS
    net_outflow = sum(_net_outflow(counters) for _, counters in recent)
    return messages * seconds / net_outflow if net_outflow > 0 else None
