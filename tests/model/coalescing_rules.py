"""State machine steps for message coalescing and batching windows."""

from __future__ import annotations

from hypothesis import strategies as st

from groupqueue.core import calls
from groupqueue.core.calls.worker import Candidates
from groupqueue.core.messages import Lease
from tests.model.base_rules import NO_TIER, choices, step
from tests.model.state import DAY_MS, Group
from tests.model.worker_rules import WorkerRules


class CoalescingRules(WorkerRules):
    """Steps for handlers with `coalesce` or `window`."""

    @step(when=lambda self: self.leases, target_index=choices, position=st.integers(0, 3))
    def supersede(self, *, target_index: int, position: int) -> None:
        """Coalesce a leased group's messages by removing the superseded ones."""
        model, lease = self.model, self._pick_lease(target_index)
        group = model.get_leased_group(lease)
        reply = self._supersede(calls.worker.Survivor(lease, 0, position))
        if not group or not group.lease:
            assert reply == Candidates("stale", [])
            return
        if extra := group.lease.size - 1:
            self._refund(group, extra)
            model.counts["released"] += extra
            group.lease.size = 1
            del model.batches[group.key]
        survivor, count = lease._replace(rest=()), len(reply.messages)
        candidates = group.messages[1 : 1 + count]
        assert [message.id for message in reply.messages] == [m.id for m in candidates]
        for older, newer in zip(group.messages, candidates, strict=False):
            assert group.name not in model.widths
            assert not model.is_held(newer)
            assert newer.expires in (("", "later") if older.expires else ("",))
            assert model.published[newer.id] >= model.published[older.id]
        if count:
            survivor = lease.of(reply.messages[-1])._replace(
                is_alone=lease.is_alone, deliveries=1 + target_index % 2
            )
            assert self._supersede(calls.worker.Survivor(survivor, count, 0)) == Candidates(
                "ok", []
            )
            assert self._supersede(calls.worker.Survivor(survivor, count, 0)) == Candidates(
                "moved", []
            )
            cancelled = sum(m.id in model.cancelled_tasks for m in group.messages[:count])
            model._remove_messages(group, count)
            count -= cancelled
            model.counts.update(superseded=count, delivered=count, acked=count, cancelled=cancelled)
            group.deliveries = survivor.deliveries
        self.leases = [survivor if other.token == lease.token else other for other in self.leases]

    @step(when=lambda self: self.leases, target_index=choices, size=st.sampled_from((0, 2, 4)))
    def open_window(self, *, target_index: int, size: int) -> None:
        """Open a batching window, and check that it closes once two messages are waiting."""
        lease: Lease = self._pick_lease(target_index)
        group = self.model.get_leased_group(lease)
        # Skip expiring messages: they shorten the window, and the model only supports whole days.
        if lease.group in self.model.widths or (group and any(m.expires for m in group.messages)):
            return
        self.redis.delete(self._key("gathering:", lease.group))
        window = calls.worker.Window(f"topic-{lease.token}", DAY_MS, size)
        call = calls.worker.open_windows(self.prefix, window, [lease], rates=self._get_rates())
        [is_released] = self.transport.perform(call)
        assert is_released == bool(group and not 0 < size <= len(group.messages))
        if is_released and group and group.lease:
            self._refund(group, group.lease.size)
            self.model.release_lease(group)
            self.transport.perform(calls.worker.sweep_windows(self.prefix, window._replace(size=2)))
            self.model.requeue(group, is_parked=len(group.messages) < 2)

    def _supersede(self, survivor: calls.worker.Survivor) -> Candidates:
        call = calls.worker.supersede(self.prefix, [survivor], rates=self._get_rates())
        return self.transport.perform(call)[0]

    def _refund(self, group: Group, count: int) -> None:
        self.min_wakeup_tier = NO_TIER  # The worker fetches again without a wake-up signal.
        self.model.refund_rates(group.name, count)
