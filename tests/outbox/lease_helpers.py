"""Claim, run and release leases by hand."""

from __future__ import annotations

from groupqueue.core.calls import Settlement
from groupqueue.transport.connections import get_transport
from tests.worker.local_worker import LocalWorker


def claim(batch: int = 1) -> LocalWorker:
    """Return a new worker that has leased the next messages of the group."""
    worker = LocalWorker(batch=batch)
    assert worker.claim()
    return worker


def work(worker: LocalWorker) -> str:
    """Run the handler and return the outcome, without settling the lease."""
    worker.table.enqueue([worker.prepare(worker.owned)])
    worker.run_next()
    [outcome] = worker.outcomes
    assert outcome is not None
    return outcome


def release(worker: LocalWorker) -> None:
    """End a worker's leases as if it had crashed before settling them."""
    for held in worker.table.all():
        get_transport().settle(Settlement.release(held.lease))
