"""Maintain a shard after each heartbeat, because queues have no process of their own to do it."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Mapping

from groupqueue import conf
from groupqueue.common.time_formats import format_duration
from groupqueue.conf.schema import Retention
from groupqueue.core import calls
from groupqueue.core.inspection.snoozes import decode_snoozes
from groupqueue.core.validators import to_milliseconds
from groupqueue.exceptions import GroupQueueError
from groupqueue.handlers import registered
from groupqueue.transport.redis import RedisTransport
from groupqueue.worker.logs import describe_shard
from groupqueue.worker.services.evictor import Evictor

log = logging.getLogger("groupqueue.worker")

# Each trim deletes about 500 dead letters. The limit keeps it from delaying the next heartbeat.
MAX_TRIMS_PER_HEARTBEAT = 10


class Maintenance:
    """Acts on what a heartbeat's reply says about its shard."""

    def __init__(
        self,
        transports: Mapping[str, RedisTransport],
        start_job: Callable[[str, str], None],
        evictor: Evictor,
    ) -> None:
        self._transports = transports
        self._start_job = start_job
        self._evictor = evictor
        self._clock_rollbacks_ms: dict[tuple[str, int], int] = {}

    def run(self, reply: calls.worker.Heartbeat, name: str, shard: int) -> None:
        """Start unclaimed bulk jobs, and apply DEAD_RETENTION and EVICT_RESULTS."""
        config = conf.get_config(name)
        if shard == 0:
            for job_id in reply.jobs:
                self._start_job(name, job_id)
        if config.dead_retention != Retention():  # An empty Retention has no limits.
            self._trim(name, shard)
        if config.evict_results:
            self._evictor.check(name, config.shards.prefix(shard), reply.memory)

    def log_warnings(self, reply: calls.worker.Heartbeat, name: str, shard: int) -> None:
        """Log a clock that has moved backwards, and groups that keep snoozing."""
        self._check_clock(name, shard, reply.clock_rollback_ms)
        if snoozes := decode_snoozes(reply.snoozes):
            log.warning(
                "Group %r in %s has been snoozing for %s (snoozing groups: %s)",
                snoozes.longest_group,
                describe_shard(name, shard),
                format_duration(snoozes.longest_seconds),
                snoozes.groups if snoozes.is_complete else f"at least {snoozes.groups}",
                extra={
                    "action": "group_snoozing",
                    "queue": name,
                    "group": snoozes.longest_group,
                    "seconds": snoozes.longest_seconds,
                },
            )

    def adopt(self, transport: RedisTransport, prefix: str) -> None:
        """Unpark the groups that are waiting for a handler, if this worker has that handler."""
        topics = list(registered())
        if not topics:
            return
        cursor = "0"  # As with SCAN, this is both the first cursor and the last.
        while True:
            cursor = transport.perform(calls.worker.adopt(prefix, topics, cursor)).cursor
            if cursor == "0":
                return

    def _check_clock(self, name: str, shard: int, rollback_ms: int) -> None:
        """Log one warning each time a server's clock moves backwards."""
        if rollback_ms and rollback_ms != self._clock_rollbacks_ms.get((name, shard)):
            log.warning(
                "The server clock for %s moved backwards by %.0f seconds",
                describe_shard(name, shard),
                rollback_ms / 1000,
                extra={
                    "action": "clock_went_back",
                    "queue": name,
                    "shard": shard,
                    "seconds": rollback_ms / 1000,
                },
            )
        self._clock_rollbacks_ms[name, shard] = rollback_ms

    def _trim(self, name: str, shard: int) -> None:
        """Delete the dead letters that exceed DEAD_RETENTION, and log how many."""
        call = _build_trim_call(conf.get_config(name), shard)
        fields = {"action": "dead_letters_trimmed", "queue": name, "shard": shard}
        trimmed = 0
        try:
            for _ in range(MAX_TRIMS_PER_HEARTBEAT):
                deleted = self._transports[name].perform(call)
                if not deleted:
                    break
                trimmed += deleted
        except GroupQueueError as error:
            log.warning("Could not trim dead letters: %s", error, extra=fields)
        if trimmed:
            log.warning(
                "Deleted %s dead letters from %s to stay within the DEAD_RETENTION limits",
                trimmed,
                describe_shard(name, shard),
                extra=fields | {"letters": trimmed},
            )


def _build_trim_call(config: conf.QueueConfig, shard: int) -> calls.ScriptCall[int]:
    """Return the call that applies DEAD_RETENTION to a shard, with its share of the count."""
    retention = config.dead_retention
    max_age_ms = None
    if retention.max_age_seconds is not None:
        max_age_ms = to_milliseconds(retention.max_age_seconds, "age")
    max_count = None
    if retention.max_count is not None:
        layout = config.shards.layout
        # During resharding, allow each shard the larger of its old and new shares.
        shard_count = min(layout.shards, layout.former) if layout.is_changing else layout.shards
        max_count = math.ceil(retention.max_count / shard_count)
    prefix = config.shards.prefix(shard)
    return calls.dead_letters.trim(prefix, max_age_ms=max_age_ms, max_count=max_count)
