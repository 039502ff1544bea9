"""Which queue gets a turn, and what does a worker process do while the server is at it?

A turn settles what is finished and claims what can be handled next. While the server works on one,
the leases of the turn before are decoded and begun, and what handlers finish is taken in.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence

from groupqueue.worker.dispatch.shard_client import Claim, Demand, ShardClient, ShardRecovery
from groupqueue.worker.dispatch.shard_rotation import ShardRotation
from groupqueue.worker.in_flight import InFlight

# A turn that fails after so long has met a server that hangs.
HANGING_SECONDS = 1.0


class Fetcher:
    """The turns of all queues of a process; used by the pump's thread, but for `close`."""

    def __init__(
        self,
        rounds: Sequence[ShardRotation],
        *,
        demand: Callable[[], Demand],
        wanted: Callable[[], int],
        claimed: Callable[[int], None],
        begin: Callable[[InFlight], None],
        meanwhile: Callable[[], None] | None,
        on_back: Callable[[ShardClient], None],
    ) -> None:
        """`demand` says what may be claimed now, `wanted` only how many groups; `claimed` is told
        how many leases were, and `begin` is given each. `meanwhile` is called while the server
        works on a turn; without it each turn's leases are begun before the next turn. `on_back` is
        told of a shard whose server answers again."""
        self._rounds = list(rounds)
        self._has_claimed = True
        self.made_at = 0.0
        """When the last turn was answered, monotonic."""
        self._demand = demand
        self._wanted = wanted
        self._claimed = claimed
        self._begin = begin
        self._meanwhile = meanwhile
        self._on_back = on_back
        self._under_way = threading.Lock()
        self._to_begin: list[Claim] = []
        """Leases that nothing has been done with yet, all from one shard."""
        self._claimed_from: ShardClient | None = None

    def close(self, seconds: float) -> None:
        """Let no turn begin any more; wait so long, at most, for one that is under way.

        For a thread that ends the process: the pump stands still from now on.
        """
        self._under_way.acquire(timeout=seconds)

    def make(self) -> bool:
        """Give each shard a turn that has something to settle or to claim; say if one had."""
        has_turned = False
        now = time.monotonic()
        if self._has_claimed:
            # The queue that was served first last time is served last this time.
            self._rounds.append(self._rounds.pop(0))
            self._has_claimed = False
        for queue in self._rounds:
            if len(queue.clients) == 1:
                has_turned |= self._offer(queue, queue.clients[0], now, may_claim=True)
                continue
            for client, may_claim in queue.candidates(now, has_capacity=self._wanted() > 0):
                has_turned |= self._offer(queue, client, now, may_claim=may_claim)
        return has_turned

    def begin_claimed(self) -> bool:
        """Begin with the leases of the last turn; say if there were any."""
        claims, self._to_begin = self._to_begin, []
        for claim in claims:
            self._begin(claim())
        return bool(claims)

    def _offer(
        self, queue: ShardRotation, client: ShardClient, now: float, *, may_claim: bool
    ) -> bool:
        """Make a turn if the shard needs one; say if it did."""
        # A hint that comes while all threads are busy is passed on by a turn without claims.
        is_needed = (
            client.finished or client.has_wakeup or (client.next_due <= now and self._wanted())
        )
        if not is_needed or not client.is_ready(now):
            return False
        self._make_one(client, may_claim=may_claim)
        if client.is_away:
            doubted = [client]
            if self.made_at - now >= HANGING_SECONDS:
                # Other shards may be on that server, and each would keep this thread as long.
                doubted += [other for other in queue.active if not other.is_away]
            for each in doubted:
                each.is_away = True
                ShardRecovery(each, self._on_back).start()
        return True

    def _make_one(self, client: ShardClient, *, may_claim: bool) -> None:
        if self._claimed_from is not client:
            self.begin_claimed()  # another server may keep this thread waiting
        with self._under_way:
            # Something to settle takes a turn anyway: claim with it what may have come.
            demand = self._demand()
            turn = client.start_fetch(demand if may_claim else demand._replace(groups=0))
            if self._meanwhile:
                self.begin_claimed()
                self._meanwhile()
            claims = turn.result()
        self.made_at = time.monotonic()
        self._claimed(len(claims))
        self._has_claimed |= bool(claims)
        self._to_begin += claims
        self._claimed_from = client
        if not self._meanwhile:
            self.begin_claimed()
