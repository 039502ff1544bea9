"""What have the handlers of this process done for one queue since that was last told?"""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Sequence

from groupqueue.core.histogram import TopicStats, bin_durations


class HandlerMetrics:
    """Collects how long handlers took, at next to no cost for them, and adds it up."""

    def __init__(self) -> None:
        self.handled: defaultdict[str, list[float]] = defaultdict(list)
        """By topic, how many seconds each message took that was handled; from any thread."""
        self.failed: defaultdict[str, list[float]] = defaultdict(list)
        """The same of attempts that failed."""
        self._figures: defaultdict[str, TopicStats] = defaultdict(TopicStats)
        self._adding = threading.Lock()

    def add_up(self) -> None:
        """Turn the lists into figures, so that they stay short."""
        with self._adding:
            for outcome, ended in (("handled", self.handled), ("failed", self.failed)):
                for topic, seconds in list(ended.items()):
                    taken = seconds[:]
                    del seconds[: len(taken)]  # handlers may have added to it since
                    if taken:
                        self._figures[topic].update(bin_durations(taken))
                        self._figures[topic][outcome] += len(taken)

    def take(self) -> Sequence[tuple[str, TopicStats]]:
        """Return the figures since the last time, by topic."""
        self.add_up()
        with self._adding:
            taken, self._figures = self._figures, defaultdict(TopicStats)
        return list(taken.items())
