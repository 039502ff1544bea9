"""Run a real dispatcher in the test process."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NoReturn

import pytest

from groupqueue.conf import get_config
from groupqueue.transport.connections import new_transport
from groupqueue.worker.dispatch.dispatcher import Dispatcher
from groupqueue.worker.dispatch.shard_client import ShardClient
from groupqueue.worker.lease_table import LeaseTable
from groupqueue.worker.leases import Source
from groupqueue.worker.options import ClaimShares, WorkerOptions

LEASE_SECONDS = 60.0
# Only reached if the dispatcher is stuck in a loop.
TIMEOUT_SECONDS = 60.0


def drain_queue(queue: str = "default", *, batch: int | None = None) -> Dispatcher:
    """Handle all due messages like `run_group_workers --burst` and return the dispatcher."""
    dispatcher = run_dispatcher(queue, batch=batch)
    assert dispatcher.stop_reason == "burst"
    return dispatcher


def run_dispatcher(
    queue: str = "default",
    *,
    batch: int | None = None,
    before_run: Callable[[Dispatcher], object] = id,
) -> Dispatcher:
    """Run a dispatcher until it is stopped or no message is due, and return it."""
    config = get_config(queue)
    options = WorkerOptions(queues=(queue,), batch=batch, burst=True, max_seconds=TIMEOUT_SECONDS)
    transport = new_transport(queue)
    # There is no renewer, because the leases outlast the test.
    table, source = LeaseTable(), Source(config, 0, LEASE_SECONDS, max_batch=batch)
    shares = ClaimShares(options, config)
    client = _ClosableClient(source, transport, table, worker_id="worker", shares=shares)
    dispatcher = Dispatcher(
        table,
        [client],
        options,
        on_stopping=lambda _: None,
        on_claimed=lambda _: None,
        on_loop_ended=_unexpected_call,
    )
    before_run(dispatcher)
    try:
        # Use separate threads so that the dispatcher doesn't close the test's database connections.
        with ThreadPoolExecutor(2) as threads:
            handling = threads.submit(dispatcher.pool.serve)
            threads.submit(dispatcher.run).result()
            handling.result()
    finally:
        client.close()
    assert not table.all()
    return dispatcher


class _ClosableClient(ShardClient):
    """Unlike a worker, a test closes the transport while a listener thread may be using it."""

    _is_closed = False

    def close(self) -> None:
        self._is_closed = True
        self.transport.close()

    def wait_for_wakeup(self, seconds: float, **options: Any) -> bool:
        try:
            return super().wait_for_wakeup(seconds, **options)
        except (AttributeError, ValueError):  # redis-py has discarded its socket or its buffer.
            if not self._is_closed:
                raise
            return False


def _unexpected_call(*_: object, **__: object) -> NoReturn:
    pytest.fail("unexpected callback from the dispatcher")
