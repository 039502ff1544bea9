"""Park groups in Redis while messages accumulate for a handler's batching window."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from groupqueue import conf
from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.exceptions import GroupQueueError
from groupqueue.handlers import Handler, registered
from groupqueue.transport.connections import new_transport
from groupqueue.transport.redis import RedisTransport
from groupqueue.worker.execution.executor import is_within_window
from groupqueue.worker.in_flight import InFlight
from groupqueue.worker.options import WorkerOptions
from groupqueue.worker.shard_threads import ShardThreads

log = logging.getLogger("groupqueue.worker")

SWEEP_SECONDS = 0.25
# Shared by all workers, so that the load on Redis doesn't grow with their number.
MIN_SWEEP_INTERVAL_MS = 100


def open_windows(
    items: Sequence[InFlight],
    perform: Callable[[calls.ScriptCall[list[bool]]], list[bool]],
    prefix: str,
    max_batch: int | None,
) -> None:
    """Release the leases of groups that must wait for their batching window to end.

    `is_released` is set on each released item.
    """
    by_handler: dict[Handler[Any], list[InFlight]] = {}
    for item in items:
        lease = item.lease
        if lease.deliveries > 1 or lease.is_alone or lease.lane:
            continue
        if item.handler and is_within_window(item.handler, lease):
            by_handler.setdefault(item.handler, []).append(item)
    for handler, waiting in by_handler.items():
        config, leases = waiting[0].queue, [item.lease for item in waiting]
        window = _get_window(handler, max_batch)
        results = perform(calls.open_windows(prefix, window, leases, rates=config.rates))
        for item, is_released in zip(waiting, results, strict=True):
            if is_released:
                item.is_released, item.settlement = True, Settlement.release(item.lease)


def skip_windows(transport: RedisTransport, prefix: str) -> None:
    """Close the batching windows that other workers have opened in a shard."""
    for handler in _get_handlers():
        while transport.perform(calls.sweep_windows(prefix, calls.Window(handler.topic, 0))):
            continue


class WindowSweeper:
    """Closes batching windows early.

    A window is closed when its batch is full, or when a new message would expire before the window
    ends.
    """

    def __init__(self, options: WorkerOptions) -> None:
        self._options = options
        self._handlers = _get_handlers()
        self._threads = ShardThreads("sweep")
        self._transports: dict[str, RedisTransport] = {}

    def start(self) -> None:
        """Start checking batching windows in the background, if any handler uses them.

        In burst mode, all windows are closed instead.
        """
        if not self._handlers:
            return
        for queue in self._options.queues:
            self._transports[queue] = new_transport(queue, patient=False)
        if self._options.burst:
            self._sweep()
            self._threads.join()
        else:
            threading.Thread(target=self._run, name="groupqueue-windows", daemon=True).start()

    def _run(self) -> None:
        while True:
            # Check before waiting, because the process may be recycled before the interval ends.
            self._sweep()
            time.sleep(SWEEP_SECONDS)

    def _sweep(self) -> None:
        for config in map(conf.get_config, self._transports):
            for shard in range(config.shards.layout.in_use):
                self._threads.run(config.name, shard, partial(self._sweep_shard, config, shard))

    def _sweep_shard(self, config: conf.QueueConfig, shard: int) -> None:
        transport, prefix = self._transports[config.name], config.shards.prefix(shard)
        try:
            if self._options.burst:
                skip_windows(transport, prefix)
                return
            for handler in self._handlers:
                window = _get_window(handler, self._options.batch)
                call = calls.sweep_windows(prefix, window, interval_ms=MIN_SWEEP_INTERVAL_MS)
                transport.perform(call)
        except GroupQueueError as error:
            # Fetches report the outage, and the windows still end at their deadlines.
            log.debug(
                "Could not check open batching windows: %s", error, extra={"action": "sweep_failed"}
            )


def _get_handlers() -> list[Handler[Any]]:
    return [handler for handler in registered().values() if handler.window_ms]


def _get_window(handler: Handler[Any], max_batch: int | None) -> calls.Window:
    size = handler.batch or 0
    if max_batch and not handler.across_groups:
        size = min(size, max_batch)
    return calls.Window(handler.topic, handler.window_ms, size, handler.across_groups)
