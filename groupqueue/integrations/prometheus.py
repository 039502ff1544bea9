"""Prometheus metrics, labelled by queue, shard, tier, topic and name, but never by group."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple, Protocol, TypeVar, cast

from prometheus_client import CONTENT_TYPE_LATEST, generate_latest
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)
from prometheus_client.registry import Collector

from groupqueue.core.display_names import split_label
from groupqueue.core.inspection.snapshot import Snapshot
from groupqueue.core.inspection.snapshot_merging import sum_tiers
from groupqueue.core.inspection.trends import Trend
from groupqueue.core.topic_statistics import TopicStats, cumulative_buckets, total_seconds
from groupqueue.exceptions import GroupQueueError
from groupqueue.outbox.backlog import Backlog
from groupqueue.queues import Queue

M = TypeVar("M", GaugeMetricFamily, CounterMetricFamily, HistogramMetricFamily)

CONTENT_TYPE = CONTENT_TYPE_LATEST
RECENT_MINUTES = 5
# Always exported, even at zero, so that Prometheus sees the first increase.
COUNTERS = {
    "published": "Messages published",
    "acked": "Messages handled",
    "retried": "Failed attempts that were retried",
    "halted": "Messages whose failure halted their group",
    "dead": "Messages that became dead letters",
    "declined": "Messages that ended with an expected error",
    "expired": "Messages that expired before they were handled",
    "superseded": (
        "Messages acknowledged without being handled because a newer message superseded them"
    ),
}
TIERS = {
    "messages": "Messages queued in this priority tier",
    "groups": "Groups with messages",
    "due": "Groups waiting for a worker",
    "leased": "Groups that are running",
    "longest_wait_seconds": "Longest time that a group has been waiting for a worker",
}
SHARDS = {
    "messages": "Messages queued in this shard",
    "groups": "Non-empty groups in the shard",
    "longest_wait_seconds": "Longest time that a group in this shard has been waiting for a worker",
}


class Reading(NamedTuple):
    """The data from which a queue's metrics are rendered."""

    snapshot: Snapshot
    scheduled: int
    trend: Trend
    due_work: int = 0


class WorkerHealth(Protocol):
    """What a supervisor knows about its processes. See worker/supervisor/health.py."""

    @property
    def metrics(self) -> Mapping[tuple[str, str], TopicStats]: ...

    def readiness_errors(self) -> list[str]: ...

    def longest_running(self) -> Iterable[tuple[str, str, float]]: ...


def read(queue: Queue) -> Reading:
    """Read the data for a queue's metrics."""
    view = queue.partial()
    trend, scheduled = view.trend(minutes=RECENT_MINUTES), view.scheduled(limit=1).total
    # The snapshot comes last, so that it lists every shard that any of the reads skipped.
    return Reading(view.snapshot(limit=1), scheduled, trend)


def queue_metrics(
    readings: Mapping[str, Reading | GroupQueueError],
    outboxes: Mapping[str, Backlog] | None = None,
    problems: Mapping[str, Sequence[tuple[str, str]]] | None = None,
) -> str:
    """Render queue metrics. A queue that could not be read is reported as down.

    `problems` has the id and level of each problem.
    """
    metrics = _Metrics()
    for queue, reading in readings.items():
        is_up = isinstance(reading, Reading) and not reading.snapshot.unavailable_shards
        metrics.gauge("up", "1 if every shard in the queue can be read", is_up, queue=queue)
        if isinstance(reading, Reading):
            text = "1 if some shards are unavailable and the queue's gauges omit them"
            metrics.gauge("partial", text, not is_up, queue=queue)
            _add_queue(metrics, queue, reading)
            _add_shards(metrics, queue, reading.snapshot)
            _add_topics(metrics, queue, reading)
    for queue, backlog in (outboxes or {}).items():
        _add_outbox(metrics, queue, backlog)
    for queue, found in (problems or {}).items():
        for (name, level), count in Counter(found).items():
            text = "Current problems, as listed by doctor and the admin"
            metrics.gauge("problems", text, count, queue=queue, id=name, level=level)
        if isinstance(reading := readings[queue], Reading):
            count = reading.due_work + (outboxes or {}).get(queue, Backlog()).waiting
            count += sum(name == "restore-pending" for name, _ in found)
            text = "Groups, delayed messages, schedules and outbox rows that need a worker now"
            metrics.gauge("due_work", text, count, queue=queue)
    return metrics.text


def worker_metrics(health: WorkerHealth) -> str:
    """Render a worker's metrics from its supervisor's health data."""
    metrics = _Metrics()
    text = "1 if all worker processes are ready to claim messages"
    metrics.gauge("worker_ready", text, not health.readiness_errors())
    for (queue, label), counts in list(health.metrics.items()):
        labels = _topic_labels(queue, *split_label(label))
        text = "Messages that this worker has handled"
        metrics.counter("worker_handled_messages", text, counts["handled"], **labels)
        text = "Failed handler calls"
        metrics.counter("worker_failed_attempts", text, counts["failed"], **labels)
        text = "Handler calls that ended with an expected error"
        metrics.counter("worker_declined_messages", text, counts["declined"], **labels)
        text = "Handler duration per message, accurate to about 12%"
        family = metrics.family(HistogramMetricFamily, "worker_handling_seconds", text, labels)
        family.add_metric(list(labels.values()), cumulative_buckets(counts), total_seconds(counts))
    longest: dict[tuple[str, str], float] = {}
    for queue, topic, seconds in health.longest_running():
        longest[queue, topic] = max(seconds, longest.get((queue, topic), 0.0))
    for (queue, label), seconds in longest.items():
        labels = _topic_labels(queue, *split_label(label))
        text = "Elapsed time of the longest-running handler"
        metrics.gauge("worker_longest_running_seconds", text, seconds, **labels)
    return metrics.text


def _add_queue(metrics: _Metrics, queue: str, reading: Reading) -> None:
    snapshot, trend = reading.snapshot, reading.trend
    for tier in snapshot.tiers:
        for name, text in TIERS.items():
            value = getattr(tier, name)
            metrics.gauge(f"tier_{name}", text, value, queue=queue, tier=str(tier.tier))
    drain_seconds = trend.drained_in_seconds
    for name, text, value in (
        ("halted_groups", "Halted groups waiting for an operator", snapshot.halted),
        ("dead_letters", "Dead letters currently stored", snapshot.dead_letters),
        ("scheduled_messages", "Scheduled messages that are not due yet", reading.scheduled),
        (
            "unhandled_groups",
            "Groups whose next message has no handler in any worker",
            sum(topic.groups for topic in snapshot.unhandled),
        ),
        ("stopped", "1 if an operator has stopped the queue", bool(snapshot.stopped_since)),
        (
            "data_lost_timestamp_seconds",
            "When Redis was last found to have lost data, or 0 if not in the last day",
            snapshot.data_lost_at.timestamp() if snapshot.data_lost_at else 0,
        ),
        (
            "replayed_messages",
            "Lost messages that a durable queue has restored, reset after a day without any",
            snapshot.replayed,
        ),
        (
            "drained_in_seconds",
            "Estimated time to drain the queue, based on the last two minutes",
            math.inf if drain_seconds is None else drain_seconds,
        ),
    ):
        metrics.gauge(name, text, value, queue=queue)
    for pause in snapshot.paused_topics:
        text = "Groups waiting for a paused topic or task; only present during the pause"
        metrics.gauge("paused_topic_groups", text, pause.groups, queue=queue, topic=pause.topic)
    if snapshot.has_worker_registry:
        text = "Worker processes with a recent heartbeat"
        metrics.gauge("workers", text, snapshot.workers_alive, queue=queue)
    # Prometheus would interpret a partial sum as a counter reset. A gap is harmless.
    if not snapshot.unavailable_shards:
        for name, text in COUNTERS.items():
            metrics.counter(name, text, snapshot.counters.get(name, 0), queue=queue)


def _add_shards(metrics: _Metrics, queue: str, snapshot: Snapshot) -> None:
    up_text = "1 if the shard can be read"
    for shard in snapshot.unavailable_shards:
        metrics.gauge("shard_up", up_text, 0, queue=queue, shard=str(shard))
    for part in snapshot.shards:
        labels, sums = {"queue": queue, "shard": str(part.shard)}, sum_tiers(part.tiers)
        metrics.gauge("shard_up", up_text, 1, **labels)
        for name, text in SHARDS.items():
            metrics.gauge(f"shard_{name}", text, sums[name], **labels)
        for name, text in COUNTERS.items():
            count = part.counters.get(name, 0)
            metrics.counter(f"shard_{name}", f"{text}, by shard", count, **labels)


def _add_outbox(metrics: _Metrics, queue: str, backlog: Backlog) -> None:
    text = "1 if the queue's outbox can be read in every database"
    metrics.gauge("outbox_up", text, not backlog.trouble, queue=queue)
    if backlog.trouble:
        return
    for name, text, value in (
        ("messages", "Outbox rows waiting to be sent", backlog.waiting),
        ("oldest_age_seconds", "Age of the oldest unsent outbox row", backlog.longest_wait_seconds),
        ("rejected_messages", "Outbox rows that the queue rejected", backlog.refused),
        ("kept_messages", "Sent rows that a durable queue keeps until they finish", backlog.kept),
    ):
        metrics.gauge(f"outbox_{name}", text, value, queue=queue)


def _add_topics(metrics: _Metrics, queue: str, reading: Reading) -> None:
    minutes = (reading.snapshot.taken_at - reading.trend.minutes[0].at).total_seconds() / 60
    for work in (*reading.trend.topics, *reading.trend.names):
        # Percentiles cannot be summed, so per-topic totals use a separate metric family.
        labels = _topic_labels(queue, work.topic, work.name)
        family = "name" if "name" in labels else "topic"
        for name, text, value in (
            ("handled_per_minute", "Recent rate of handled messages", work.handled / minutes),
            ("failed_per_minute", "Recent rate of failed attempts", work.failed / minutes),
            ("declined_per_minute", "Recent rate of expected errors", work.declined / minutes),
            ("median_seconds", "Recent handler duration, median", work.median_seconds),
            ("p95_seconds", "Recent handler duration, 95th percentile", work.p95_seconds),
        ):
            metrics.gauge(f"{family}_{name}", text, value, **labels)


def _topic_labels(queue: str, topic: str, name: str) -> dict[str, str]:
    labels = {"queue": queue, "topic": topic or "(others)"}
    return labels if name in ("", topic) else labels | {"name": name}


class _Metrics(Collector):
    """Collects the metrics for a single scrape."""

    def __init__(self) -> None:
        self._families: dict[str, Metric] = {}

    def gauge(self, name: str, text: str, value: float, /, **labels: str) -> None:
        self.family(GaugeMetricFamily, name, text, labels).add_metric([*labels.values()], value)

    def counter(self, name: str, text: str, value: float, /, **labels: str) -> None:
        self.family(CounterMetricFamily, name, text, labels).add_metric([*labels.values()], value)

    def family(self, family_class: type[M], name: str, text: str, labels: Iterable[str]) -> M:
        """Get or create a metric family."""
        if name not in self._families:
            # The last label, "name", is omitted from samples that have no value for it.
            keys = [*dict.fromkeys([*labels, "name"])]
            self._families[name] = family_class(f"groupqueue_{name}", text, labels=keys)
        return cast("M", self._families[name])

    def collect(self) -> Iterable[Metric]:
        return self._families.values()

    @property
    def text(self) -> str:
        """The metrics in Prometheus's text format."""
        return generate_latest(self).decode()
