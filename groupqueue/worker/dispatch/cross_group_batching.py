"""Build batches for `across_groups` handlers, and split the batches that fail.

Claims cannot filter by topic, so filling a batch also claims leases for other handlers. Those
leases are queued in claim order until a thread is free.
"""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass

from groupqueue.core.calls.worker import MAX_LEASED_BYTES
from groupqueue.middleware import partition_key
from groupqueue.worker.call import HandlerCall
from groupqueue.worker.leases import WAITING, OwnedLease, Source

# The maximum number of waiting calls, and of groups claimed per fetch, while filling a batch.
MAX_WAITING_CALLS = 64
# The number of groups to claim for each lease that the previous fetch added to a batch. This limits
# how many unrelated groups are claimed when the topic is rare.
CLAIM_GROWTH = 8
# Leases that haven't started after this long are released for other workers.
MAX_WAIT_SECONDS = 1.0


@dataclass(slots=True)
class _Call:
    leases: list[OwnedLease]
    release_at: float = math.inf
    is_split: bool = False
    messages: int = 0
    size_bytes: int = 0


def is_mixable(owned: OwnedLease) -> bool:
    """Return whether a prepared lease may share a handler call with those of other groups."""
    if owned.batch_size == 1 or owned.handler is None or not owned.handler.across_groups:
        return False
    return owned.lease.deliveries == 1 and not owned.lease.is_alone


class CrossGroupBatcher:
    """A queue of handler calls that haven't started. Performs no I/O, and isn't thread-safe."""

    def __init__(self) -> None:
        self.waiting: deque[_Call] = deque()
        self.queue = ""
        """The queue to gather more leases from, or an empty string when not gathering."""
        self.room = self.remaining_bytes = 0
        """The remaining capacity of the batch, in messages and in bytes."""
        self._open: dict[Hashable, _Call] = {}
        self._gathered: dict[tuple[Source, bytes], tuple[_Call, OwnedLease]] = {}
        self._added_count = 0

    def take_replaced(self, owned: OwnedLease) -> list[OwnedLease]:
        """Remove and return the group's earlier lease, if it is in a batch that is being filled.

        That lease has ended, for example by `Queue.release()`, so the batch would repeat messages.
        """
        call, earlier = self._gathered.pop((owned.source, owned.lease.key), (None, owned))
        if call is None or earlier not in call.leases:
            return []
        call.leases.remove(earlier)
        call.messages -= len(earlier.deliveries)
        if not call.leases:
            self.waiting = deque(other for other in self.waiting if other is not call)
            self._open = {key: other for key, other in self._open.items() if other is not call}
        return [earlier] if earlier.state is WAITING else []

    def add(self, owned: OwnedLease) -> None:
        """Queue a prepared lease, adding it to a cross-group batch if possible."""
        config, lease, messages = owned.source.queue, owned.lease, len(owned.deliveries)
        if not is_mixable(owned):
            single = self._new_call()
            single.leases.append(owned)
            if owned.handler and owned.handler.policy_for(config.policy).is_poison(1):
                # Release it now, because losing the host would make it reach its crash limit.
                single.release_at = 0.0
            return
        if not self.queue:
            self.queue = config.name
            self.room, self.remaining_bytes = owned.batch_size, MAX_LEASED_BYTES
        size_bytes = len(lease.payload) + sum(map(len, lease.rest))
        headers = owned.deliveries[0].headers
        partition = partition_key(config.middleware, headers) if config.middleware else ()
        key = config.name, owned.handler, partition
        call = self._open.get(key)
        if (
            call is None
            or call.messages + messages > owned.batch_size
            or call.size_bytes >= MAX_LEASED_BYTES
        ):
            call = self._open[key] = self._new_call()
        call.leases.append(owned)
        self._gathered[owned.source, lease.key] = call, owned
        call.messages += messages
        call.size_bytes += size_bytes
        self.room -= messages
        self.remaining_bytes -= size_bytes
        self._added_count += 1

    @property
    def has_room(self) -> bool:
        """Whether more leases may be claimed to fill the waiting batches."""
        return self.room > 0 and self.remaining_bytes > 0 and len(self.waiting) < MAX_WAITING_CALLS

    def next_claim(self, claimed: Sequence[OwnedLease]) -> int:
        """Return how many more groups to claim for the waiting batches.

        `claimed` are the leases that haven't been planned yet. If the result is 0, plan them and
        ask again, or stop if there are none.
        """
        if not self.has_room or (claimed and not self._may_claim_ahead(claimed)):
            return 0
        added_count, self._added_count = self._added_count or len(claimed), 0
        return min(self.room - len(claimed), CLAIM_GROWTH * added_count, MAX_WAITING_CALLS)

    def _may_claim_ahead(self, claimed: Sequence[OwnedLease]) -> bool:
        """Return whether the unplanned leases can't fill the batch, and are likely to join it."""
        if any(owned.lease.rest or owned.claim_size == 1 for owned in claimed):  # They may grow.
            return False
        size_bytes = sum(len(owned.lease.payload) for owned in claimed)
        if not self.queue or len(claimed) >= self.room or size_bytes >= self.remaining_bytes:
            return False
        return len(self.waiting) == 1 and len(self.waiting[0].leases) >= len(claimed) // 2

    def stop_gathering(self) -> None:
        """Stop adding leases to the waiting batches."""
        self.queue, self._added_count = "", 0
        if self._open:
            # Restart the timeout, so that slow fetches don't cause the batch to be released.
            for call in self.waiting:
                if call.release_at:
                    call.release_at = max(call.release_at, time.monotonic() + MAX_WAIT_SECONDS)
        self._open.clear()
        self._gathered.clear()

    @property
    def is_next_mixable(self) -> bool:
        """Whether the next waiting call is a cross-group batch."""
        return is_mixable(self.waiting[0].leases[0])

    def take(self) -> HandlerCall:
        """Remove and return the next handler call."""
        waiting = self.waiting.popleft()
        call = HandlerCall.of(waiting.leases)
        call.is_split = waiting.is_split
        return call

    def take_overdue(self, now: float) -> list[OwnedLease]:
        """Remove and return the leases that have waited too long."""
        return self._take_leases(lambda call: call.release_at <= now)

    def take_all(self, *, keep_splits: bool) -> list[OwnedLease]:
        """Remove and return the waiting leases.

        If `keep_splits` is true, batches that were split off a failed batch stay in the queue.
        """
        return self._take_leases(lambda call: not (keep_splits and call.is_split))

    def split(self, leases: Sequence[OwnedLease]) -> None:
        """Put the leases of a failed batch first in the queue, as two smaller batches.

        These never time out. If released, their leases would form the same failing batch again.
        """
        middle = len(leases) // 2
        halves = list(leases[middle:]), list(leases[:middle])
        self.waiting.extendleft(_Call(half, is_split=True) for half in halves if half)

    def _take_leases(self, is_taken: Callable[[_Call], bool]) -> list[OwnedLease]:
        leases = [owned for call in self.waiting if is_taken(call) for owned in call.leases]
        if leases:
            self.waiting = deque(call for call in self.waiting if not is_taken(call))
        return leases

    def _new_call(self) -> _Call:
        self.waiting.append(_Call([], time.monotonic() + MAX_WAIT_SECONDS))
        return self.waiting[-1]
