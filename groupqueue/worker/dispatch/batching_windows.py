"""Park groups in Redis while messages accumulate for the window of a handler or task.

A window is stored under its handler's *label*. That is the handler's topic, except that a task's
label also includes the task's name.
"""

from __future__ import annotations

import itertools
import logging
import threading
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from groupqueue import conf
from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.calls.worker import Window
from groupqueue.exceptions import GroupQueueError
from groupqueue.handlers import Handler, registered
from groupqueue.registry import tasks as task_registry
from groupqueue.transport.connections import new_transport
from groupqueue.transport.redis import RedisTransport
from groupqueue.worker.background_threads import PeriodicThread, ShardThreads
from groupqueue.worker.execution.preparation import is_within_window
from groupqueue.worker.lease_table import LeaseTable
from groupqueue.worker.leases import OwnedLease
from groupqueue.worker.options import WorkerOptions

log = logging.getLogger("groupqueue.worker")

SWEEP_SECONDS = 0.25
# Shared by all workers, so that the load on Redis doesn't grow with their number.
MIN_SWEEP_INTERVAL_MS = 100

WatchWindow = Callable[[str, Window], None]
"""Receives the shard's prefix and the window when a task's group has been parked."""


def open_windows(
    table: LeaseTable, leases: Sequence[OwnedLease], watch: WatchWindow | None
) -> Flow[None]:
    """Park the groups that must wait for their batching window, and remove their leases."""
    by_handler: dict[Handler[Any], list[OwnedLease]] = {}
    for owned in leases:
        lease = owned.lease
        # Redelivered messages, suspects and subgroups don't wait for more messages.
        if lease.deliveries > 1 or lease.is_alone or lease.lane:
            continue
        if owned.handler and is_within_window(owned.handler, lease):
            by_handler.setdefault(owned.handler, []).append(owned)
    for handler, waiting in by_handler.items():
        source = waiting[0].source
        window = _get_window(handler, source.max_batch)
        are_parked = yield calls.worker.open_windows(
            source.prefix,
            window,
            [owned.lease for owned in waiting],
            rates=source.queue.rates,
        )
        parked = list(itertools.compress(waiting, are_parked))
        table.remove(parked)
        # The sweeper always checks the windows of handlers, but those of tasks only on request.
        is_task = handler.label != handler.topic
        if watch and is_task and parked:
            watch(source.prefix, window)


def skip_windows(transport: RedisTransport, prefix: str) -> None:
    """Close the batching windows that other workers have opened in a shard."""
    labels = [handler.label for handler in _get_handlers()] + list(task_registry.windows_ms)
    for label in labels:
        # With a duration of 0, each call closes one page of windows. It returns the number that
        # are still open.
        call = calls.worker.sweep_windows(prefix, Window(label, duration_ms=0))
        while transport.perform(call):
            continue


class WindowSweeper:
    """Closes batching windows early.

    A window is closed when its batch is full, or when a new message would expire before the window
    ends. A project may have many tasks, so a task's windows are only checked at startup and while
    any of them is open.
    """

    def __init__(self, options: WorkerOptions) -> None:
        self._options = options
        self._handlers: list[Handler[Any]] = []
        self._threads = ShardThreads("sweep")
        self._transports: dict[str, RedisTransport] = {}
        """By queue. Empty until sweeping has started."""
        self._watched: dict[str, set[Window]] = {}
        """The windows of tasks that may be open, by the shard's prefix."""
        self._lock = threading.Lock()
        """Guards `_watched`, which the dispatcher and the sweeping threads both change."""

    def start(self) -> None:
        """Start checking batching windows in the background, if any handler or task uses them.

        In burst mode, all windows are closed instead.
        """
        self._handlers = _get_handlers()
        if self._handlers or task_registry.windows_ms:
            self._start_sweeping()

    def watch(self, prefix: str, window: Window) -> None:
        """Check a task's windows in a shard until none is left."""
        with self._lock:
            self._get_watched(prefix).add(window)
            if not self._transports:  # The task was imported on first use.
                self._start_sweeping()

    def _get_watched(self, prefix: str) -> set[Window]:
        """Return a shard's watched windows, initially those of all tasks. Requires the lock."""
        if prefix not in self._watched:
            self._watched[prefix] = set(itertools.starmap(Window, task_registry.windows_ms.items()))
        return self._watched[prefix]

    def _start_sweeping(self) -> None:
        """Sweep periodically. With --burst, sweep only once, and wait until that has ended."""
        for queue in self._options.queues:
            self._transports[queue] = new_transport(queue, fail_fast=True)
        if self._options.burst:
            self._sweep()
            self._threads.join()
        else:
            PeriodicThread("windows", self._sweep, SWEEP_SECONDS).start()

    def _sweep(self) -> None:
        for config in map(conf.get_config, self._transports):
            for shard in range(config.shards.layout.in_use):
                self._threads.run(config.name, shard, partial(self._sweep_shard, config, shard))

    def _sweep_shard(self, config: conf.QueueConfig, shard: int) -> None:
        transport = self._transports[config.name]
        prefix = config.shards.prefix(shard)
        try:
            if self._options.burst:
                skip_windows(transport, prefix)
                return
            for handler in self._handlers:
                window = _get_window(handler, self._options.batch)
                call = calls.worker.sweep_windows(prefix, window, interval_ms=MIN_SWEEP_INTERVAL_MS)
                transport.perform(call)
            self._sweep_tasks(transport, prefix)
        except GroupQueueError as error:
            # Fetches report the outage, and the windows still end at their deadlines.
            log.debug(
                "Could not check open batching windows: %s", error, extra={"action": "sweep_failed"}
            )

    def _sweep_tasks(self, transport: RedisTransport, prefix: str) -> None:
        """Check a shard's watched task windows, and stop watching those that have closed."""
        # Take the set, so that a window that is opened during the sweep stays watched.
        with self._lock:
            windows = self._get_watched(prefix)
            self._watched[prefix] = set()
        try:
            for window in list(windows):
                call = calls.worker.sweep_windows(prefix, window, interval_ms=MIN_SWEEP_INTERVAL_MS)
                still_open = transport.perform(call)
                if still_open == 0:
                    windows.remove(window)
        finally:
            with self._lock:
                self._watched[prefix] |= windows


def _get_handlers() -> list[Handler[Any]]:
    return [handler for handler in registered().values() if handler.window_ms]


def _get_window(handler: Handler[Any], max_batch: int | None) -> Window:
    """Return a handler's window. `max_batch` is --batch, which limits a single group's batch."""
    size = handler.batch or 0  # With 0, no number of messages closes the window early.
    if max_batch and not handler.across_groups:
        size = min(size, max_batch)
    return Window(handler.label, handler.window_ms, size, handler.across_groups)
