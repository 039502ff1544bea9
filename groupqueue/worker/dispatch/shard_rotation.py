"""In which order do the shards of a queue get their turns, so that none waits for another?"""

from __future__ import annotations

import logging
import random
import time
from collections.abc import Iterator
from operator import attrgetter

from groupqueue.core.calls import Heartbeat
from groupqueue.worker.dispatch.shard_assignment import ShardAssignment
from groupqueue.worker.dispatch.shard_client import ShardClient

log = logging.getLogger("groupqueue.worker")

# Claiming where there is something to settle saves a turn. For so long other shards may wait.
STAY_SECONDS = 0.05
# A worker that one shard keeps busy waits for no hints. It looks at those it watches this often.
GLANCE_SECONDS = 0.25
# For so long a worker tells the others of a backlog that it has seen: for two heartbeats.
NEWS_SECONDS = 11.0

_ASKED_AT = attrgetter("asked_at")


class ShardRotation:
    """The shards of one queue; used by the pump's thread, but for `news` and `hear`."""

    def __init__(self, first: ShardClient) -> None:
        self.config = first.config
        self.clients = [first]
        """By shard. One that is out of use stays: it may have leases to settle."""
        self.active = [first]
        """Those that are claimed from."""
        self.assignment = first.assignment
        self._watched = self.assignment.watched
        self._stays_until = 0.0
        self._serve(self.config.shards.layout.in_use)

    def sync_layout(self) -> None:
        """Take on or drop shards as the layout says; look at those that are newly watched."""
        if (shards := self.config.shards.layout.in_use) != len(self.active):
            self._serve(shards)
            log.info(
                "queue %r is served in %s from now on",
                self.config.name,
                "1 shard" if shards == 1 else f"{shards} shards",
                extra={"action": "shards_changed", "queue": self.config.name, "shards": shards},
            )
        if (watched := self.assignment.watched) is not self._watched:
            for shard in watched - self._watched:
                self.clients[shard].next_due = 0.0
            self._watched = watched

    def candidates(self, now: float, *, has_capacity: bool) -> Iterator[tuple[ShardClient, bool]]:
        """Yield the shards that may need a turn, each with whether that turn may claim.

        Settlements come first: a crash of what is claimed must not cost what is finished.
        """
        settling = [client for client in self.clients if client.finished]
        moves_on = False
        if settling and has_capacity and now >= self._stays_until:
            self._stays_until = now + STAY_SECONDS
            self._glance(now)
            moves_on = any(not client.finished for client in self._due(now))
        for client in sorted(settling, key=_ASKED_AT):
            yield client, not moves_on and client.shard < len(self.active)
        for client in sorted(self._due(now), key=_ASKED_AT):
            if moves_on or client not in settling:
                yield client, True

    def get_peer_fields(self, *, is_idle: bool) -> dict[str, str | int]:
        """Return what a heartbeat in shard 0 tells other workers.

        See sample_peers in lua/worker/_registry.lua.
        """
        if len(self.active) == 1:
            return {}
        since = time.monotonic() - NEWS_SECONDS
        behind = [each.shard for each in self.active if each.is_behind and each.asked_at > since]
        return {
            "peer": f"{'idle' if is_idle else 'busy'} {self.clients[0].min_priority}",
            "behind": random.choice(behind) if behind else "",  # noqa: S311 - no secret
        }

    def update_from_heartbeat(self, answer: Heartbeat) -> list[ShardClient]:
        """Take in what shard 0 says of other workers; return the shards that are worth a look."""
        self.assignment.share_with(answer.peers)
        return [each for each in self.active if each.shard in answer.behind and not each.is_behind]

    def _due(self, now: float) -> list[ShardClient]:
        return [each for each in self.active if each.next_due <= now and each.is_ready(now)]

    def _glance(self, now: float) -> None:
        for shard in self._watched:
            client = self.clients[shard]
            if not client.is_listening and now - client.asked_at >= GLANCE_SECONDS:
                client.next_due = 0.0

    def _serve(self, shards: int) -> None:
        if shards == len(self.active):
            return
        self.clients += map(self.clients[0].beside, range(len(self.clients), shards))
        self.assignment = ShardAssignment(shards)
        self._watched = self.assignment.watched
        for place, shard in enumerate(self.assignment.order):
            client = self.clients[shard]
            # Workers that start together begin with different shards.
            client.assignment, client.asked_at = self.assignment, place - shards
            # Each gets a turn even if all threads are busy: probes ask whether it is reached.
            client.next_due, client.has_wakeup, client.is_exhausted = 0.0, True, False
        self.active = self.clients[:shards]
