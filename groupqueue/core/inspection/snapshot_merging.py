"""Merge per-shard snapshots into a snapshot of the whole queue."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

from groupqueue.core.calls import Flow
from groupqueue.core.calls.inspection import MAX_WORKERS_LISTED_PER_CALL
from groupqueue.core.inspection.partial_reads import SkippedShards, read_shards
from groupqueue.core.inspection.snapshot import (
    GroupView,
    Snapshot,
    TierView,
    UnhandledTopic,
    take_snapshot,
)
from groupqueue.core.inspection.snoozes import merge_snoozes
from groupqueue.core.inspection.topic_pauses import merge_pauses
from groupqueue.core.messages import from_epoch_ms
from groupqueue.core.shard_router import Shards

MAX_UNHANDLED_TOPICS = 100


def read_snapshot(
    shards: Shards,
    limit: int,
    skipped: SkippedShards | None,
    *,
    count_halted: bool = True,
    only: str = "",
) -> Flow[Snapshot]:
    """Merge the snapshots of all shards.

    The limit on the number of listed workers applies to all shards combined.
    """
    workers: set[str] = set()

    def read_shard(prefix: str) -> Flow[Snapshot]:
        remaining = MAX_WORKERS_LISTED_PER_CALL - len(workers)
        snapshot = yield from take_snapshot(
            prefix, limit, remaining, count_halted=count_halted, only=only
        )
        workers.update(worker.id for worker in snapshot.workers)
        return replace(snapshot, shard=shards.number(prefix))

    results = yield from read_shards(shards, read_shard, skipped)
    return merge_snapshots(list(results.values()), limit, sorted(skipped or ()))


def merge_snapshots(
    snapshots: Sequence[Snapshot], limit: int, unavailable: Sequence[int] = ()
) -> Snapshot:
    """Merge shard snapshots, keeping at most `limit` groups in each list."""
    if len(snapshots) == 1 and not unavailable:
        return snapshots[0]

    def merge_groups(name: str, sort_key: Callable[[GroupView], Any]) -> tuple[GroupView, ...]:
        views = (view for snapshot in snapshots for view in getattr(snapshot, name))
        return tuple(sorted(views, key=sort_key)[:limit])

    # Shard 0 takes precedence because a worker's entries on other shards may be stale.
    workers = {worker.id: worker for snapshot in reversed(snapshots) for worker in snapshot.workers}
    by_heartbeat = sorted(workers.values(), key=lambda worker: -worker.silent_seconds)
    stopped = next((snapshot for snapshot in snapshots if snapshot.stopped_since), snapshots[0])
    counters = Counter[str]()
    for snapshot in snapshots:
        counters.update(snapshot.counters)
    by_tier = zip(*(snapshot.tiers for snapshot in snapshots), strict=True)
    last_evicted = max(snapshots, key=_get_eviction_timestamp)
    return Snapshot(
        taken_at=snapshots[0].taken_at,
        tiers=tuple(TierView(tier=tiers[0].tier, **sum_tiers(tiers)) for tiers in by_tier),
        waiting=merge_groups("waiting", lambda view: -view.wait_seconds),
        leased=tuple(
            _with_holder_heartbeat(view, snapshots[0])
            for view in merge_groups("leased", lambda view: view.token or 0)
        ),
        parked=merge_groups("parked", lambda view: view.due_at or from_epoch_ms(0)),
        held=merge_groups("held", lambda view: view.state != "halted"),
        workers=tuple(by_heartbeat[:MAX_WORKERS_LISTED_PER_CALL]),
        worker_count=max(len(workers), snapshots[0].worker_count),
        workers_alive=snapshots[0].workers_alive,
        lost_workers=snapshots[0].lost_workers,
        counters=dict(counters),
        leases_counted_fully=all(snapshot.leases_counted_fully for snapshot in snapshots),
        halted=sum(snapshot.halted for snapshot in snapshots),
        dead_letters=sum(snapshot.dead_letters for snapshot in snapshots),
        stopped_since=stopped.stopped_since,
        stopped_reason=stopped.stopped_reason,
        rate=next((snapshot.rate for snapshot in snapshots if snapshot.rate), ""),
        is_rate_limited=any(snapshot.is_rate_limited for snapshot in snapshots),
        unhandled=_merge_unhandled(snapshots),
        snoozed=merge_snoozes(snapshot.snoozed for snapshot in snapshots),
        clock_back_seconds=max(snapshot.clock_back_seconds for snapshot in snapshots),
        data_lost_at=max(filter(None, (shard.data_lost_at for shard in snapshots)), default=None),
        replayed=sum(snapshot.replayed for snapshot in snapshots),
        scheduled=sum(snapshot.scheduled for snapshot in snapshots),
        runnable=sum(snapshot.runnable for snapshot in snapshots),
        results_evicted_at=last_evicted.results_evicted_at,
        evicted_age_seconds=last_evicted.evicted_age_seconds,
        overdue=sum(snapshot.overdue for snapshot in snapshots),
        paused_topics=merge_pauses(pause for shard in snapshots for pause in shard.paused_topics),
        shards=tuple(snapshots),
        unavailable_shards=tuple(unavailable),
    )


def sum_tiers(tiers: Sequence[TierView]) -> dict[str, Any]:
    """Return the total counts and the longest wait across tiers."""
    summed_fields = ("groups", "due", "leased", "parked", "held", "messages")
    return {name: sum(getattr(tier, name) for tier in tiers) for name in summed_fields} | {
        "longest_wait_seconds": max(tier.longest_wait_seconds for tier in tiers)
    }


def _with_holder_heartbeat(view: GroupView, registry: Snapshot) -> GroupView:
    """Return a copy of `view` with `holder_silent_seconds` taken from shard 0's worker data.

    Other shards may not receive a heartbeat until several seconds after the lease begins.
    """
    if registry.shard:  # Shard 0 is unavailable.
        return view
    heartbeat_ages = {worker.id: worker.silent_seconds for worker in registry.workers}
    if view.holder in heartbeat_ages:
        return replace(view, holder_silent_seconds=heartbeat_ages[view.holder])
    if registry.worker_count > len(heartbeat_ages):  # Unlisted workers have newer heartbeats.
        return replace(view, holder_silent_seconds=min(heartbeat_ages.values()))
    return view


def _merge_unhandled(snapshots: Sequence[Snapshot]) -> tuple[UnhandledTopic, ...]:
    merged: dict[str, UnhandledTopic] = {}
    for topic in (topic for snapshot in snapshots for topic in snapshot.unhandled):
        previous = merged.get(topic.topic, replace(topic, groups=0))
        merged[topic.topic] = replace(
            topic, groups=previous.groups + topic.groups, since=min(previous.since, topic.since)
        )
    return tuple(sorted(merged.values(), key=lambda topic: -topic.groups)[:MAX_UNHANDLED_TOPICS])


def _get_eviction_timestamp(snapshot: Snapshot) -> float:
    return snapshot.results_evicted_at.timestamp() if snapshot.results_evicted_at else 0.0
