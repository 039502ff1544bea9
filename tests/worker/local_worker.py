"""Claim leases and run their calls one step at a time, in the test's own thread."""

from __future__ import annotations

import time

from groupqueue.conf import get_config
from groupqueue.core.messages import Lease
from groupqueue.transport.connections import get_transport
from groupqueue.worker.call import HandlerCall
from groupqueue.worker.dispatch.handler_pool import HandlerPool
from groupqueue.worker.dispatch.prefetch import Prefetch
from groupqueue.worker.dispatch.shard_client import ShardClient
from groupqueue.worker.execution.preparation import finish_call, prepare
from groupqueue.worker.lease_renewal import mark_lost
from groupqueue.worker.lease_table import Claims, LeaseTable
from groupqueue.worker.leases import OwnedLease, Source
from groupqueue.worker.options import ClaimShares, WorkerOptions

LEASE_SECONDS = 3600


class LocalWorker:
    """A worker's lease table without its dispatcher. Nothing is renewed or settled implicitly."""

    def __init__(
        self, queue: str = "default", *, concurrency: int = 1, batch: int | None = None
    ) -> None:
        self.table = LeaseTable(concurrency=concurrency)
        self.source = Source(get_config(queue), 0, LEASE_SECONDS, max_batch=batch)

    @property
    def owned(self) -> OwnedLease:
        """The only lease in the table."""
        [owned] = self.table.all()
        return owned

    @property
    def lease(self) -> Lease:
        """The only lease in the table, as Redis returned it."""
        return self.owned.lease

    @property
    def outcomes(self) -> list[str | None]:
        """The outcome of each lease in claim order, or None for those that aren't finished."""
        return [owned.settlement and owned.settlement.outcome for owned in self.table.all()]

    def create_client(self) -> ShardClient:
        """Return a client that settles and claims this worker's leases."""
        config = self.source.queue
        shares = ClaimShares(WorkerOptions(queues=(config.name,)), config)
        transport = get_transport(config.name)
        return ShardClient(self.source, transport, self.table, worker_id="worker", shares=shares)

    def add(self, lease: Lease, place: bytes = b"0") -> OwnedLease:
        """Add a lease as if it had just been claimed and passed to the planner."""
        row = [b"", lease.token, 1, b"0", b"0", b""]
        self.table.add(Claims(self.source, [row], [place], time.monotonic() + LEASE_SECONDS, 1))
        [owned] = self.table.take_claimed()
        owned.lease = lease
        return owned

    def claim(self, groups: int = 1) -> list[OwnedLease]:
        """Claim up to `groups` leases."""
        reply = get_transport(self.source.queue.name).fetch(
            "worker",
            [],
            groups,
            visibility=LEASE_SECONDS,
            batch=self.source.max_batch or 1,
            with_places=True,
        )
        return list(map(self.add, reply.leases, reply.places))

    def prepare(self, owned: OwnedLease) -> HandlerCall:
        """Decode a lease's messages and return its first call."""
        assert prepare(self.table, owned)
        return HandlerCall.of([owned])

    def start(self, owned: OwnedLease) -> HandlerCall:
        """Prepare a lease and admit its call."""
        call = self.prepare(owned)
        self.table.enqueue([call])
        assert self.table.start_next() is call
        return call

    def run_call(self, call: HandlerCall) -> HandlerCall | None:
        """Run a sync call that was admitted, and return the next call of its lease, if any."""
        pool = HandlerPool(
            self.table, Prefetch(self.table), on_finished=lambda _: None, on_loop_ended=lambda: None
        )
        return finish_call(self.table, call, pool._run_sync(call), is_stopping=False)

    def run_next(self) -> None:
        """Run the oldest queued call, and the later calls of its lease."""
        call = self.table.start_next()
        assert call
        while call:
            call = self.run_call(call)

    def lose(self, *leases: OwnedLease) -> None:
        """Mark leases as lost, as the renewer does."""
        mark_lost(self.table, leases)
