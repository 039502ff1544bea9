"""Run per-shard calls in threads so that an unresponsive shard doesn't block the others."""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial

from groupqueue import conf
from groupqueue.common.service_threads import mark_busy
from groupqueue.worker.background_threads import ThreadGroup

log = logging.getLogger("groupqueue.worker")

# The total time to wait for all shards of a queue.
MAX_WAIT_SECONDS = 0.4


class ShardThreads:
    """Runs one call at a time per shard. A slow call continues in the background.

    While the servers are responsive, calls run sequentially and share one connection.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._threads = ThreadGroup()

    def run(self, queue: str, shard: int, function: Callable[[], object]) -> None:
        """Call a function, unless the previous call for this shard is still running."""
        if self._threads.is_running((queue, shard)):
            return
        shards = conf.get_config(queue).shards.layout.in_use
        if shards == 1:
            function()
            return
        name = f"groupqueue-{self._name}-{queue}-{shard}"
        try:
            thread = self._threads.start((queue, shard), partial(self._call, function), name=name)
        except RuntimeError:  # The thread limit has been reached.
            function()
            return
        thread.join(MAX_WAIT_SECONDS / shards)

    def join(self) -> None:
        """Wait for all running calls to finish."""
        self._threads.join()

    def _call(self, function: Callable[[], object]) -> None:
        mark_busy()
        try:
            function()
        except Exception:
            log.exception(
                "Unexpected error in the %s thread",
                self._name,
                extra={"action": "lease_keeper_failed"},
            )
