"""Collect handler durations and counts between heartbeats."""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Sequence

from groupqueue.core.topic_statistics import TopicStats, bin_durations


class HandlerMetrics:
    """Collects handler durations for one queue. Recording a duration only appends to a list."""

    def __init__(self) -> None:
        self.handled: defaultdict[str, list[float]] = defaultdict(list)
        """The durations of successful handler calls in seconds, by topic.

        There is one entry per message. Any thread may append to the lists.
        """
        self.failed: defaultdict[str, list[float]] = defaultdict(list)
        """The durations of failed attempts in seconds, by topic."""
        self.declined: defaultdict[str, list[float]] = defaultdict(list)
        """The durations of calls that raised an expected error in seconds, by topic."""
        self._stats: defaultdict[str, TopicStats] = defaultdict(TopicStats)
        self._lock = threading.Lock()

    def aggregate(self) -> None:
        """Move the recorded durations into histograms to keep the lists short."""
        with self._lock:
            self._move_to_histograms("handled", self.handled)
            self._move_to_histograms("failed", self.failed)
            self._move_to_histograms("declined", self.declined)

    def take(self) -> Sequence[tuple[str, TopicStats]]:
        """Return the statistics for each topic and reset them."""
        self.aggregate()
        with self._lock:
            snapshot = self._stats
            self._stats = defaultdict(TopicStats)
        return list(snapshot.items())

    def _move_to_histograms(self, outcome: str, durations_by_topic: dict[str, list[float]]) -> None:
        # Handlers add topics and durations without the lock, so work on copies, and delete only
        # the durations that were copied.
        for topic, durations in list(durations_by_topic.items()):
            snapshot = durations.copy()
            del durations[: len(snapshot)]
            if snapshot:
                self._stats[topic].update(bin_durations(snapshot))
                self._stats[topic][outcome] += len(snapshot)
