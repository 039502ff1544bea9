"""Expire the leases of crashed worker processes.

Their groups can then be claimed immediately instead of after the visibility timeout.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from functools import partial

from groupqueue import conf
from groupqueue.core import calls
from groupqueue.exceptions import GroupQueueError
from groupqueue.transport.connections import new_transport
from groupqueue.worker.background_threads import ThreadGroup
from groupqueue.worker.logs import describe_shard

log = logging.getLogger("groupqueue.worker")


class Reaper:
    """Cleans up after crashed worker processes without blocking the supervisor."""

    def __init__(self, queues: Sequence[str]) -> None:
        self._queues = queues
        self._threads = ThreadGroup()

    def reap(self, worker_id: str, shards: Mapping[str, int]) -> None:
        """Expire the leases of a dead process, using one thread per shard.

        `shards` maps queue names to the shard counts that the process reported. A queue is only
        listed if it has more shards than its SHARDS setting specifies.
        """
        for queue in self._queues:
            for shard in range(shards.get(queue) or conf.get_config(queue).shards.setting):
                key, name = (queue, shard, worker_id), f"groupqueue-reaper-{queue}-{shard}"
                try:
                    self._threads.start(key, partial(_reap_shard, *key), name=name)
                except RuntimeError as error:  # The thread limit has been reached.
                    _log_failure(queue, shard, worker_id, error)

    def wait(self, seconds: float) -> None:
        """Wait up to `seconds` for pending cleanups to finish."""
        self._threads.join(seconds)


def _reap_shard(queue: str, shard: int, worker_id: str) -> None:
    """Expire a dead worker's leases on one shard, and unregister the worker.

    Requests still in transit have no effect: their settlements refer to expired leases, and their
    claims are rejected.
    """
    prefix = conf.get_config(queue).shards.prefix(shard)
    try:
        transport = new_transport(queue, patient=False)
        try:
            expired = transport.recover(
                worker_id, 0, calls.ALL_FETCHES, is_dead=True, prefix=prefix
            )
            transport.perform(calls.depart(prefix, worker_id, is_lost=True))
        finally:
            transport.close()
    except (GroupQueueError, OSError) as error:
        _log_failure(queue, shard, worker_id, error)
        return
    if expired:
        log.info(
            "Recovered %s in %s from dead worker %s",
            "1 group" if expired == 1 else f"{expired} groups",
            describe_shard(queue, shard),
            worker_id,
            extra={"action": "leases_ended", "queue": queue, "shard": shard, "leases": expired},
        )


def _log_failure(queue: str, shard: int, worker_id: str, error: Exception) -> None:
    log.warning(
        "Could not recover the leases of dead worker %s in %s; leaving them to expire: %s",
        worker_id,
        describe_shard(queue, shard),
        error,
        extra={"action": "burial_failed", "queue": queue, "shard": shard},
    )
