"""Is a queue growing, when is it drained, and which handlers are slow or fail?"""

from __future__ import annotations

import datetime
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from groupqueue.core import calls
from groupqueue.core.calls import Flow, pairs_to_dict
from groupqueue.core.histogram import TopicStats, decode_stats, percentile
from groupqueue.core.inspection.partial_reads import SkippedShards, read_shards
from groupqueue.core.inspection.snapshot import decode_int, decode_text
from groupqueue.core.messages import from_epoch_ms
from groupqueue.core.router import Shards
from groupqueue.exceptions import InvalidArgument

RETENTION_MINUTES = 48 * 60
MINUTE_SECONDS = 60
# The running minute and the one before: more would go on telling of a backlog that was dealt with.
DRAIN_MINUTES = 2
INFLOW_COUNTERS = ("published", "redriven")
OUTFLOW_COUNTERS = ("acked", "dead", "expired", "purged", "cancelled")


@dataclass(frozen=True, slots=True, kw_only=True)
class Minute:
    """What happened in one minute."""

    at: datetime.datetime
    """When it began."""
    published: int
    finished: int
    """Messages that were handled."""
    failed: int
    """Attempts that failed, and messages that were given up."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TopicSummary:
    """What workers did for one topic."""

    topic: str
    """Empty for all that are not among the first hundred of a minute, together."""
    handled: int
    """Messages that were handled."""
    failed: int
    """Attempts that failed."""
    median_seconds: float
    """How long its handler took for half of them at most; right to about an eighth."""
    p95_seconds: float
    """How long it took for 19 in 20 at most."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Trend:
    """What happened to a queue in its last minutes."""

    minutes: tuple[Minute, ...]
    """Oldest first; the last one is still running."""
    topics: tuple[TopicSummary, ...]
    """Those with the most messages first. Workers tell of them every few seconds."""
    drained_in_seconds: float | None
    """When the queue is empty if it goes on as in the last two minutes; None if it never is."""


class _Page(NamedTuple):
    """The reply of one call."""

    now_ms: int
    messages: int
    minutes: Sequence[tuple[int, Mapping[str, int], Mapping[str, TopicStats]]]
    """The minute since the epoch, its counters, and figures by topic."""


def read_trend(shards: Shards, minutes: int, skipped: SkippedShards | None = None) -> Flow[Trend]:
    """Read the last minutes, with one call per shard for each two hours."""
    if type(minutes) is not int or not 0 < minutes <= RETENTION_MINUTES:
        raise InvalidArgument(
            f"minutes={minutes!r}: it is an integer from 1 to {RETENTION_MINUTES}"
        )
    last = 0  # The first shard says which minute is running: the shards' clocks may differ.

    def read(prefix: str) -> Flow[_Page]:
        nonlocal last
        page = yield from _read_minutes(prefix, minutes, last)
        last = page.minutes[-1][0]
        return page

    parts = yield from read_shards(shards, read, skipped)
    return _trend(list(parts.values()))


def _read_minutes(prefix: str, minutes: int, last: int) -> Flow[_Page]:
    most = calls.MAX_MINUTES_PER_CALL
    first: _Page = yield calls.trend(prefix, min(minutes, most), last, _page)
    found = list(first.minutes)
    while (left := minutes - len(found)) > 0:
        page: _Page = yield calls.trend(prefix, min(left, most), found[0][0] - 1, _page)
        found[:0] = page.minutes
    return first._replace(minutes=found)


def _trend(parts: Sequence[_Page]) -> Trend:
    counted: defaultdict[int, Counter[str]] = defaultdict(Counter)
    figures: defaultdict[str, TopicStats] = defaultdict(TopicStats)
    for number, counters, topics in (minute for part in parts for minute in part.minutes):
        counted[number].update(counters)
        for topic, of_minute in topics.items():
            figures[topic].update(of_minute)
    messages = sum(part.messages for part in parts)
    return Trend(
        minutes=tuple(map(_minute, counted, counted.values())),
        topics=tuple(sorted(map(_topic_work, figures, figures.values()), key=_order)),
        drained_in_seconds=_drained_in_seconds(messages, counted, parts[0].now_ms),
    )


def _page(reply: Any) -> _Page:
    now_ms, messages, rows = reply
    minutes = []
    for minute, counters, topics in rows:
        numbers = {name: decode_int(number) for name, number in pairs_to_dict(counters).items()}
        figures = {
            topic: decode_stats(decode_text(told)) for topic, told in pairs_to_dict(topics).items()
        }
        minutes.append((minute, numbers, figures))
    return _Page(now_ms, messages, minutes)


def _minute(number: int, counters: Mapping[str, int]) -> Minute:
    return Minute(
        at=from_epoch_ms(number * MINUTE_SECONDS * 1000),
        published=counters.get("published", 0),
        finished=counters.get("acked", 0),
        failed=sum(counters.get(name, 0) for name in ("retried", "halted", "dead")),
    )


def _topic_work(topic: str, figures: TopicStats) -> TopicSummary:
    return TopicSummary(
        topic=topic,
        handled=figures["handled"],
        failed=figures["failed"],
        median_seconds=percentile(figures, 0.5),
        p95_seconds=percentile(figures, 0.95),
    )


def _order(work: TopicSummary) -> tuple[bool, int, str]:
    return not work.topic, -work.handled - work.failed, work.topic


def _drained_in_seconds(
    messages: int, counted: Mapping[int, Mapping[str, int]], now_ms: int
) -> float | None:
    if messages <= 0:
        return 0.0
    recent = list(counted.items())[-DRAIN_MINUTES:]
    seconds = now_ms / 1000 - recent[0][0] * MINUTE_SECONDS
    gone = sum(
        sum(counters.get(name, 0) for name in OUTFLOW_COUNTERS)
        - sum(counters.get(name, 0) for name in INFLOW_COUNTERS)
        for _, counters in recent
    )
    return messages * seconds / gone if gone > 0 else None
