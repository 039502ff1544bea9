"""In which order do the shards of a queue get their turns, so that none waits for another?"""

from __future__ import annotations

import logging
import random
import time
from collections.abc import Iterator
from operator import attrgetter

from groupqueue.core.calls import Heartbeat
from groupqueue.worker.dispatch.shard_assignment import Watch
from groupqueue.worker.dispatch.shard_client import Source

log = logging.getLogger("groupqueue.worker")

# Claiming where there is something to settle saves a turn. For so long other shards may wait.
STAY_SECONDS = 0.05
# A worker that one shard keeps busy waits for no hints. It looks at those it watches this often.
GLANCE_SECONDS = 0.25
# For so long a worker tells the others of a backlog that it has seen: for two heartbeats.
NEWS_SECONDS = 11.0

_ASKED_AT = attrgetter("asked_at")


class Round:
    """The shards of one queue; used by the pump's thread, but for `news` and `hear`."""

    def __init__(self, first: Source) -> None:
        self.config = first.config
        self.sources = [first]
        """By shard. One that is out of use stays: it may have leases to settle."""
        self.served = [first]
        """Those that are claimed from."""
        self.watch = first.watch
        self._watched = self.watch.watched
        self._stays_until = 0.0
        self._serve(self.config.shards.layout.in_use)

    def follow(self) -> None:
        """Take on or drop shards as the layout says; look at those that are newly watched."""
        if (shards := self.config.shards.layout.in_use) != len(self.served):
            self._serve(shards)
            log.info(
                "queue %r is served in %s from now on",
                self.config.name,
                "1 shard" if shards == 1 else f"{shards} shards",
                extra={"action": "shards_changed", "queue": self.config.name, "shards": shards},
            )
        if (watched := self.watch.watched) is not self._watched:
            for shard in watched - self._watched:
                self.sources[shard].next_due = 0.0
            self._watched = watched

    def candidates(self, now: float, *, has_room: bool) -> Iterator[tuple[Source, bool]]:
        """Yield the shards that may need a turn, each with whether that turn may claim.

        Settlements come first: a crash of what is claimed must not cost what is finished.
        """
        settling = [source for source in self.sources if source.finished]
        moves_on = False
        if settling and has_room and now >= self._stays_until:
            self._stays_until = now + STAY_SECONDS
            self._glance(now)
            moves_on = any(not source.finished for source in self._due(now))
        for source in sorted(settling, key=_ASKED_AT):
            yield source, not moves_on and source.shard < len(self.served)
        for source in sorted(self._due(now), key=_ASKED_AT):
            if moves_on or source not in settling:
                yield source, True

    def news(self, *, is_idle: bool) -> dict[str, str | int]:
        """Return what a heartbeat in shard 0 tells other workers.

        See fleet_of in lua/worker/_registry.lua.
        """
        if len(self.served) == 1:
            return {}
        since = time.monotonic() - NEWS_SECONDS
        behind = [each.shard for each in self.served if each.is_behind and each.asked_at > since]
        return {
            "peer": f"{'idle' if is_idle else 'busy'} {self.sources[0].min_priority}",
            "behind": random.choice(behind) if behind else "",  # noqa: S311 - no secret
        }

    def hear(self, answer: Heartbeat) -> list[Source]:
        """Take in what shard 0 says of other workers; return the shards that are worth a look."""
        self.watch.share_with(answer.peers)
        return [each for each in self.served if each.shard in answer.behind and not each.is_behind]

    def _due(self, now: float) -> list[Source]:
        return [each for each in self.served if each.next_due <= now and each.is_ready(now)]

    def _glance(self, now: float) -> None:
        for shard in self._watched:
            source = self.sources[shard]
            if not source.is_listening and now - source.asked_at >= GLANCE_SECONDS:
                source.next_due = 0.0

    def _serve(self, shards: int) -> None:
        if shards == len(self.served):
            return
        self.sources += map(self.sources[0].beside, range(len(self.sources), shards))
        self.watch = Watch(shards)
        self._watched = self.watch.watched
        for place, shard in enumerate(self.watch.order):
            source = self.sources[shard]
            # Workers that start together begin with different shards.
            source.watch, source.asked_at = self.watch, place - shards
            # Each gets a turn even if all threads are busy: probes ask whether it is reached.
            source.next_due, source.is_hinted, source.is_exhausted = 0.0, True, False
        self.served = self.sources[:shards]
