"""Choose the order in which to fetch from queues and their shards, so that none is starved.

A fetch settles finished leases and claims new ones in a single call.

A shard is *active* while the queue uses it, and *retired* once the number of shards has been
reduced. In a large fleet, a worker only *watches* some of the active shards: it listens for their
wake-up signals, and rarely polls the others. See `shard_assignment`.
"""

from __future__ import annotations

import logging
import random
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from operator import attrgetter

from groupqueue.core.calls.worker import Heartbeat
from groupqueue.worker.dispatch.shard_assignment import ShardAssignment
from groupqueue.worker.dispatch.shard_client import POLL_NOW, ShardClient, ShardRecovery

log = logging.getLogger("groupqueue.worker")

# Claiming from the shard being settled saves a round trip. Other shards wait at most this long.
SHARD_AFFINITY_SECONDS = 0.05
# A busy worker doesn't listen for wake-up signals, so it polls its watched shards this often.
BUSY_POLL_SECONDS = 0.25
# How long a worker advertises a backlog to its peers: two heartbeats.
BACKLOG_REPORT_SECONDS = 11.0
# If a fetch takes this long to fail, the server is considered unresponsive.
HUNG_SERVER_SECONDS = 1.0

_REQUESTED_AT = attrgetter("requested_at")


class Fetcher:
    """Yields the shards that need a fetch, and recovers those whose fetch got no reply.

    The caller fetches from each shard before asking for the next.
    """

    def __init__(
        self, rotations: Sequence[ShardRotation], on_recovered: Callable[[ShardClient], None]
    ) -> None:
        self._rotations = list(rotations)
        self._on_recovered = on_recovered

    def rotate(self) -> None:
        """Move the first queue to the end, so that the queues share the capacity fairly."""
        self._rotations.append(self._rotations.pop(0))

    def iterate_due(self, count_claimable: Callable[[], int]) -> Iterator[tuple[ShardClient, bool]]:
        """Yield `(client, may_claim)` for each shard with pending work.

        `count_claimable` returns the number of groups that the process could claim.
        """
        now = time.monotonic()
        for rotation in self._rotations:
            candidates: Iterable[tuple[ShardClient, bool]]
            if len(rotation.clients) == 1:
                candidates = [(rotation.clients[0], True)]
            else:
                candidates = rotation.candidates(now, has_capacity=count_claimable() > 0)
            for client, may_claim in candidates:
                needs_fetch = (
                    # There are leases to settle.
                    client.source.finished
                    # If all threads are busy, the fetch passes the signal on to another worker.
                    or client.has_wakeup
                    # A poll is due, and the process has room for what it finds.
                    or (client.next_due <= now and count_claimable() > 0)
                )
                if needs_fetch and client.is_ready(now):
                    yield client, may_claim
                    if client.is_unavailable:  # The caller's fetch got no reply.
                        self.recover(rotation, client, now)

    def recover(self, rotation: ShardRotation, client: ShardClient, sent_at: float) -> None:
        """Reconnect in the background to a shard whose fetch got no reply."""
        unavailable = [client]
        if time.monotonic() - sent_at >= HUNG_SERVER_SECONDS:
            # Other shards may be on the same unresponsive server, and would each time out too.
            unavailable += [other for other in rotation.active if not other.is_unavailable]
        for affected in unavailable:
            affected.is_unavailable = True
            ShardRecovery(affected, self._on_recovered).start()


class ShardRotation:
    """Chooses which of a queue's shards to fetch from next.

    Only the dispatcher thread uses this class, except for the methods that serve heartbeats.
    """

    def __init__(self, first: ShardClient) -> None:
        self.config = first.config
        self.clients = [first]
        """Indexed by shard. Retired shards are kept because they may have leases to settle."""
        self.active = [first]
        """The clients of the shards that are in use."""
        self.assignment = first.assignment
        self._watched = self.assignment.watched
        """The watched shards at the last `sync_layout`. Heartbeats replace the assignment's set."""
        self._affinity_until = 0.0
        """Until this monotonic time, a fetch that settles also claims, whatever else is due."""
        self._resize(self.config.shards.layout.in_use)

    def sync_layout(self) -> None:
        """Add or retire shards to match the shard layout, and poll newly watched shards."""
        shards = self.config.shards.layout.in_use
        if shards != len(self.active):
            self._resize(shards)
            log.info(
                "Queue %r now uses %s",
                self.config.name,
                "1 shard" if shards == 1 else f"{shards} shards",
                extra={"action": "shards_changed", "queue": self.config.name, "shards": shards},
            )
        watched = self.assignment.watched  # Read it once, because a heartbeat may replace it.
        if watched is not self._watched:
            for shard in watched - self._watched:
                self.clients[shard].next_due = POLL_NOW
            self._watched = watched

    def candidates(self, now: float, *, has_capacity: bool) -> Iterator[tuple[ShardClient, bool]]:
        """Yield `(client, may_claim)` for each shard that may need a fetch.

        Shards with leases to settle come first. If a newly claimed message crashed the process
        before those leases were settled, their finished messages would be delivered again.
        """
        settling = [client for client in self.clients if client.source.finished]
        # A fetch that settles normally claims too, so a busy shard could keep all the capacity.
        # From time to time, only settle, and let the shard that has waited longest claim first.
        should_switch = False
        if settling and has_capacity and now >= self._affinity_until:
            self._affinity_until = now + SHARD_AFFINITY_SECONDS
            self.schedule_polls(now)
            should_switch = any(not client.source.finished for client in self._due_clients(now))
        # In both loops, the shard that has waited longest for a claim comes first.
        for client in sorted(settling, key=_REQUESTED_AT):
            is_active = client.shard < len(self.active)
            yield client, is_active and not should_switch
        for client in sorted(self._due_clients(now), key=_REQUESTED_AT):
            has_had_turn = not should_switch and client in settling
            if not has_had_turn:
                yield client, True

    def schedule_polls(self, now: float) -> None:
        """Poll the watched shards that have no listener and haven't been claimed from lately."""
        for shard in self._watched:
            client = self.clients[shard]
            if not client.is_listening and now - client.requested_at >= BUSY_POLL_SECONDS:
                client.next_due = POLL_NOW

    def get_peer_fields(self, *, is_idle: bool) -> dict[str, str | int]:
        """Return the fields that the heartbeat on shard 0 shares with other workers.

        Workers with the same "peer" value divide the shards between them. "behind" names a shard
        with a backlog, for other workers to poll. See sample_peers in lua/worker/_registry.lua.
        """
        if len(self.active) == 1:
            return {}
        since = time.monotonic() - BACKLOG_REPORT_SECONDS
        behind = [
            client.shard
            for client in self.active
            if client.has_backlog and client.requested_at > since
        ]
        return {
            "peer": f"{'idle' if is_idle else 'busy'} {self.clients[0].min_priority}",
            "behind": random.choice(behind) if behind else "",  # noqa: S311 - not cryptographic
        }

    def update_from_heartbeat(self, reply: Heartbeat) -> list[ShardClient]:
        """Update the watched shards from shard 0's heartbeat reply.

        Return the shards for which the reply reports a backlog that this worker didn't know about.
        """
        self.assignment.rebalance(reply.peers)
        return [
            client
            for client in self.active
            if client.shard in reply.behind and not client.has_backlog
        ]

    def _due_clients(self, now: float) -> list[ShardClient]:
        return [client for client in self.active if client.next_due <= now and client.is_ready(now)]

    def _resize(self, shards: int) -> None:
        """Make the first `shards` shards active, creating any clients that are missing."""
        if shards == len(self.active):
            return
        for shard in range(len(self.clients), shards):
            self.clients.append(self.clients[0].for_shard(shard))
        self.assignment = ShardAssignment(shards)
        self._watched = self.assignment.watched
        for position, shard in enumerate(self.assignment.order):
            client = self.clients[shard]
            client.assignment = self.assignment
            # These negative times sort the shards in the assignment's random order, so workers that
            # start together begin on different shards.
            client.requested_at = position - shards
            # Fetch from every shard even if all threads are busy: readiness probes depend on it.
            client.record_wakeup()
            client.is_drained = False
        self.active = self.clients[:shards]
