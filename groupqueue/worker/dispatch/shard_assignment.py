"""Which shards does a worker watch, so that a large fleet costs little and misses nothing?

A worker waits for hints on the shards that it watches, and looks at the others seldom. It watches
so many, chosen by chance, that it and its peers come to WATCHERS for each shard. Peers are the
living workers in the same state: all busy, or all idle with the same --min-priority. So the last
idle workers of a fleet watch every shard.
"""

from __future__ import annotations

import math
import random

# Chance leaves a shard without any in fewer than 1 of e ** WATCHERS cases, which is 3,000.
WATCHERS = 8


class ShardAssignment:
    """One worker's part in watching the shards of a queue; at first it watches all."""

    def __init__(self, shards: int) -> None:
        self.shards = shards
        self.order = random.sample(range(shards), shards)
        """All shards; the first ones are watched."""
        self.watched = frozenset(self.order)
        self._visits = 0

    def share_with(self, peers: int) -> None:
        """Watch this worker's part; `peers` counts it, too."""
        self.watched = frozenset(self.order[: math.ceil(WATCHERS * self.shards / max(peers, 1))])

    def rest_seconds(self, shard: int, usual_seconds: float) -> float:
        """Return how long an empty shard is left alone. All that are not watched cost as many
        looks together as one that is."""
        if shard in self.watched:
            return usual_seconds
        others = self.shards - len(self.watched)
        return usual_seconds * others * (0.5 + random.random())  # noqa: S311 - jitter

    def next_heartbeat_shards(self) -> set[int]:
        """Return the shards for one heartbeat: as many as are watched, and all in turn."""
        first, self._visits = self._visits, self._visits + len(self.watched)
        return {self.order[visit % self.shards] for visit in range(first, self._visits)}
