"""Build batches for `across_groups` handlers, and split the batches that fail.

The first lease for such a handler opens a batch and starts *gathering*: the dispatcher claims as
many groups as `next_claim` asks for, the planner passes their leases to `add`, and this repeats
until the batch is full or nothing is due. After `stop_gathering`, the planner takes the calls.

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

_RELEASE_NOW = 0.0
"""A value of `_Call.release_at` for a call that is given back unless it can start at once."""


@dataclass(slots=True)
class _Call:
    """The leases of a handler call that is being filled or is waiting for a thread."""

    leases: list[OwnedLease]
    release_at: float = math.inf
    """The monotonic time at which to give the leases back if they are still waiting."""
    is_split: bool = False
    """Whether this is a part of a failed batch."""
    messages: int = 0
    size_bytes: int = 0


def is_mixable(owned: OwnedLease) -> bool:
    """Return whether a prepared lease may share a handler call with those of other groups."""
    if owned.batch_size == 1 or owned.handler is None or not owned.handler.across_groups:
        return False
    # A message that has failed or crashed before must not make other groups fail with it.
    return owned.lease.deliveries == 1 and not owned.lease.is_alone


class CrossGroupBatcher:
    """A queue of handler calls that haven't started. Performs no I/O, and isn't thread-safe."""

    def __init__(self) -> None:
        self.waiting: deque[_Call] = deque()
        self.gathering_from = ""
        """The name of the queue to claim more leases from, or an empty string if not gathering."""
        self.room = 0
        """The number of messages that may still be gathered."""
        self.remaining_bytes = 0
        self._open: dict[Hashable, _Call] = {}
        """The batch that is being filled for each queue, handler and partition."""
        self._gathered: dict[tuple[Source, bytes], tuple[_Call, OwnedLease]] = {}
        """The batch and the lease of each gathered group, by its shard and key."""
        self._added_count = 0
        """The number of leases that have joined a batch since the last claim."""

    def take_replaced(self, owned: OwnedLease) -> list[OwnedLease]:
        """Remove and return the group's earlier lease, if it is in a batch that is being filled.

        A group can only be claimed twice if its first lease has ended, for example through
        `Queue.release()`. With both leases, the batch would repeat messages.
        """
        gathered = self._gathered.pop((owned.source, owned.lease.key), None)
        if gathered is None:
            return []
        call, earlier = gathered
        if earlier not in call.leases:
            return []
        call.leases.remove(earlier)
        call.messages -= len(earlier.deliveries)
        if not call.leases:  # Discard the empty batch.
            self.waiting = deque(other for other in self.waiting if other is not call)
            self._open = {key: other for key, other in self._open.items() if other is not call}
        return [earlier] if earlier.state is WAITING else []

    def add(self, owned: OwnedLease) -> None:
        """Queue a prepared lease, adding it to a cross-group batch if possible."""
        if not is_mixable(owned):
            self._add_alone(owned)
            return
        if not self.gathering_from:  # Start gathering.
            self.gathering_from = owned.source.queue.name
            self.room = owned.batch_size
            self.remaining_bytes = MAX_LEASED_BYTES
        lease = owned.lease
        messages = len(owned.deliveries)
        size_bytes = len(lease.payload) + sum(map(len, lease.rest))

        call = self._find_batch(owned)
        call.leases.append(owned)
        call.messages += messages
        call.size_bytes += size_bytes

        self._gathered[owned.source, lease.key] = call, owned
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
        ask again, or stop if there are none. Otherwise the caller is assumed to make the claim, so
        the count of added leases starts again.
        """
        if not self.has_room:
            return 0
        if claimed and not self._may_claim_ahead(claimed):
            return 0
        # If no lease has joined since the last claim, assume that the unplanned leases will.
        added_count = self._added_count or len(claimed)
        self._added_count = 0
        return min(self.room - len(claimed), CLAIM_GROWTH * added_count, MAX_WAITING_CALLS)

    def _may_claim_ahead(self, claimed: Sequence[OwnedLease]) -> bool:
        """Return whether to claim more groups before the `claimed` leases have been planned.

        That is worthwhile if these leases can't fill the batch, and are likely to join it.
        """
        if not self.gathering_from:
            return False
        # The checks below count each lease as one message, so no lease may add more than that.
        for owned in claimed:
            if owned.lease.rest:  # It already has several messages.
                return False
            # If the claim only asked for the head, planning may lease the messages behind it too.
            may_grow = owned.claim_size == 1 and not owned.is_last_message
            if may_grow:
                return False
        size_bytes = sum(len(owned.lease.payload) for owned in claimed)
        if len(claimed) >= self.room or size_bytes >= self.remaining_bytes:
            return False
        # The topics of unplanned leases aren't known. Expect these leases to join the batch if all
        # the planned leases did, and there were enough planned leases to be a fair sample.
        all_joined_one_batch = len(self.waiting) == 1
        if not all_joined_one_batch:
            return False
        sample_size = len(self.waiting[0].leases)
        return sample_size >= len(claimed) // 2

    def stop_gathering(self) -> None:
        """Stop adding leases to the waiting batches."""
        self.gathering_from = ""
        self._added_count = 0
        if self._open:
            # Restart the timeout, so that slow fetches don't cause the batch to be released.
            for call in self.waiting:
                if call.release_at != _RELEASE_NOW:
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
        for half in (leases[middle:], leases[:middle]):  # The first half ends up in front.
            if half:
                self.waiting.appendleft(_Call(list(half), is_split=True))

    def _take_leases(self, is_taken: Callable[[_Call], bool]) -> list[OwnedLease]:
        leases = [owned for call in self.waiting if is_taken(call) for owned in call.leases]
        if leases:
            self.waiting = deque(call for call in self.waiting if not is_taken(call))
        return leases

    def _add_alone(self, owned: OwnedLease) -> None:
        """Queue a lease that needs a call of its own."""
        call = self._new_call()
        call.leases.append(owned)
        # With a crash limit of one, losing the host would exhaust a message that was only waiting.
        if owned.handler and owned.handler.policy_for(owned.source.queue.policy).is_poison(1):
            call.release_at = _RELEASE_NOW

    def _find_batch(self, owned: OwnedLease) -> _Call:
        """Return the open batch that a lease can join, or open a new batch."""
        config = owned.source.queue
        headers = owned.deliveries[0].headers
        # Middleware runs once per call, so it may keep messages apart, for example by tenant.
        partition = partition_key(config.middleware, headers) if config.middleware else ()
        key = config.name, owned.handler, partition
        call = self._open.get(key)
        if (
            call is None
            or call.messages + len(owned.deliveries) > owned.batch_size
            or call.size_bytes >= MAX_LEASED_BYTES
        ):
            call = self._open[key] = self._new_call()
        return call

    def _new_call(self) -> _Call:
        """Add an empty call to the end of the queue, and return it."""
        call = _Call([], release_at=time.monotonic() + MAX_WAIT_SECONDS)
        self.waiting.append(call)
        return call
