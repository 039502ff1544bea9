"""Remember what each shard has confirmed, and log and signal when a shard has lost it.

The scripts compare the evidence and store the report; see lua/worker/_data_loss.lua.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from groupqueue import conf, signals
from groupqueue.common import key_prefix_for_tests
from groupqueue.core import calls
from groupqueue.core.messages import from_epoch_ms
from groupqueue.worker.logs import describe_shard

log = logging.getLogger("groupqueue.worker")


class DataLossMonitor:
    """Keeps a worker's evidence for each shard from one heartbeat to the next."""

    def __init__(self, send_signal: Callable[..., None]) -> None:
        self._send_signal = send_signal
        self._evidence: dict[tuple[str, int], str] = {}
        # A test run deletes its keys, possibly while its workers are still running.
        self._initial = "" if key_prefix_for_tests.current() else calls.worker.FIRST_EVIDENCE

    def get_evidence(self, queue: str, shard: int) -> str:
        """Return the evidence to send with the next heartbeat."""
        return self._evidence.get((queue, shard), self._initial)

    def pop_evidence(self, queue: str, shard: int) -> str:
        """Return the evidence for a shard that the worker is leaving, and forget it."""
        return self._evidence.pop((queue, shard), "")

    def record_heartbeat(self, queue: str, shard: int, reply: calls.worker.Heartbeat) -> None:
        """Keep a heartbeat's new evidence, and report any loss."""
        self._evidence[queue, shard] = reply.evidence
        self.report(queue, shard, reply.data_lost_ms)

    def report(self, queue: str, shard: int, detected_ms: int) -> None:
        """Log and signal a loss, unless `detected_ms` is 0."""
        if not detected_ms:
            return
        text = "Redis has lost data in %s. Messages may be missing, repeated or out of order"
        if conf.get_config(queue).durable:
            text = (
                "Redis has lost data in %s. Its messages are being restored from the database, and"
                " some may be repeated"
            )
        log.error(
            text,
            describe_shard(queue, shard),
            extra={"action": "data_lost", "queue": queue, "shard": shard},
        )
        detected_at = from_epoch_ms(detected_ms)
        self._send_signal(
            signals.data_lost, None, queue=queue, shard=shard, detected_at=detected_at
        )
