"""Simulate the loss of a worker's host."""

from __future__ import annotations

from groupqueue.transport.connections import get_transport
from tests.worker.harness import WorkerHarness

ALWAYS = 1000


def lose_host(harness: WorkerHarness, *groups: str, times: int = 1) -> None:
    """Lease the groups to a worker that is never heard from again, and expire the leases."""
    for _ in range(times):
        for _ in groups:
            assert get_transport(harness.queue).claim("lost-host", 3600)
        for group in groups:
            harness.expire_lease(group)
