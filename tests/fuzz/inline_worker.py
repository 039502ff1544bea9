"""How does a test have a queue worked off by a worker's own pump, in this process?"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from typing import NoReturn

import pytest

from groupqueue.conf import get_config
from groupqueue.transport.connections import new_transport
from groupqueue.worker.dispatch.dispatcher import Dispatcher
from groupqueue.worker.dispatch.shard_client import ShardClient
from groupqueue.worker.leases import LeaseRenewer
from groupqueue.worker.metrics import HandlerMetrics
from groupqueue.worker.options import ClaimShares, WorkerOptions

LEASE_SECONDS = 60.0
# Only a pump that spins goes on for so long.
LONGEST_SECONDS = 60.0


def work_off(queue: str = "default", *, batch: int | None = None) -> Dispatcher:
    """Handle all that is due as `run_group_workers --burst` does; return the pump, which must
    have come to its end."""
    config = get_config(queue)
    options = WorkerOptions(queues=(queue,), batch=batch, burst=True, max_seconds=LONGEST_SECONDS)
    transport = new_transport(queue)
    # It is asked to hold the leases and never started: they outlast the test.
    renewer = LeaseRenewer(
        "worker",
        {queue: transport},
        {queue: LEASE_SECONDS},
        outages={},
        on_timeout=_not_here,
        send_signal=_not_here,
        beat_if_due=_not_here,
    )
    client = ShardClient(
        config,
        transport,
        renewer,
        worker_id="worker",
        shares=ClaimShares(options, config),
        visibility_seconds=LEASE_SECONDS,
        metrics=HandlerMetrics(),
        batch=batch,
    )
    dispatcher = Dispatcher(
        [client],
        renewer,
        options,
        on_stopping=lambda _: None,
        on_claimed=lambda _: None,
        on_loop_ended=_not_here,
    )
    try:
        # A thread has database connections of its own, and no test's are looked after.
        with ThreadPoolExecutor(2) as threads:
            handling = threads.submit(dispatcher.handle)
            threads.submit(dispatcher.run).result()
            handling.result()
    finally:
        transport.close()
    assert dispatcher.stop_reason == "burst"
    assert renewer.is_idle
    return dispatcher


def _not_here(*_: object, **__: object) -> NoReturn:
    pytest.fail("the pump was not to need this")
