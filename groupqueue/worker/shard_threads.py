"""How does a thread ask shard after shard without being held up by those that hang?"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable

from groupqueue import conf

log = logging.getLogger("groupqueue.worker")

# For all shards of a queue together.
PATIENCE_SECONDS = 0.4


class ShardThreads:
    """Does one thing at a time per shard, in a thread that is left to itself if it takes long.

    While servers answer, errands follow each other and so share one connection.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._threads: dict[tuple[str, int], threading.Thread] = {}

    def run(self, queue: str, shard: int, errand: Callable[[], object]) -> None:
        """Do an errand, unless the shard's last one is still under way."""
        last = self._threads.get((queue, shard))
        if last and last.is_alive():
            return
        shards = conf.get_config(queue).shards.layout.in_use
        if shards == 1:
            errand()
            return
        name = f"groupqueue-{self._name}-{queue}-{shard}"
        thread = threading.Thread(target=self._do, args=(errand,), name=name, daemon=True)
        try:
            thread.start()
        except RuntimeError:  # the system has no thread left
            errand()
            return
        self._threads[queue, shard] = thread
        thread.join(PATIENCE_SECONDS / shards)

    def finish(self) -> None:
        """Wait for all errands that are under way."""
        for thread in list(self._threads.values()):
            thread.join()

    def _do(self, errand: Callable[[], object]) -> None:
        try:
            errand()
        except Exception:
            log.exception("a %s broke off", self._name, extra={"action": "lease_keeper_failed"})
