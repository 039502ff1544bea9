"""Choose which shards a worker watches, to limit the polling load of a large fleet.

A worker listens for wake-up signals on the shards that it watches and rarely polls the others. It
picks enough random shards for each to be watched by about WATCHERS_PER_SHARD peers. Peers are live
workers in the same state: all busy, or all idle with the same --min-priority. The last few idle
workers therefore watch every shard.
"""

from __future__ import annotations

import math
import random

# The probability that a shard has no watcher is below e ** -8, or about 1 in 3,000.
WATCHERS_PER_SHARD = 8


class ShardAssignment:
    """The shards of a queue that one worker watches. Initially this is all of them."""

    def __init__(self, shards: int) -> None:
        self.shards = shards
        self.order = random.sample(range(shards), shards)
        """All shards in random order. The watched shards are a prefix of this list."""
        self.watched = frozenset(self.order)
        self._cursor = 0

    def rebalance(self, peers: int) -> None:
        """Adjust how many shards this worker watches.

        `peers` is the number of workers that share the shards, including this one.
        """
        count = math.ceil(WATCHERS_PER_SHARD * self.shards / max(peers, 1))
        self.watched = frozenset(self.order[:count])

    def poll_seconds(self, shard: int, base_seconds: float) -> float:
        """Return how many seconds to wait before polling an empty shard again.

        The delay is longer for shards that the worker doesn't watch. Together, those shards get
        about as many polls as one watched shard.
        """
        if shard in self.watched:
            return base_seconds
        unwatched = self.shards - len(self.watched)
        return base_seconds * unwatched * (0.5 + random.random())  # noqa: S311 - jitter

    def next_heartbeat_shards(self) -> set[int]:
        """Return the next shards to send a heartbeat to, in round-robin order.

        The number of shards returned equals the number that the worker watches.
        """
        first = self._cursor
        self._cursor += len(self.watched)
        return {self.order[index % self.shards] for index in range(first, self._cursor)}
