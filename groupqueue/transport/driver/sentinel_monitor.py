"""Query the Sentinels for a primary's replicas and failovers."""

from __future__ import annotations

import time
from typing import Any

import redis

from groupqueue.transport.error_translation import DRIVER_ERRORS, CommandNotExecuted, is_timeout

SKIP_AFTER_TIMEOUT_SECONDS = 60.0


class SentinelMonitor:
    """Queries the state of a primary from a client's Sentinels.

    Every Sentinel is queried, because only the one that leads a failover reports that failover.
    """

    def __init__(self, client: redis.Redis) -> None:
        self._pool: Any = client.connection_pool
        self._skipped_until: dict[int, float] = {}

    def has_replica(self) -> bool:
        """Return whether any Sentinel reports a replica, even a disconnected one.

        Raises:
            CommandNotExecuted: If no Sentinel responds.
        """
        if not (states := self._read_states()):
            raise CommandNotExecuted(
                f"no Sentinel reported the replicas of {self._pool.service_name!r}"
            )
        return any(int(state["num-slaves"]) for state in states)

    def stable_epoch(self) -> int | None:
        """Return the failover epoch, or None if a failover may be in progress."""
        states = self._read_states()
        if any("failover_in_progress" in state["flags"] for state in states):
            return None
        epochs = {int(state["config-epoch"]) for state in states}
        return epochs.pop() if len(epochs) == 1 else None

    def _read_states(self) -> list[dict[str, Any]]:
        states = []
        for sentinel in list(self._pool.sentinel_manager.sentinels):
            if time.monotonic() < self._skipped_until.get(id(sentinel), 0):
                continue
            try:
                states.append(sentinel.sentinel_masters()[self._pool.service_name])
            except (KeyError, *DRIVER_ERRORS) as error:
                if is_timeout(error):
                    retry_at = time.monotonic() + SKIP_AFTER_TIMEOUT_SECONDS
                    self._skipped_until[id(sentinel)] = retry_at
        if not states:
            self._skipped_until.clear()
        return states
