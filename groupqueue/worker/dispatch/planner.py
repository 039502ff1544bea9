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
from groupqueue.worker.dispatch.batching_windows import WatchWindow, open_windows
from groupqueue.worker.dispatch.crash_isolation import Quarantine, Reserve
from groupqueue.worker.dispatch.cross_group_batching import CrossGroupBatcher, is_mixable
from groupqueue.worker.dispatch.message_coalescing import coalesce
from groupqueue.worker.execution.preparation import prepare
from groupqueue.worker.lease_table import LeaseTable
from groupqueue.worker.leases import FINISHED, WAITING, OwnedLease

log = logging.getLogger("groupqueue.worker")

ERROR_DELAY_SECONDS = 1.0


class Planner:
    """Holds each lease from its claim until its call is taken, or finishes it without a call."""

    def __init__(
        self,
        table: LeaseTable,
        *,
        use_windows: bool,
        runs_suspects: bool = False,
        reserve: Reserve | None = None,
        watch_window: WatchWindow | None = None,
    ) -> None:
        self._table = table
        self._use_windows = use_windows
        self._watch_window = watch_window
        self._ready: list[HandlerCall] = []
        self.batcher = CrossGroupBatcher()
        self.quarantine = Quarantine(table, self._ready if runs_suspects else None, reserve)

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
        for owned in claimed:
            if now >= owned.expires_at:  # The reply came late, so the group may have a new holder.
                table.give_back([owned])
            elif (
                (yield from self._guard(self.quarantine.review(owned), [owned]))
                if (owned.lease.deliveries > 1 and owned.lease.crashes > 0)
                or owned.was_interrupted
                or owned.source.is_isolated
                else prepare(table, owned)
            ):
                prepared.append(owned)
                if owned.batch_size > 1 or (owned.handler and owned.handler.coalesce):
                    is_plain = False
        has_returned = False
        if is_plain:
            extender.record_fetch(len(claimed), ())
        else:
            leased = _count_messages(prepared)
            yield from self._coalesce_or_park(prepared)
            prepared = [owned for owned in prepared if owned.state is WAITING]
            has_returned = _count_messages(prepared) < leased
            batches = [owned for owned in prepared if owned.batch_size > 1]
            yield from self._extend(extender, batches)
            extender.record_fetch(len(claimed), batches)
        for owned in prepared:
            if owned.state is not WAITING:
                continue
            if self.batcher.waiting or (not is_plain and is_mixable(owned)):
                if replaced := self.batcher.take_replaced(owned):
                    table.give_back(replaced)
                self.batcher.add(owned)
            elif owned.handler:
                self._ready.append(HandlerCall(owned.handler, (owned,), owned.deliveries[:]))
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
            if used >= table.concurrency + (0 if has_batch or batcher.is_next_mixable else spare):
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
            self.batcher.split([owned for owned in table.splits.popleft() if prepare(table, owned)])
        if overdue := self.batcher.take_overdue(now) if self.batcher.waiting else ():
            table.give_back(overdue)
        return bool(overdue and self.batcher.waiting)

    def give_back(self, *, keep_splits: bool) -> None:
        """Give back the waiting leases, optionally except for the parts of a failed batch."""
        self._table.give_back(self.batcher.take_all(keep_splits=keep_splits))

    def _coalesce_or_park(self, prepared: Sequence[OwnedLease]) -> Flow[None]:
        leases = [
            owned
            for owned in prepared
            if owned.handler and (owned.handler.coalesce or owned.batch_size > 1)
            if owned.handler.coalesce or owned.handler.window_ms
        ]
        if self._use_windows:
            yield from self._guard(open_windows(self._table, leases, self._watch_window), leases)
        yield from self._guard(coalesce(self._table, leases), leases)

    def _extend(self, extender: LeaseExtender, batches: list[OwnedLease]) -> Flow[None]:
        table, batcher = self._table, self.batcher
        if batches and batcher.queue == batches[0].source.queue.name and batcher.room > 0:
            # These leases share the remaining capacity of the cross-group batch.
            joining = [owned for owned in batches if is_mixable(owned)]
            batches = [owned for owned in batches if not is_mixable(owned)]
            room = table.clamp(batcher.room - sum(len(owned.deliveries) for owned in joining))
            yield from extender.extend(joining, room, batcher.remaining_bytes)
        yield from extender.extend(batches, table.messages_left)

    def _guard(self, flow: Flow[bool] | Flow[None], leases: Sequence[OwnedLease]) -> Flow[bool]:
        """Run a flow. If a call to Redis fails, release the leases whatever their heads now are."""
        try:
            return bool((yield from flow))
        except GroupQueueError as error:
            log.warning(
                "Could not prepare messages for their handlers; releasing the groups: %s",
                error,
                extra={"action": "coalesce_failed", "queue": leases[0].source.queue.name},
            )
        for owned in leases:
            if owned.state < FINISHED:
                any_head = owned.lease._replace(id="")
                self._table.resolve(owned, Settlement.release(any_head, ERROR_DELAY_SECONDS))
        return False


def _count_messages(leases: Sequence[OwnedLease]) -> int:
    return sum(1 + len(owned.lease.rest) for owned in leases)
