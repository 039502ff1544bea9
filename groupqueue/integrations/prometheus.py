"""What does Prometheus read? Labels are queues, shards, tiers and topics, never names of groups."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, NamedTuple, TypeVar, cast

from prometheus_client import CONTENT_TYPE_LATEST, generate_latest
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)
from prometheus_client.registry import Collector

from groupqueue.core.histogram import cumulative_buckets, total_seconds
from groupqueue.core.inspection.aggregation import sum_tiers
from groupqueue.core.inspection.snapshot import Snapshot
from groupqueue.core.inspection.trends import Trend
from groupqueue.exceptions import GroupQueueError
from groupqueue.queues import Queue

if TYPE_CHECKING:
    from groupqueue.outbox.backlog import Backlog
    from groupqueue.worker.supervisor.health import Health

M = TypeVar("M", GaugeMetricFamily, CounterMetricFamily, HistogramMetricFamily)

CONTENT_TYPE = CONTENT_TYPE_LATEST
RECENT_MINUTES = 5
# Each is told from the start, so that its first rise is seen.
COUNTERS = {
    "published": "Messages published",
    "acked": "Messages handled",
    "retried": "Attempts that failed and are repeated",
    "halted": "Messages that halted their groups",
    "dead": "Messages that became dead letters",
    "expired": "Messages that expired before they were handled",
}
TIERS = {
    "messages": "Messages in the groups of a tier",
    "groups": "Groups with messages",
    "due": "Groups that wait for a worker",
    "leased": "Groups that workers are at",
    "longest_wait_seconds": "How long a due group has waited",
}
SHARDS = {
    "messages": "Messages in the groups of a shard",
    "groups": "Groups with messages in a shard",
    "longest_wait_seconds": "How long a due group of a shard has waited",
}


class Reading(NamedTuple):
    """What there is to tell of a queue."""

    snapshot: Snapshot
    scheduled: int
    trend: Trend


def read(queue: Queue) -> Reading:
    """Ask for all that the metrics of a queue need."""
    view = queue.partial()
    trend, scheduled = view.trend(minutes=RECENT_MINUTES), view.scheduled(limit=1).total
    # The snapshot comes last, so that it lists every shard that any of the reads skipped.
    return Reading(view.snapshot(limit=1), scheduled, trend)


def queue_metrics(
    readings: Mapping[str, Reading | GroupQueueError],
    outboxes: Mapping[str, Backlog] | None = None,
) -> str:
    """Return the metrics of queues by name; an error stands for one that cannot be read."""
    metrics = _Metrics()
    for queue, reading in readings.items():
        is_up = isinstance(reading, Reading) and not reading.snapshot.unavailable_shards
        metrics.gauge("up", "1 while all shards of the queue can be read", is_up, queue=queue)
        if isinstance(reading, Reading):
            text = "1 while the queue's gauges cover only some of its shards"
            metrics.gauge("partial", text, not is_up, queue=queue)
            _add_queue(metrics, queue, reading)
            _add_shards(metrics, queue, reading.snapshot)
            _add_topics(metrics, queue, reading)
    for queue, backlog in (outboxes or {}).items():
        _add_outbox(metrics, queue, backlog)
    return metrics.text


def worker_metrics(health: Health) -> str:
    """Return the metrics of one worker, as its supervisor knows them."""
    metrics = _Metrics()
    text = "1 while all processes of the worker claim messages or wait for them"
    metrics.gauge("worker_ready", text, not health.readiness_errors())
    for (queue, topic), figures in list(health.metrics.items()):
        labels = {"queue": queue, "topic": topic}
        text = "Messages that this worker has handled"
        metrics.counter("worker_handled_messages", text, figures["handled"], **labels)
        text = "Calls of handlers that failed"
        metrics.counter("worker_failed_attempts", text, figures["failed"], **labels)
        text = "How long handlers took for a message, right to about an eighth"
        family = metrics.family(HistogramMetricFamily, "worker_handling_seconds", text, labels)
        family.add_metric(
            list(labels.values()), cumulative_buckets(figures), total_seconds(figures)
        )
    longest: dict[tuple[str, str], float] = {}
    for queue, topic, seconds in health.longest_running():
        longest[queue, topic] = max(seconds, longest.get((queue, topic), 0.0))
    for (queue, topic), seconds in longest.items():
        text = "How long the handler that runs longest has been at its message"
        metrics.gauge("worker_longest_running_seconds", text, seconds, queue=queue, topic=topic)
    return metrics.text


def _add_queue(metrics: _Metrics, queue: str, reading: Reading) -> None:
    taken, trend = reading.snapshot, reading.trend
    for tier in taken.tiers:
        for name, text in TIERS.items():
            value = getattr(tier, name)
            metrics.gauge(f"tier_{name}", text, value, queue=queue, tier=str(tier.tier))
    drained = trend.drained_in_seconds
    for name, text, value in (
        ("halted_groups", "Groups that wait for an operator", taken.halted),
        ("dead_letters", "Messages that were set aside", taken.dead_letters),
        ("scheduled_messages", "Messages that are not due yet", reading.scheduled),
        (
            "unhandled_groups",
            "Groups whose next message no worker has a handler for",
            sum(topic.groups for topic in taken.unhandled),
        ),
        ("stopped", "1 while an operator has stopped the queue", bool(taken.stopped_since)),
        (
            "drained_in_seconds",
            "When the queue is empty if it goes on as in the last two minutes",
            math.inf if drained is None else drained,
        ),
    ):
        metrics.gauge(name, text, value, queue=queue)
    if taken.has_worker_registry:
        text = "Worker processes that were heard of lately"
        metrics.gauge("workers", text, taken.workers_alive, queue=queue)
    # Prometheus would interpret a partial sum as a counter reset. A gap is harmless.
    if not taken.unavailable_shards:
        for name, text in COUNTERS.items():
            metrics.counter(name, text, taken.counters.get(name, 0), queue=queue)


def _add_shards(metrics: _Metrics, queue: str, snapshot: Snapshot) -> None:
    up_text = "1 while the shard can be read"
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
    text = "1 while all outbox databases of the queue can be read"
    metrics.gauge("outbox_up", text, not backlog.trouble, queue=queue)
    if backlog.trouble:
        return
    for name, text, value in (
        ("messages", "Outbox rows waiting to be sent", backlog.waiting),
        ("oldest_age_seconds", "Age of the oldest unsent outbox row", backlog.longest_wait_seconds),
        ("rejected_messages", "Outbox rows that the queue rejected", backlog.refused),
    ):
        metrics.gauge(f"outbox_{name}", text, value, queue=queue)


def _add_topics(metrics: _Metrics, queue: str, reading: Reading) -> None:
    minutes = (reading.snapshot.taken_at - reading.trend.minutes[0].at).total_seconds() / 60
    for work in reading.trend.topics:
        for name, text, value in (
            ("handled_per_minute", "Messages handled lately", work.handled / minutes),
            ("failed_per_minute", "Attempts that failed lately", work.failed / minutes),
            ("median_seconds", "How long handlers took lately, median", work.median_seconds),
            ("p95_seconds", "How long they took, 95th percentile", work.p95_seconds),
        ):
            topic = work.topic or "(others)"
            metrics.gauge(f"topic_{name}", text, value, queue=queue, topic=topic)


class _Metrics(Collector):
    """The metrics of one answer."""

    def __init__(self) -> None:
        self._families: dict[str, Metric] = {}

    def gauge(self, name: str, text: str, value: float, **labels: str) -> None:
        """Add a value that rises and falls."""
        self.family(GaugeMetricFamily, name, text, labels).add_metric([*labels.values()], value)

    def counter(self, name: str, text: str, value: float, **labels: str) -> None:
        """Add a value that only rises."""
        self.family(CounterMetricFamily, name, text, labels).add_metric([*labels.values()], value)

    def family(self, kind: type[M], name: str, text: str, labels: Iterable[str]) -> M:
        """Return the metrics of a name, which differ in their labels."""
        if name not in self._families:
            self._families[name] = kind(f"groupqueue_{name}", text, labels=[*labels])
        return cast("M", self._families[name])

    def collect(self) -> Iterable[Metric]:
        return self._families.values()

    @property
    def text(self) -> str:
        """All of them as Prometheus reads them."""
        return generate_latest(self).decode()
