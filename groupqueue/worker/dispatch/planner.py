"""Turn claimed leases into handler calls, for both workers and `run_until_empty()`.

The planner uses no threads and performs no I/O on Redis: its flows yield the script calls to make.

To *prepare* a lease is to decode its messages and find their handler; see `execution.preparation`.
The lease is then WAITING for a call. Any step may instead finish the lease, for example because of
an invalid payload, or park its group. Later steps therefore skip the leases that aren't WAITING.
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
from groupqueue.worker.leases import FINISHED, SETTLED, WAITING, OwnedLease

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
        """Initialise the planner.

        Args:
            table: Holds the leases.
            use_windows: Whether groups wait for their batching windows.
            runs_suspects: Whether to run messages suspected of crashes, or else quarantine them.
            reserve: In the isolation process, reserves the whole worker for a suspect.
            watch_window: Called when a task's group has been parked for its window.
        """
        self._table = table
        self._use_windows = use_windows
        self._watch_window = watch_window
        self._ready: list[HandlerCall] = []
        """Calls that bypass the batcher. The quarantine shares this list, so never replace it."""
        self.batcher = CrossGroupBatcher()
        self.quarantine = Quarantine(table, self._ready, reserve, runs_suspects=runs_suspects)

    @property
    def may_claim(self) -> bool:
        """Whether more groups may be claimed, other than to fill a cross-group batch."""
        return not (self.batcher.waiting or self._table.splits)

    def plan(self, extender: LeaseExtender) -> Flow[bool]:
        """Plan the newly claimed leases, which must all come from the extender's shard.

        Return whether any messages were returned to the shard, which changes what is due there.
        """
        table = self._table
        now = time.monotonic()
        claimed = table.take_claimed()
        prepared = []
        combines_messages = False
        for owned in claimed:
            if now >= owned.expires_at:  # The reply came late, so the group may have a new holder.
                table.give_back([owned])
                continue
            # Decoding a suspect could crash this process, so the quarantine prepares those leases.
            # Testing `deliveries` first only saves computing `crashes` for a first delivery.
            has_crashed = owned.lease.deliveries > 1 and owned.lease.crashes > 0
            if has_crashed or owned.was_interrupted or owned.source.is_isolated:
                is_prepared = yield from self._review(owned)
            else:
                is_prepared = prepare(table, owned)
            if is_prepared:
                prepared.append(owned)
                if owned.batch_size > 1 or (owned.handler and owned.handler.coalesce):
                    combines_messages = True

        has_returned = False
        if combines_messages:
            has_returned = yield from self._combine_messages(extender, prepared, len(claimed))
        else:
            extender.record_fetch(len(claimed), ())  # No lease belongs to a batch handler.
        self._build_calls(prepared)
        return has_returned

    def take_ready(self, spare: int = 0) -> list[HandlerCall]:
        """Return the calls to queue now. `spare` is the number that may be prefetched."""
        calls = self._ready[:]
        self._ready.clear()
        # While the batcher is gathering, its batches are incomplete.
        if self.batcher.waiting and not self.batcher.gathering_from:
            calls += self._take_from_batcher(calls, spare)
        return calls

    def update(self, now: float) -> bool:
        """Divide the batches that have failed, and give back the leases that have waited too long.

        Return whether the caller must settle leases before it starts the next call.
        """
        table = self._table
        while table.splits:
            self._split_batch(table.splits.popleft())
        if not self.batcher.waiting:
            return False
        overdue = self.batcher.take_overdue(now)
        if not overdue:
            return False
        table.give_back(overdue)
        # Other workers can't claim these groups until the leases are settled. That must not be
        # postponed while the next batch runs.
        return bool(self.batcher.waiting)

    def give_back(self, *, keep_splits: bool) -> None:
        """Give back the waiting leases, optionally except for the parts of a failed batch."""
        self._table.give_back(self.batcher.take_all(keep_splits=keep_splits))

    def _review(self, owned: OwnedLease) -> Flow[bool]:
        """Let the quarantine prepare a lease. Return whether the lease still needs a call."""
        try:
            return (yield from self.quarantine.review(owned))
        except GroupQueueError as error:
            self._release_after_error([owned], error)
            return False

    def _split_batch(self, failed: Sequence[OwnedLease]) -> None:
        """Queue the leases of a failed cross-group batch again, as two smaller batches."""
        prepared = []
        for owned in failed:
            # Decode again, because the failed call may have modified or acknowledged deliveries.
            is_prepared = prepare(self._table, owned)
            if is_prepared:
                prepared.append(owned)
        self.batcher.split(prepared)

    def _take_from_batcher(self, ready: list[HandlerCall], spare: int) -> list[HandlerCall]:
        """Take as many of the batcher's calls as the process has room for after `ready`."""
        table = self._table
        batcher = self.batcher
        calls = []
        calls_ahead = ready + list(table.queued) + list(table.running)
        load = len(calls_ahead)
        is_behind_batch = any(len(call.leases) > 1 for call in calls_ahead)
        while batcher.waiting:
            # A cross-group batch is usually slow, so a call that was prefetched behind it would
            # only be given back. The batch itself isn't prefetched either.
            may_prefetch = not is_behind_batch and not batcher.is_next_mixable
            capacity = table.concurrency + spare if may_prefetch else table.concurrency
            if load >= capacity:
                break
            call = batcher.take()
            calls.append(call)
            load += 1
            if len(call.leases) > 1:
                is_behind_batch = True
        return calls

    def _build_calls(self, prepared: Sequence[OwnedLease]) -> None:
        """Give each lease a call of its own, or pass it to the cross-group batcher."""
        batcher = self.batcher
        for owned in prepared:
            if owned.state is not WAITING:  # It has been parked or finished since it was prepared.
                continue
            # While the batcher has calls, every lease goes there to keep the claim order.
            if batcher.waiting or (owned.batch_size > 1 and is_mixable(owned)):
                # If the group has been claimed twice, only its newer lease is valid.
                if replaced := batcher.take_replaced(owned):
                    self._table.give_back(replaced)
                batcher.add(owned)
            elif owned.handler:
                self._ready.append(HandlerCall(owned.handler, (owned,), owned.deliveries[:]))

    def _combine_messages(
        self, extender: LeaseExtender, prepared: Sequence[OwnedLease], claimed_count: int
    ) -> Flow[bool]:
        """Apply windows, coalescing and batching. Return whether the shard got messages back."""
        leased_before = _count_messages(prepared)
        yield from self._coalesce_or_park(prepared)
        waiting = [owned for owned in prepared if owned.state is WAITING]
        has_returned = _count_messages(waiting) < leased_before
        batches = [owned for owned in waiting if owned.batch_size > 1]
        yield from self._extend(extender, batches)
        extender.record_fetch(claimed_count, batches)
        return has_returned

    def _coalesce_or_park(self, prepared: Sequence[OwnedLease]) -> Flow[None]:
        """Park the groups that must wait for a batching window, and coalesce the other groups."""
        leases = [owned for owned in prepared if _may_coalesce_or_park(owned)]
        try:
            if self._use_windows:
                yield from open_windows(self._table, leases, self._watch_window)
            # A worker that doesn't wait for windows would exit without a parked group.
            yield from coalesce(self._table, leases, may_park=self._use_windows)
        except GroupQueueError as error:
            self._release_after_error(leases, error)

    def _extend(self, extender: LeaseExtender, batches: list[OwnedLease]) -> Flow[None]:
        """Add more of their groups' messages to the leases of batch handlers."""
        table = self._table
        batcher = self.batcher
        is_gathering = bool(batches) and batcher.gathering_from == batches[0].source.queue.name
        if is_gathering and batcher.room > 0:
            # The leases that will join the cross-group batch share its remaining capacity.
            joining = [owned for owned in batches if is_mixable(owned)]
            separate = [owned for owned in batches if not is_mixable(owned)]
            already_leased = sum(len(owned.deliveries) for owned in joining)
            room = table.clamp(batcher.room - already_leased)
            yield from extender.extend(joining, room, batcher.remaining_bytes)
        else:
            separate = batches
        yield from extender.extend(separate, table.messages_left)

    def _release_after_error(self, leases: Sequence[OwnedLease], error: GroupQueueError) -> None:
        """Log a failed script call, and release the leases that don't have an outcome yet."""
        log.warning(
            "Could not prepare messages for their handlers; releasing the groups: %s",
            error,
            extra={"action": "coalesce_failed", "queue": leases[0].source.queue.name},
        )
        for owned in leases:
            if owned.state in (FINISHED, SETTLED):
                continue
            # Redis rejects a settlement that names the wrong head, and the failed call may have
            # replaced the head. A release with an empty id matches any head.
            any_head = owned.lease._replace(id="")
            self._table.resolve(owned, Settlement.release(any_head, ERROR_DELAY_SECONDS))


def _may_coalesce_or_park(owned: OwnedLease) -> bool:
    handler = owned.handler
    if handler is None:
        return False
    has_batching_window = owned.batch_size > 1 and handler.window_ms > 0
    return handler.coalesce or has_batching_window


def _count_messages(leases: Sequence[OwnedLease]) -> int:
    return sum(1 + len(owned.lease.rest) for owned in leases)
