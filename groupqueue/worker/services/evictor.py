"""Start an eviction when a heartbeat shows that a server is nearly full, and log its outcome."""

from __future__ import annotations

import contextlib
import logging
import threading
import time
from collections.abc import Callable, Hashable, Mapping
from functools import partial

from django.db import connections

from groupqueue import conf
from groupqueue.common.time_formats import format_duration
from groupqueue.core.server_memory import Memory
from groupqueue.exceptions import GroupQueueError
from groupqueue.transport.connections import get_server_name, get_transport
from groupqueue.transport.redis import RedisTransport
from groupqueue.worker.background_threads import ThreadGroup
from groupqueue.worker.services.eviction import (
    LEASE_TTL_SECONDS,
    Deleted,
    EvictionInterrupted,
    ServerEviction,
    Shard,
    needs_room,
)

log = logging.getLogger("groupqueue.worker")

# A busy queue can fill a small server between two heartbeats, so keep watching it for a while.
WATCH_SECONDS = 30.0
MIN_INTERVAL_SECONDS = 0.25
MAX_INTERVAL_SECONDS = 5.0
# If live work fills the server, scanning it again finds little. Pause for a multiple of the time
# that the last scan took.
PAUSE_FACTOR = 5
MAX_PAUSE_SECONDS = 30.0
LOG_INTERVAL_SECONDS = 60.0
STARTUP_TIMEOUT_SECONDS = 5.0
STOP_TIMEOUT_SECONDS = 1.0


class Evictor:
    """Applies EVICT_RESULTS, with a thread for each server that is nearly full."""

    def __init__(self, worker_id: str, transports: Mapping[str, RedisTransport]) -> None:
        self._worker_id = worker_id
        self._transports = transports
        self._threads = ThreadGroup()
        self._stopped = threading.Event()
        self._first_attempts: dict[Hashable, threading.Event] = {}
        """For each server that was nearly full, an event that is set after the first eviction."""

    def check(self, queue: str, prefix: str, memory: Memory | None) -> None:
        """Start evicting if necessary. `memory` is None if the heartbeat couldn't read it."""
        shard = Shard(queue, prefix, self._transports[queue])
        try:
            if self._stopped.is_set() or not needs_room(shard, memory):
                return
            server = _identify_server(shard)
        except GroupQueueError as error:
            _log_failure(queue, error)
            return
        attempted = self._first_attempts.setdefault(server, threading.Event())
        # At the thread limit, the next heartbeat tries again.
        run = partial(self._run, shard, attempted.set)
        self._threads.start(server, run, name="groupqueue-evictor")

    def wait_for_room(self) -> None:
        """Wait for the first evictions, so that a short-lived process can relay and schedule."""
        deadline = time.monotonic() + STARTUP_TIMEOUT_SECONDS
        for attempted in list(self._first_attempts.values()):
            attempted.wait(max(0.0, deadline - time.monotonic()))

    def stop(self) -> None:
        """Stop evicting, and let another worker take over."""
        self._stopped.set()
        self._threads.join(STOP_TIMEOUT_SECONDS)

    def _run(self, shard: Shard, on_attempt: Callable[[], None]) -> None:
        try:
            with contextlib.suppress(EvictionInterrupted):
                self._watch(shard, on_attempt)
        except GroupQueueError as error:
            _log_failure(shard.queue, error)
        finally:
            on_attempt()
            connections.close_all()

    def _watch(self, full_shard: Shard, on_attempt: Callable[[], None]) -> None:
        """Keep making room until the server has needed none for WATCH_SECONDS."""
        shards = self._find_shards(full_shard)
        eviction = ServerEviction(shards, self._worker_id, self._stopped)
        eviction.hold_lease()
        deadline = time.monotonic() + WATCH_SECONDS
        interval_seconds = MIN_INTERVAL_SECONDS
        next_log_at = 0.0
        try:
            # After resharding or a slot migration, a later heartbeat starts again.
            while self._find_shards(full_shard) == shards:
                started_at = time.monotonic()
                has_room = eviction.make_room()
                has_evicted = eviction.last_evicted_at >= started_at
                now = time.monotonic()
                on_attempt()
                if eviction.deleted and now >= next_log_at:
                    _log_deleted(eviction.deleted)
                    next_log_at = now + LOG_INTERVAL_SECONDS

                has_needed_room = has_evicted or not has_room
                if has_needed_room:
                    deadline = now + WATCH_SECONDS
                interval_seconds = _next_interval(
                    interval_seconds, has_room=has_room, has_evicted=has_evicted
                )
                pause_seconds = interval_seconds
                if not has_room:
                    scan_seconds = now - started_at
                    pause_seconds += min(scan_seconds * PAUSE_FACTOR, MAX_PAUSE_SECONDS)
                    # Keep the lease during the pause, or another worker would repeat the scan.
                    eviction.hold_lease(pause_seconds + LEASE_TTL_SECONDS)
                if now >= deadline or self._stopped.wait(pause_seconds):
                    return
        finally:
            _log_deleted(eviction.deleted)
            eviction.hold_lease(seconds=0)  # Give up the lease.

    def _find_shards(self, full_shard: Shard) -> list[Shard]:
        """Return the shards on the same server, even of queues that this worker doesn't serve."""
        server = _identify_server(full_shard)
        shards = []
        for queue in sorted(conf.configured_queues()):
            config = conf.get_config(queue)
            if not config.evict_results:
                continue
            # A queue on another server may be unreachable or misconfigured.
            with contextlib.suppress(GroupQueueError):
                if get_server_name(queue) != get_server_name(full_shard.queue):
                    continue
                transport = self._transports.get(queue) or get_transport(queue)
                for prefix in config.shards.prefixes:
                    shard = Shard(queue, prefix, transport)
                    if _identify_server(shard) == server:
                        shards.append(shard)
        return shards or [full_shard]


def _next_interval(seconds: float, *, has_room: bool, has_evicted: bool) -> float:
    """Return the next interval between checks, which grows while checking achieves nothing."""
    is_full_of_live_work = not has_room and not has_evicted
    if is_full_of_live_work:
        return min(2 * seconds, MAX_INTERVAL_SECONDS)
    return MIN_INTERVAL_SECONDS


def _identify_server(shard: Shard) -> Hashable:
    """Return a value that is equal for shards on the same server or cluster node."""
    if shard.transport.node_of(shard.prefix) is None:
        shard.transport.client_of(shard.prefix)  # Loads a cluster's slot map.
    return get_server_name(shard.queue), shard.transport.node_of(shard.prefix)


def _log_deleted(deleted_by_queue: dict[str, Deleted]) -> None:
    """Log the deletions, and reset the counts."""
    while deleted_by_queue:
        queue, deleted = deleted_by_queue.popitem()
        if deleted.results:
            log.warning(
                "Redis is nearly full: deleted %s task results older than %s from queue %r",
                deleted.results,
                format_duration(deleted.retention_seconds),
                queue,
                extra={
                    "action": "results_evicted",
                    "queue": queue,
                    "results": deleted.results,
                    "seconds": deleted.retention_seconds,
                },
            )
        if deleted.history_entries or deleted.metric_minutes:
            log.warning(
                "Redis is nearly full: deleted the oldest %s history entries and %s minutes of"
                " topic metrics from queue %r",
                deleted.history_entries,
                deleted.metric_minutes,
                queue,
                extra={"action": "history_evicted", "queue": queue},
            )


def _log_failure(queue: str, error: GroupQueueError) -> None:
    fields = {"action": "eviction_failed", "queue": queue}
    log.warning("Could not evict task results: %s", error, extra=fields)
