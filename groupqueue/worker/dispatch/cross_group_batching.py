"""Build batches for `across_groups` handlers, and split the batches that fail.

Claims cannot filter by topic, so filling a batch also claims leases for other handlers. Those
leases are queued in claim order until a thread is free.
"""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field

from groupqueue.core.calls import MAX_LEASED_BYTES
from groupqueue.middleware import partition_key
from groupqueue.worker.cross_group_batch import CrossGroupBatch
from groupqueue.worker.execution.executor import prepare_again
from groupqueue.worker.in_flight import InFlight

# The maximum number of waiting calls, and of groups claimed per fetch, while filling a batch.
MAX_WAITING_CALLS = 64
# The number of groups to claim for each lease that the previous fetch added to a batch. This limits
# how many unrelated groups are claimed when the topic is rare.
CLAIM_GROWTH = 8
# Leases that haven't started after this long are released for other workers.
MAX_WAIT_SECONDS = 1.0


@dataclass(slots=True)
class _Call:
    leases: list[InFlight] = field(default_factory=list)
    release_at: float = math.inf
    messages: int = 0
    size_bytes: int = 0


class CrossGroupBatcher:
    """A queue of handler calls that haven't started. Performs no I/O, and isn't thread-safe."""

    def __init__(self) -> None:
        self.waiting: deque[_Call] = deque()
        self.queue = ""
        """The queue to gather more leases from, or an empty string when not gathering."""
        self.room = self.remaining_bytes = 0
        """The remaining capacity of the batch, in messages and in bytes."""
        self.running = 0
        """The number of cross-group batches in progress."""
        self.slotless = 0
        """The number of leases that don't occupy a handler slot of their own.

        These leases are either waiting or sharing a handler call with another lease.
        """
        self._open: dict[Hashable, _Call] = {}
        self._added_count = 0

    def add(self, in_flight: InFlight) -> None:
        """Queue a prepared lease, adding it to a cross-group batch if possible."""
        self.slotless += 1
        if not in_flight.is_mixable:
            single = self._new_call()
            single.leases.append(in_flight)
            handler = in_flight.handler
            if handler and handler.policy_for(in_flight.queue.policy).is_poison(1):
                # Release it now, because a crash in another handler would reach its crash limit.
                single.release_at = 0.0
            return
        config, lease, messages = in_flight.queue, in_flight.lease, len(in_flight.deliveries)
        if not self.queue:
            self.queue = config.name
            self.room, self.remaining_bytes = in_flight.batch_size, MAX_LEASED_BYTES
        size_bytes = len(lease.payload) + sum(map(len, lease.rest))
        headers = in_flight.deliveries[0].headers
        partition = partition_key(config.middleware, headers) if config.middleware else ()
        key = config.name, in_flight.handler, partition
        call = self._open.get(key)
        if (
            call is None
            or call.messages + messages > in_flight.batch_size
            or call.size_bytes >= MAX_LEASED_BYTES
        ):
            call = self._open[key] = self._new_call()
        call.leases.append(in_flight)
        call.messages += messages
        call.size_bytes += size_bytes
        self.room -= messages
        self.remaining_bytes -= size_bytes
        self._added_count += 1

    @property
    def has_room(self) -> bool:
        """Whether more leases may be claimed to fill the waiting batches."""
        return self.room > 0 and self.remaining_bytes > 0 and len(self.waiting) < MAX_WAITING_CALLS

    def next_claim(self, pending: int, pending_bytes: float) -> int:
        """Return how many more groups to claim for the waiting batches.

        `pending` is the number of claimed leases that haven't been added yet, and `pending_bytes`
        is their size. If the result is 0, add them and ask again, or stop if there are none.
        """
        if not self.has_room or (pending and not self._may_claim_ahead(pending, pending_bytes)):
            return 0
        added_count, self._added_count = self._added_count or pending, 0
        return min(self.room - pending, CLAIM_GROWTH * added_count, MAX_WAITING_CALLS)

    def _may_claim_ahead(self, pending: int, pending_bytes: float) -> bool:
        """Return whether the pending leases can't fill the batch, and are likely to join it."""
        if not self.queue or pending >= self.room or pending_bytes >= self.remaining_bytes:
            return False
        return len(self.waiting) == 1 and len(self.waiting[0].leases) >= pending // 2

    def stop_gathering(self) -> None:
        """Stop adding leases to the waiting batches."""
        self.queue, self._added_count = "", 0
        if self._open:
            # Restart the timeout, so that slow fetches don't cause the batch to be released.
            for call in self.waiting:
                if call.release_at:
                    call.release_at = max(call.release_at, time.monotonic() + MAX_WAIT_SECONDS)
        self._open.clear()

    @property
    def is_next_mixable(self) -> bool:
        """Whether the next waiting call is a cross-group batch."""
        return self.waiting[0].leases[0].is_mixable

    def take(self) -> InFlight:
        """Remove and return the next handler call.

        If the call is a CrossGroupBatch, pass it to `finish` after it has run.
        """
        leases = self.waiting.popleft().leases
        self.slotless -= 1
        if len(leases) == 1:
            return leases[0]
        self.running += 1
        return CrossGroupBatch(leases)

    def take_overdue(self, now: float) -> list[InFlight]:
        """Remove and return the leases that have waited too long."""
        return self._take_leases(lambda call: call.release_at <= now)

    def take_all(self, *, keep_splits: bool) -> list[InFlight]:
        """Remove and return the waiting leases.

        If `keep_splits` is true, batches that were split off a failed batch stay in the queue.
        """
        return self._take_leases(lambda call: not (keep_splits and call.leases[0].is_split))

    def _take_leases(self, is_taken: Callable[[_Call], bool]) -> list[InFlight]:
        leases = [item for call in self.waiting if is_taken(call) for item in call.leases]
        if leases:
            self.waiting = deque(call for call in self.waiting if not is_taken(call))
            self.slotless -= len(leases)
        return leases

    def finish(self, batch: CrossGroupBatch) -> list[InFlight]:
        """Finish a batch and return the leases that can be settled.

        If the batch failed and must be split, its other leases are requeued as two smaller batches.
        """
        batch.distribute()
        batch.error = None  # Its traceback refers to the batch.
        self.running -= 1
        finished, failed = [], []
        for member in batch.members:
            # Decode again, because the failed call may have modified or acknowledged deliveries.
            if batch.should_split and member.settlement is None and prepare_again(member):
                member.is_split = True
                failed.append(member)
            else:
                finished.append(member)
        self.slotless -= len(finished) - 1
        # The smaller batches never time out. If released, their leases would be combined into the
        # same failing batch again.
        middle = len(failed) // 2
        self.waiting.extendleft(_Call(half) for half in (failed[middle:], failed[:middle]) if half)
        return finished

    def _new_call(self) -> _Call:
        self.waiting.append(_Call(release_at=time.monotonic() + MAX_WAIT_SECONDS))
        return self.waiting[-1]
