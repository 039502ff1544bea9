"""Schedule fetches across the queues and shards of a worker process.

A fetch settles finished leases and claims new ones in a single call. While Redis runs it, the
leases from the previous fetch are decoded and dispatched, and handler results are collected.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence

from groupqueue.worker.dispatch.shard_client import Claim, FetchLimits, ShardClient, ShardRecovery
from groupqueue.worker.dispatch.shard_rotation import ShardRotation
from groupqueue.worker.in_flight import InFlight

# If a fetch takes this long to fail, the server is considered unresponsive.
HUNG_SERVER_SECONDS = 1.0


class Fetcher:
    """Fetches from all queues of a process. Only `close` may be called from another thread."""

    def __init__(
        self,
        rotations: Sequence[ShardRotation],
        *,
        demand: Callable[[], FetchLimits],
        wanted: Callable[[], int],
        on_claimed: Callable[[int], None],
        dispatch: Callable[[InFlight], None],
        on_dispatched: Callable[[ShardClient, int], None],
        while_waiting: Callable[[], None] | None,
        on_recovered: Callable[[ShardClient], None],
    ) -> None:
        """Initialise the fetcher.

        Args:
            rotations: The shard rotation of each queue.
            demand: Returns the limits for the next fetch.
            wanted: Returns the number of groups to claim, without the other limits.
            on_claimed: Called with the number of leases that a fetch claimed.
            dispatch: Called with each claimed lease.
            on_dispatched: Called with the shard and the lease count after a fetch is dispatched.
            while_waiting: Called while Redis runs a fetch. If None, the leases of each fetch are
                dispatched before the next one starts.
            on_recovered: Called when an unavailable shard responds again.
        """
        self._rotations = list(rotations)
        self._has_claimed = True
        self.fetched_at = 0.0
        """The monotonic time at which the last fetch completed."""
        self._demand = demand
        self._wanted = wanted
        self._on_claimed = on_claimed
        self._dispatch = dispatch
        self._on_dispatched = on_dispatched
        self._while_waiting = while_waiting
        self._on_recovered = on_recovered
        self._fetch_lock = threading.Lock()
        self._pending_claims: list[Claim] = []
        """Claimed leases that haven't been dispatched yet, all from the same shard."""
        self._claimed_from: ShardClient | None = None

    def close(self, seconds: float) -> None:
        """Prevent further fetches, waiting up to `seconds` for one in progress.

        This blocks the dispatcher permanently, so call it only when the process is about to exit.
        """
        self._fetch_lock.acquire(timeout=seconds)

    def fetch(self) -> bool:
        """Fetch from each shard that has pending work. Return whether any fetch was made."""
        has_fetched = False
        now = time.monotonic()
        if self._has_claimed:
            # Rotate the queues so that they share the capacity fairly.
            self._rotations.append(self._rotations.pop(0))
            self._has_claimed = False
        for rotation in self._rotations:
            if len(rotation.clients) == 1:
                has_fetched |= self._fetch_if_needed(
                    rotation, rotation.clients[0], now, may_claim=True
                )
                continue
            for client, may_claim in rotation.candidates(now, has_capacity=self._wanted() > 0):
                has_fetched |= self._fetch_if_needed(rotation, client, now, may_claim=may_claim)
        return has_fetched

    @property
    def pending_count(self) -> int:
        """The number of leases that have been claimed but not dispatched."""
        return len(self._pending_claims)

    def measure_pending(self) -> float:
        """Return the size of the undispatched leases. See `ShardClient.measure_last_claim`."""
        client = self._claimed_from
        return client.measure_last_claim() if client and self._pending_claims else 0

    def claim_more(self, rotation: ShardRotation, demand: FetchLimits) -> bool:
        """Claim more leases from one of a queue's shards. Return whether any shard had work."""
        for client in sorted(rotation.active, key=lambda client: client.requested_at):
            now = time.monotonic()
            if client.next_due <= now and client.is_ready(now):
                self._fetch_from(client, may_claim=True, demand=demand)
                if client.is_unavailable:
                    self._start_recovery(rotation, client, now)
                if self._pending_claims:
                    if not self._while_waiting:
                        self.dispatch_claimed()
                    return True
        return False

    def dispatch_claimed(self) -> bool:
        """Dispatch the leases from the last fetch. Return whether there were any."""
        claims, self._pending_claims = self._pending_claims, []
        for claim in claims:
            self._dispatch(claim())
        if claims and self._claimed_from:
            self._on_dispatched(self._claimed_from, len(claims))
        return bool(claims)

    def _fetch_if_needed(
        self, rotation: ShardRotation, client: ShardClient, now: float, *, may_claim: bool
    ) -> bool:
        # If all threads are busy, a fetch that claims nothing passes the wake-up signal on.
        is_needed = (
            client.finished or client.has_wakeup or (client.next_due <= now and self._wanted())
        )
        if not is_needed or not client.is_ready(now):
            return False
        self._fetch_from(client, may_claim=may_claim)
        if client.is_unavailable:
            self._start_recovery(rotation, client, now)
        elif not self._while_waiting:
            self.dispatch_claimed()
        return True

    def _start_recovery(self, rotation: ShardRotation, client: ShardClient, sent_at: float) -> None:
        unavailable = [client]
        if self.fetched_at - sent_at >= HUNG_SERVER_SECONDS:
            # Other shards may be on the same unresponsive server, and would each time out too.
            unavailable += [other for other in rotation.active if not other.is_unavailable]
        for affected in unavailable:
            affected.is_unavailable = True
            ShardRecovery(affected, self._on_recovered).start()

    def _fetch_from(
        self, client: ShardClient, *, may_claim: bool, demand: FetchLimits | None = None
    ) -> None:
        if self._claimed_from is not client:
            self.dispatch_claimed()  # The next server may be slow to respond.
        with self._fetch_lock:
            # Settling needs a round trip anyway, so claim new messages in the same call.
            demand = demand or self._demand()
            fetch = client.start_fetch(demand if may_claim else demand._replace(groups=0))
            if self._while_waiting:
                self.dispatch_claimed()
                self._while_waiting()
            claims = fetch.result()
        self.fetched_at = time.monotonic()
        self._on_claimed(len(claims))
        self._has_claimed |= bool(claims)
        self._pending_claims += claims
        self._claimed_from = client
