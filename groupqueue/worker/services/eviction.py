"""Free a server's memory by deleting what finished work has left there, oldest first.

Results have no index. Each round therefore samples their ages, chooses a cutoff, and scans for the
results that are older. All queues and shards on the server get the same cutoff.

Only one worker evicts from a server at a time. It holds the *leader lease*, a lock in Redis that
expires unless the worker renews it.
"""

from __future__ import annotations

import itertools
import math
import threading
import time
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple, TypeVar

from groupqueue.core.calls import ScriptCall, eviction
from groupqueue.core.server_memory import TARGET_RATIO, Memory
from groupqueue.exceptions import ServerOutOfMemory
from groupqueue.queues.finished_results import FinishedResults
from groupqueue.transport.diagnostics.memory import read_server_memory
from groupqueue.transport.redis import RedisTransport

T = TypeVar("T")

LEASE_TTL_SECONDS = 10.0
LEASE_RENEWAL_SECONDS = 2.0
SAMPLE_SIZE = 300
# How far above its target a server may stay, as a share of maxmemory. Each round costs a scan.
TOLERANCE = 0.05
# A page may be polling for a newer result, so it is only deleted if memory is critical.
MIN_RESULT_AGE_MS = 60_000
# The shares of maxmemory that the histories keep: at first, and once no results are left.
HISTORY_RATIO = 0.2
MIN_HISTORY_RATIO = 0.02
# A brief burst shouldn't cost the history: its results can be evicted once their rows are deleted.
LAST_RESORT_SECONDS = 3.0
# The share of results and history to delete if only its rejections show that a server is full.
UNMEASURED_SHARE = 1 - TARGET_RATIO
MIN_UNMEASURED_HISTORY_BYTES = 1_000_000
# A provider may only measure its own limit periodically, and reject writes until then.
PROVIDER_DELAY_SECONDS = 30.0


class EvictionInterrupted(Exception):
    """The worker is stopping, or another worker holds the leader lease."""


class Shard(NamedTuple):
    """A shard of a queue that has EVICT_RESULTS."""

    queue: str
    prefix: str
    transport: RedisTransport


@dataclass
class Deleted:
    """What was deleted from one queue."""

    results: int = 0
    retention_seconds: float = 0.0
    history_entries: int = 0
    metric_minutes: int = 0


class ServerEviction:
    """Evicts from the given shards, which share a server. The first shard stores the lease."""

    def __init__(self, shards: Sequence[Shard], worker_id: str, stopped: threading.Event) -> None:
        self.deleted: defaultdict[str, Deleted] = defaultdict(Deleted)
        """What has been deleted, by queue. The caller may remove entries."""
        self.last_evicted_at = -math.inf
        """The monotonic time at which results were last deleted."""
        self._first = shards[0]
        self._shards = [
            FinishedResults(shard.queue, shard.prefix, partial(self._perform, shard.transport))
            for shard in shards
        ]
        self._worker_id = worker_id
        self._stopped = stopped
        self._renew_at = 0.0
        """The monotonic time at which to renew the lease."""
        self._critical_since = math.inf
        """The monotonic time at which memory became critical, or infinity if it isn't critical."""
        self._provider_round_at = -math.inf
        """The monotonic time of the last eviction during a provider's current rejections."""

    def make_room(self) -> bool:
        """Evict if the server is nearly full, and return whether it has room now."""
        election = self._measure()
        if election.memory is None:
            if has_rejected_calls(self._first):
                return self._make_room_unmeasured(election.now_ms)
            return True
        memory = election.memory
        if memory.is_nearly_full:
            self._limit_history(memory.limit_bytes * HISTORY_RATIO)
            self._evict_results(is_critical=memory.is_critical)
            memory = self._read_memory()
        if not memory.is_critical:
            self._critical_since = math.inf
            # The provider has a limit that INFO doesn't show, or the policy has nothing to evict.
            if is_rejecting_writes(self._first):
                return self._make_room_for_provider(election.now_ms)
            self._provider_round_at = -math.inf
            return not memory.is_nearly_full
        # Deleting results wasn't enough. If that lasts, delete metrics and more of the history.
        self._critical_since = min(self._critical_since, time.monotonic())
        if time.monotonic() - self._critical_since >= LAST_RESORT_SECONDS:
            self._drop_metrics()
            self._trim_history_for_room()
        return False

    def hold_lease(self, seconds: float = LEASE_TTL_SECONDS) -> eviction.Election:
        """Keep other workers from evicting for a time, or raise EvictionInterrupted."""
        ttl_ms = max(1, round(seconds * 1000))
        call = eviction.elect_evictor(self._first.prefix, self._worker_id, ttl_ms)
        election = self._first.transport.perform(call)
        if not election.is_elected:
            raise EvictionInterrupted
        self._renew_at = time.monotonic() + LEASE_RENEWAL_SECONDS
        return election

    def _make_room_for_provider(self, now_ms: int) -> bool:
        """Evict, unless the provider may not have noticed the last eviction yet."""
        if time.monotonic() - self._provider_round_at < PROVIDER_DELAY_SECONDS:
            return False
        has_room = self._make_room_unmeasured(now_ms)
        if not has_room:
            self._provider_round_at = time.monotonic()
        return has_room

    def _make_room_unmeasured(self, now_ms: int) -> bool:
        """Like `make_room`, for a server that only shows that it is full by rejecting calls."""
        first = self._first
        had_results = self._drop_oldest(UNMEASURED_SHARE, now_ms, min_age_ms=0)
        if not had_results:
            self._drop_metrics()
        history_bytes = sum(self._measure_history()) * (1 - UNMEASURED_SHARE)
        self._limit_history(max(history_bytes, MIN_UNMEASURED_HISTORY_BYTES))
        # Forget the earlier rejections, and probe the server again.
        first.transport.full_nodes.discard(first.transport.node_of(first.prefix))
        return not has_rejected_calls(first)

    def _evict_results(self, *, is_critical: bool) -> None:
        """Delete a growing share of the results, until memory use is close to its target."""
        min_age_ms = 0 if is_critical else MIN_RESULT_AGE_MS
        # The first round assumes that results use all of the memory, the second half, and so on.
        for round_number in itertools.count():
            election = self._measure()
            if election.memory is None or election.memory.ratio <= TARGET_RATIO + TOLERANCE:
                return
            excess_share = 1 - TARGET_RATIO / election.memory.ratio
            share = min(1.0, excess_share * 2**round_number)
            has_found_any = self._drop_oldest(share, election.now_ms, min_age_ms=min_age_ms)
            if share == 1 or not has_found_any:
                return

    def _drop_oldest(self, share: float, now_ms: int, *, min_age_ms: int) -> bool:
        """Delete a share of the results that are old enough. Return whether there were any."""
        cutoff_ms = now_ms - min_age_ms
        times_ms = self._sample_times(cutoff_ms)
        if not times_ms:
            return False
        if share < 1:
            cutoff_ms = times_ms[math.floor(len(times_ms) * share)]
        for shard in self._shards:
            for count in shard.drop(cutoff_ms, is_eviction=True):
                self.deleted[shard.queue].results += count
                self.last_evicted_at = time.monotonic()
                self.deleted[shard.queue].retention_seconds = (now_ms - cutoff_ms) / 1000
        return True

    def _sample_times(self, cutoff_ms: int) -> list[int]:
        """Return the sorted times of some results. A scan returns keys in random order."""
        times_ms: list[int] = []
        scans = [shard.scan(cutoff_ms) for shard in self._shards]
        for pages in itertools.zip_longest(*scans, fillvalue=()):
            times_ms += [task.changed_ms for page in pages for task in page]
            if len(times_ms) >= SAMPLE_SIZE:
                break
        return sorted(times_ms)

    def _measure_history(self) -> list[int]:
        """Return the size of each shard's history in bytes. Without a limit, nothing is deleted."""
        return [
            shard.perform(eviction.shrink_history(shard.prefix, None)).size_bytes
            for shard in self._shards
        ]

    def _limit_history(self, max_bytes: float) -> None:
        """Shrink all histories by the same factor, until together they fit in `max_bytes`."""
        sizes = self._measure_history()
        total_bytes = sum(sizes)
        if total_bytes <= max_bytes:
            return
        for shard, size_bytes in zip(self._shards, sizes, strict=True):
            call = eviction.shrink_history(shard.prefix, int(size_bytes * max_bytes / total_bytes))
            while True:
                entries = shard.perform(call).deleted_entries
                if not entries:
                    break
                self.deleted[shard.queue].history_entries += entries

    def _trim_history_for_room(self) -> None:
        """Delete as much history as live work needs, and none if that alone fills the server."""
        memory = self._read_memory()
        other_bytes = memory.used_bytes - sum(self._measure_history())
        min_bytes = memory.limit_bytes * MIN_HISTORY_RATIO
        can_make_room = other_bytes + min_bytes < memory.limit_bytes
        if memory.is_critical and can_make_room:
            self._limit_history(max(memory.critical_bytes - other_bytes, min_bytes))

    def _drop_metrics(self) -> None:
        for shard in self._shards:
            minutes = shard.perform(eviction.drop_metrics(shard.prefix))
            if minutes:
                self.deleted[shard.queue].metric_minutes += minutes

    def _measure(self) -> eviction.Election:
        """Renew the lease and read the memory use, from the client if the script can't."""
        election = self.hold_lease()
        memory = election.memory or read_server_memory(self._first.transport, self._first.prefix)
        return election._replace(memory=memory)

    def _read_memory(self) -> Memory:
        return self._measure().memory or Memory(used_bytes=0, limit_bytes=0)

    def _perform(self, transport: RedisTransport, call: ScriptCall[T]) -> T:
        """Perform a call, first renewing the lease if that is due."""
        if self._stopped.is_set():
            raise EvictionInterrupted
        if time.monotonic() >= self._renew_at:
            self.hold_lease()
        return transport.perform(call)


def needs_room(shard: Shard, memory: Memory | None) -> bool:
    """Return whether to start evicting, given the memory use that a script has read, if any."""
    memory = memory or read_server_memory(shard.transport, shard.prefix)
    if memory is None:
        return has_rejected_calls(shard)
    # Earlier rejections don't count here, because another worker may have made room since.
    return memory.is_nearly_full or is_rejecting_writes(shard)


def is_rejecting_writes(shard: Shard) -> bool:
    """Return whether a server has no room for even the smallest write."""
    try:
        shard.transport.perform(eviction.probe_memory(shard.prefix))
    except ServerOutOfMemory:
        return True
    return False


def has_rejected_calls(shard: Shard) -> bool:
    """Return whether a server is full, or had no room for a call since the last eviction.

    A probe alone isn't enough: a server may have room for it, but not for the relay's batch.
    """
    if is_rejecting_writes(shard):
        return True
    return shard.transport.node_of(shard.prefix) in shard.transport.full_nodes
