"""Turn claimed leases into handler calls, for both workers and `run_until_empty()`.

The planner uses no threads and performs no I/O on Redis: its flows yield the script calls to make.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Sequence

from groupqueue.core.calls import Flow
from groupqueue.core.settlements import Settlement
from groupqueue.exceptions import GroupQueueError
from groupqueue.worker.call import HandlerCall
from groupqueue.worker.dispatch.batch_leasing import LeaseExtender
from groupqueue.worker.dispatch.batching_windows import open_windows
from groupqueue.worker.dispatch.crash_isolation import Quarantine
from groupqueue.worker.dispatch.cross_group_batching import CrossGroupBatcher, is_mixable
from groupqueue.worker.dispatch.message_coalescing import coalesce
from groupqueue.worker.execution.preparation import prepare
from groupqueue.worker.lease_table import LeaseTable
from groupqueue.worker.leases import FINISHED, WAITING, HeldLease

log = logging.getLogger("groupqueue.worker")

ERROR_DELAY_SECONDS = 1.0


class Planner:
    """Holds each lease from its claim until its call is taken, or finishes it without a call."""

    def __init__(
        self, table: LeaseTable, *, use_windows: bool, runs_suspects: bool = False
    ) -> None:
        self._table = table
        self._use_windows = use_windows
        self._ready: list[HandlerCall] = []
        self.batcher = CrossGroupBatcher()
        self.quarantine = Quarantine(table, self._ready if runs_suspects else None)

    @property
    def may_claim(self) -> bool:
        """Whether more groups may be claimed, other than to fill a cross-group batch."""
        return not (self.batcher.waiting or self._table.splits)

    def plan(self, extender: LeaseExtender) -> Flow[bool]:
        """Plan the newly claimed leases, which must all come from the extender's shard.

        Return whether any messages were returned to the shard, which changes what is due there.
        """
        table, now = self._table, time.monotonic()
        claimed, prepared, is_plain = table.take_claimed(), [], True
        for held in claimed:
            if now >= held.expires_at:  # The reply came late, so the group may have a new holder.
                table.give_back([held])
            elif (
                (yield from self._guard(self.quarantine.review(held), [held]))
                if (held.lease.deliveries > 1 and held.lease.crashes > 0)
                or held.was_interrupted
                or held.source.is_isolated
                else prepare(table, held)
            ):
                prepared.append(held)
                if held.batch_size > 1 or (held.handler and held.handler.coalesce):
                    is_plain = False
        has_returned = False
        if is_plain:
            extender.record_fetch(len(claimed), ())
        else:
            leased = _count_messages(prepared)
            yield from self._coalesce_or_park(prepared)
            prepared = [held for held in prepared if held.state is WAITING]
            has_returned = _count_messages(prepared) < leased
            batches = [held for held in prepared if held.batch_size > 1]
            yield from self._extend(extender, batches)
            extender.record_fetch(len(claimed), batches)
        for held in prepared:
            if held.state is not WAITING:
                continue
            if self.batcher.waiting or (not is_plain and is_mixable(held)):
                if replaced := self.batcher.take_replaced(held):
                    table.give_back(replaced)
                self.batcher.add(held)
            elif held.handler:
                self._ready.append(HandlerCall(held.handler, (held,), held.deliveries[:]))
        return has_returned

    def take_ready(self, spare: int = 0) -> list[HandlerCall]:
        """Return the calls to queue now. `spare` is the number that may be prefetched."""
        table, batcher = self._table, self.batcher
        calls = self._ready[:]
        self._ready.clear()
        if batcher.queue or not batcher.waiting:  # A batch is still being filled.
            return calls
        # Prefetching behind a batch, which is usually slow, would only give the lease back.
        others = [*calls, *list(table.queued), *list(table.running)]
        used, has_batch = len(others), any(len(call.leases) > 1 for call in others)
        while batcher.waiting:
            if used >= table.slots + (0 if has_batch or batcher.is_next_mixable else spare):
                break
            calls.append(batcher.take())
            used, has_batch = used + 1, has_batch or len(calls[-1].leases) > 1
        return calls

    def update(self, now: float) -> bool:
        """Divide the batches that have failed, and release the leases that have waited too long.

        Return whether leases were given back that must not be held while the next batch runs.
        """
        table = self._table
        while table.splits:
            # Decode again, because the failed call may have modified or acknowledged deliveries.
            self.batcher.split([held for held in table.splits.popleft() if prepare(table, held)])
        if overdue := self.batcher.take_overdue(now) if self.batcher.waiting else ():
            table.give_back(overdue)
        return bool(overdue and self.batcher.waiting)

    def give_back(self, *, keep_splits: bool) -> None:
        """Give back the waiting leases, optionally except for the parts of a failed batch."""
        self._table.give_back(self.batcher.take_all(keep_splits=keep_splits))

    def _coalesce_or_park(self, prepared: Sequence[HeldLease]) -> Flow[None]:
        leases = [
            held
            for held in prepared
            if held.handler and (held.handler.coalesce or held.batch_size > 1)
            if held.handler.coalesce or held.handler.window_ms
        ]
        if self._use_windows:
            yield from self._guard(open_windows(self._table, leases), leases)
        yield from self._guard(coalesce(self._table, leases), leases)

    def _extend(self, extender: LeaseExtender, batches: list[HeldLease]) -> Flow[None]:
        table, batcher = self._table, self.batcher
        if batches and batcher.queue == batches[0].source.queue.name and batcher.room > 0:
            # These leases share the remaining capacity of the cross-group batch.
            joining = [held for held in batches if is_mixable(held)]
            batches = [held for held in batches if not is_mixable(held)]
            room = table.clamp(batcher.room - sum(len(held.deliveries) for held in joining))
            yield from extender.extend(joining, room, batcher.remaining_bytes)
        yield from extender.extend(batches, table.messages_left)

    def _guard(self, flow: Flow[bool] | Flow[None], leases: Sequence[HeldLease]) -> Flow[bool]:
        """Run a flow. If a call to Redis fails, release the leases whatever their heads now are."""
        try:
            return bool((yield from flow))
        except GroupQueueError as error:
            log.warning(
                "Could not prepare messages for their handlers; releasing the groups: %s",
                error,
                extra={"action": "coalesce_failed", "queue": leases[0].source.queue.name},
            )
        for held in leases:
            if held.state < FINISHED:
                any_head = held.lease._replace(id="")
                self._table.resolve(held, Settlement.release(any_head, ERROR_DELAY_SECONDS))
        return False


def _count_messages(leases: Sequence[HeldLease]) -> int:
    return sum(1 + len(held.lease.rest) for held in leases)
