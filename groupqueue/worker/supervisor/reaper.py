"""What becomes of the groups of a worker process that has died while its supervisor lives?

The supervisor ends its leases, so that they go on at once instead of after the visibility timeout.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Mapping, Sequence

from groupqueue import conf
from groupqueue.core import calls
from groupqueue.exceptions import GroupQueueError
from groupqueue.transport.connections import new_transport
from groupqueue.worker.logs import place

log = logging.getLogger("groupqueue.worker")


class Reaper:
    """What the supervisor does for its dead; it never waits for a server meanwhile."""

    def __init__(self, queues: Sequence[str]) -> None:
        self._queues = queues
        self._under_way: list[threading.Thread] = []

    def begin(self, worker_id: str, shards: Mapping[str, int]) -> None:
        """End the leases of a process that is gone, in each shard by a thread of its own.

        `shards` has the process's word on queues with more shards than the settings say.
        """
        self._under_way = [thread for thread in self._under_way if thread.is_alive()]
        places = [
            (queue, shard)
            for queue in self._queues
            for shard in range(shards.get(queue) or conf.get_config(queue).shards.setting)
        ]
        for queue, shard in places:
            thread = threading.Thread(
                target=_bury,
                args=(queue, shard, worker_id),
                name=f"groupqueue-reaper-{queue}-{shard}",
                daemon=True,
            )
            try:
                thread.start()
            except RuntimeError as error:  # the system has no thread left
                _tell_failed(queue, shard, worker_id, error)
            else:
                self._under_way.append(thread)

    def wait(self, seconds: float) -> None:
        """Let what has begun come to its end, for so long at most."""
        deadline = time.monotonic() + seconds
        for thread in self._under_way:
            thread.join(max(0.0, deadline - time.monotonic()))


def _bury(queue: str, shard: int, worker_id: str) -> None:
    """End the leases of a dead process as if they had run out, and take it out of the registry.

    What it has sent, and the server has not read yet, will change nothing: its settlements name
    leases that have ended, and its turns claim no more.
    """
    prefix = conf.get_config(queue).shards.prefix(shard)
    try:
        transport = new_transport(queue, patient=False)
        try:
            ended = transport.recover(worker_id, 0, calls.ALL_FETCHES, is_dead=True, prefix=prefix)
            transport.perform(calls.depart(prefix, worker_id))
        finally:
            transport.close()
    except (GroupQueueError, OSError) as error:
        _tell_failed(queue, shard, worker_id, error)
        return
    if ended:
        log.info(
            "%s of %s went on without worker %s, which has died",
            "1 group" if ended == 1 else f"{ended} groups",
            place(queue, shard),
            worker_id,
            extra={"action": "leases_ended", "queue": queue, "shard": shard, "leases": ended},
        )


def _tell_failed(queue: str, shard: int, worker_id: str, error: Exception) -> None:
    log.warning(
        "the leases of worker %s, which has died, cannot be ended in %s and run out: %s",
        worker_id,
        place(queue, shard),
        error,
        extra={"action": "burial_failed", "queue": queue, "shard": shard},
    )
