"""Track unavailable nodes, so that an outage doesn't make every call wait for a timeout."""

from __future__ import annotations

import contextvars
import os
import threading
import time
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from groupqueue.common.trace_suppression import suppress_tracing
from groupqueue.transport.driver.client_cloning import clone_client, pools
from groupqueue.transport.driver.cluster_routing import Address
from groupqueue.transport.driver.sync_async_conversion import to_sync_client
from groupqueue.transport.error_translation import DRIVER_ERRORS, is_timeout

# After this long without a failed call, the next failure is treated as a new outage.
OUTAGE_EXPIRY_SECONDS = 300.0
PROBE_INTERVAL_SECONDS = 0.05


@dataclass
class Outage:
    """The details of a node's current outage, which lasts until a call to the node succeeds."""

    failed_at: float
    waited_seconds: float = 0.0
    """How long calls have waited for the node. Concurrent waits count once."""
    probe_pid: int = 0
    """The process in which a probe is running. A forked child doesn't inherit the thread."""
    trial_shards: dict[str, str] = field(default_factory=dict)
    """The shard of each queue that is still queried after a timeout. Not used in a cluster."""

    @property
    def is_frozen(self) -> bool:
        """Whether the node timed out and hasn't answered a background health check since then."""
        return self.probe_pid == os.getpid()


class Health:
    """The current outages of one CONNECTION, keyed by node address, or by None outside a cluster.

    Threads and event loops share it without a lock. A race costs at most an extra wait or probe.
    """

    def __init__(self) -> None:
        self.outages: dict[Address | None, Outage] = {}
        self.full_nodes: set[Address | None] = set()
        """The nodes that have rejected a call for lack of memory. An eviction removes its node."""

    def outage(self, address: Address | None) -> Outage | None:
        """Return the node's current outage, if any."""
        outage = self.outages.get(address)
        if outage and time.monotonic() - outage.failed_at < OUTAGE_EXPIRY_SECONDS:
            return outage
        return None

    def is_frozen(self, address: Address | None) -> bool:
        """Return whether a call to the node can be expected to time out."""
        outage = self.outage(address)
        return outage is not None and outage.is_frozen

    def record_success(self, address: Address | None) -> None:
        """End the node's outage."""
        self.outages.pop(address, None)

    def record_wait(self, address: Address | None, since: float) -> Outage:
        """Record that a call has been waiting for the node from `since` until now."""
        outage = self.outages[address] = self.outage(address) or Outage(since)
        now = time.monotonic()
        outage.waited_seconds += now - max(since, outage.failed_at)
        outage.failed_at = now
        return outage

    def record_timeout(
        self, address: Address | None, since: float, client: Any, prefix: str
    ) -> Outage:
        """Mark the node as unresponsive until a background probe gets a reply."""
        outage = self.record_wait(address, since)
        if not outage.is_frozen:
            probe = threading.Thread(
                target=contextvars.Context().run,  # Without the caller's deadline.
                args=(self._probe, address, outage, client, prefix),
                name="groupqueue-node-probe",
                daemon=True,
            )
            outage.probe_pid = os.getpid()
            try:
                probe.start()
            except BaseException as error:
                outage.probe_pid = 0
                if not isinstance(error, RuntimeError):  # Out of threads, or shutting down.
                    raise
        return outage

    @suppress_tracing()
    def _probe(self, address: Address | None, outage: Outage, client: Any, prefix: str) -> None:
        # After any outcome but a timeout, real calls are let through and report their own errors.
        with suppress(Exception):
            while self.outage(address) is outage:
                if _responds(client, prefix):
                    self.record_success(address)
                    break
                time.sleep(PROBE_INTERVAL_SECONDS)
        outage.probe_pid = 0


def _responds(client: Any, prefix: str) -> bool:
    """Probe a node and return False if it times out. Other errors are raised."""
    probe = clone_client(to_sync_client(client))
    try:
        probe.eval("return 1", 1, prefix)  # Unlike PING, this blocks during CLIENT PAUSE WRITE.
    except DRIVER_ERRORS as error:
        if is_timeout(error):
            return False
        raise
    finally:
        for pool in pools(probe):
            pool.disconnect()
    return True
