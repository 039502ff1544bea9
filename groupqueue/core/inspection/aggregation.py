"""How do the snapshots of its shards add up to that of a queue?"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

from groupqueue.core.calls import MAX_WORKERS_LISTED_PER_CALL
from groupqueue.core.inspection.snapshot import GroupView, Snapshot, TierView, UnhandledTopic
from groupqueue.core.messages import from_epoch_ms

MAX_UNHANDLED_TOPICS = 100


def merge_snapshots(
    parts: Sequence[Snapshot], limit: int, unavailable: Sequence[int] = ()
) -> Snapshot:
    """Return the snapshot of a queue, with `limit` groups per list."""
    if len(parts) == 1 and not unavailable:
        return parts[0]

    def first(name: str, order: Callable[[GroupView], Any]) -> tuple[GroupView, ...]:
        views = (view for part in parts for view in getattr(part, name))
        return tuple(sorted(views, key=order)[:limit])

    # What a worker tells shard 0 counts: it need not keep the others up to date.
    workers = {worker.id: worker for part in reversed(parts) for worker in part.workers}
    heard = sorted(workers.values(), key=lambda worker: -worker.silent_seconds)
    stopped = next((part for part in parts if part.stopped_since), parts[0])
    counters = Counter[str]()
    for part in parts:
        counters.update(part.counters)
    return Snapshot(
        taken_at=parts[0].taken_at,
        tiers=tuple(map(_tier, zip(*(part.tiers for part in parts), strict=True))),
        waiting=first("waiting", lambda view: -view.wait_seconds),
        leased=tuple(
            _heard(view, parts[0]) for view in first("leased", lambda view: view.token or 0)
        ),
        parked=first("parked", lambda view: view.due_at or from_epoch_ms(0)),
        held=first("held", lambda view: view.state != "halted"),
        workers=tuple(heard[:MAX_WORKERS_LISTED_PER_CALL]),
        worker_count=max(len(workers), parts[0].worker_count),
        workers_alive=parts[0].workers_alive,
        counters=dict(counters),
        leases_counted_fully=all(part.leases_counted_fully for part in parts),
        halted=sum(part.halted for part in parts),
        dead_letters=sum(part.dead_letters for part in parts),
        stopped_since=stopped.stopped_since,
        stopped_reason=stopped.stopped_reason,
        rate=next((part.rate for part in parts if part.rate), ""),
        is_rate_limited=any(part.is_rate_limited for part in parts),
        unhandled=_unhandled(parts),
        clock_back_seconds=max(part.clock_back_seconds for part in parts),
        shards=tuple(parts),
        unavailable_shards=tuple(unavailable),
    )


def sum_tiers(tiers: Sequence[TierView]) -> dict[str, Any]:
    """Return the sums of the tiers' numbers, and the longest wait of all."""
    sums = ("groups", "due", "leased", "parked", "held", "messages")
    return {name: sum(getattr(tier, name) for tier in tiers) for name in sums} | {
        "longest_wait_seconds": max(tier.longest_wait_seconds for tier in tiers)
    }


def _heard(view: GroupView, registry: Snapshot) -> GroupView:
    """Take a holder's silence from shard 0: others hear of it only some seconds into a lease."""
    if registry.shard:  # Shard 0 is unavailable.
        return view
    silent = {worker.id: worker.silent_seconds for worker in registry.workers}
    if view.holder in silent:
        return replace(view, holder_silent_seconds=silent[view.holder])
    if registry.worker_count > len(silent):  # Those that are not listed were heard of later.
        return replace(view, holder_silent_seconds=min(silent.values()))
    return view


def _tier(parts: Sequence[TierView]) -> TierView:
    return TierView(tier=parts[0].tier, **sum_tiers(parts))


def _unhandled(parts: Sequence[Snapshot]) -> tuple[UnhandledTopic, ...]:
    found: dict[str, UnhandledTopic] = {}
    for topic in (topic for part in parts for topic in part.unhandled):
        known = found.get(topic.topic, replace(topic, groups=0))
        found[topic.topic] = replace(
            topic, groups=known.groups + topic.groups, since=min(known.since, topic.since)
        )
    return tuple(sorted(found.values(), key=lambda topic: -topic.groups)[:MAX_UNHANDLED_TOPICS])
