"""Tests for per-minute statistics and the time-to-drain estimate."""

from __future__ import annotations

import pytest

from groupqueue import publish
from groupqueue.core import calls
from groupqueue.core.inspection.trends import RETENTION_MINUTES, Trend, read_counts
from groupqueue.core.topic_statistics import TopicStats, bin_durations
from groupqueue.exceptions import InvalidArgument
from tests.management.conftest import QueueHelper
from tests.management.queue_states import now_minute

pytestmark = pytest.mark.slow


def report(helper: QueueHelper, topic: str, *seconds: float, **counts: int) -> None:
    """Report handler durations and counts as a worker would."""
    stats = bin_durations(seconds) + TopicStats(counts)
    helper.transport.perform(calls.worker.report_metrics(helper.queue.prefix, [(topic, stats)]))


def test_trend_counts_published_finished_and_failed_messages_per_minute(
    helper: QueueHelper,
) -> None:
    helper.publish("done", 1, 2, 3)
    for _ in range(2):
        helper.transport.ack(helper.claim())
    helper.transport.nack(helper.claim(), 3600)
    helper.halt("halted")
    hour_ago = f"{helper.queue.prefix}:stats:{now_minute(helper) - 59}"
    helper.client.hset(hour_ago, mapping={"published": 7, "acked": 5})

    trend = helper.queue.trend()

    assert len(trend.minutes) == 60
    first, *_ = trend.minutes
    assert (first.published, first.finished, first.failed) == (7, 5, 0)
    later = [minute for minute in trend.minutes if minute != first]
    assert sum(minute.published for minute in later) == 4
    assert sum(minute.finished for minute in later) == 2
    assert sum(minute.failed for minute in later) == 2
    steps = {b.at - a.at for a, b in zip(trend.minutes, trend.minutes[1:], strict=False)}
    assert [step.total_seconds() for step in steps] == [60]


async def test_trend_is_limited_to_retention_period(helper: QueueHelper) -> None:
    oldest = now_minute(helper) - RETENTION_MINUTES + 1
    helper.client.hset(f"{helper.queue.prefix}:stats:{oldest}", "published", 7)

    trend = await helper.queue.atrend(minutes=RETENTION_MINUTES)

    assert len(trend.minutes) == RETENTION_MINUTES
    assert sum(minute.published for minute in trend.minutes[:2]) == 7
    for invalid in (0, RETENTION_MINUTES + 1, 2.5, True):
        with pytest.raises(InvalidArgument, match="minutes"):
            helper.queue.trend(minutes=invalid)  # type: ignore[arg-type]


def test_trend_reports_counts_and_duration_percentiles_per_topic(helper: QueueHelper) -> None:
    report(helper, "slow", *[2.0] * 18, 60.0, 60.0, handled=20)
    report(helper, "slow", 2.0, handled=1, failed=4)
    report(helper, "quick", *[0.0004] * 99, handled=99)

    quick, slow = helper.queue.trend(minutes=2).topics

    assert (quick.topic, quick.handled, quick.failed) == ("quick", 99, 0)
    assert quick.median_seconds == pytest.approx(0.0004, rel=0.13)
    assert (slow.topic, slow.handled, slow.failed) == ("slow", 21, 4)
    assert slow.median_seconds == pytest.approx(2, rel=0.13)
    assert slow.p95_seconds == pytest.approx(60, rel=0.13)


def test_excess_topics_are_aggregated(helper: QueueHelper) -> None:
    for start in (0, 100):
        work = [(f"topic-{number}", TopicStats(handled=1)) for number in range(start, start + 100)]
        helper.transport.perform(calls.worker.report_metrics(helper.queue.prefix, work))

    topics = helper.queue.trend(minutes=2).topics

    assert 101 <= len(topics) <= 200, "a new minute may have begun"
    assert sum(topic.handled for topic in topics) == 200
    assert not any(topic.topic == "" for topic in topics[:-1]), "the overflow row must be last"


def test_time_to_drain_excludes_halted_groups(helper: QueueHelper) -> None:
    helper.halt("halted")
    helper.publish("halted", 2, 3)
    assert helper.queue.trend().drained_in_seconds == 0

    helper.publish("waiting")
    assert helper.queue.trend().drained_in_seconds is None


def test_past_backlog_is_calculated_from_per_minute_counters(helper: QueueHelper) -> None:
    helper.publish("waiting", 1, 2, 3)
    publish("note", 1, group="later", delay=3600)
    start = now_minute(helper) // 15 * 15 - 30
    for offset, counter, count in ((0, "published", 4), (14, "published", 5), (15, "acked", 9)):
        helper.client.hset(f"{helper.queue.prefix}:stats:{start + offset}", counter, count)

    hour = helper.queue.trend().minutes
    day = helper.queue.run(read_counts(helper.queue.shards, 97, 15))

    minutes = {item.at.timestamp() // 60 - start: item for item in hour}
    assert [minutes[offset].backlog for offset in (-1, 0, 14, 15)] == [0, 4, 9, 0]
    (interval,) = [item for item in day if item.at == minutes[0].at]
    assert (interval.published, interval.finished, interval.backlog) == (9, 0, 9)
    assert hour[-1].backlog == day[-1].backlog == 4


def test_time_to_drain_is_estimated(helper: QueueHelper) -> None:
    def trend_after(published: int, acked: int, waiting: int) -> Trend:
        helper.client.flushdb()
        before = f"{helper.queue.prefix}:stats:{now_minute(helper) - 1}"
        helper.client.hset(before, mapping={"published": published, "acked": acked})
        helper.client.hset(f"{helper.queue.prefix}:backlog", "3", waiting)
        return helper.queue.trend()

    # The backlog shrank by 100 messages over a period of one to two minutes.
    shrinking = trend_after(published=200, acked=300, waiting=1000).drained_in_seconds
    assert shrinking is not None
    assert 600 <= shrinking <= 1200
    assert trend_after(published=300, acked=200, waiting=1000).drained_in_seconds is None
    assert trend_after(published=0, acked=0, waiting=1000).drained_in_seconds is None
    assert trend_after(published=300, acked=200, waiting=0).drained_in_seconds == 0
