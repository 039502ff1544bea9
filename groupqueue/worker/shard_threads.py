"""Run per-shard calls in threads so that a hung shard doesn't block the others."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable

from groupqueue import conf

log = logging.getLogger("groupqueue.worker")

# The total time to wait for all shards of a queue.
MAX_WAIT_SECONDS = 0.4


class ShardThreads:
    """Runs one call at a time per shard. A slow call continues in the background.

    While the servers are responsive, calls run sequentially and share one connection.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._threads: dict[tuple[str, int], threading.Thread] = {}

    def run(self, queue: str, shard: int, function: Callable[[], object]) -> None:
        """Call a function, unless the previous call for this shard is still running."""
        last = self._threads.get((queue, shard))
        if last and last.is_alive():
            return
        shards = conf.get_config(queue).shards.layout.in_use
        if shards == 1:
            function()
            return
        name = f"groupqueue-{self._name}-{queue}-{shard}"
        thread = threading.Thread(target=self._call, args=(function,), name=name, daemon=True)
        try:
            thread.start()
        except RuntimeError:  # The thread limit has been reached.
            function()
            return
        self._threads[queue, shard] = thread
        thread.join(MAX_WAIT_SECONDS / shards)

    def join(self) -> None:
        """Wait for all running calls to finish."""
        for thread in list(self._threads.values()):
            thread.join()

    def _call(self, function: Callable[[], object]) -> None:
        try:
            function()
        except Exception:
            log.exception(
                "Unexpected error in the %s thread",
                self._name,
                extra={"action": "lease_keeper_failed"},
            )
