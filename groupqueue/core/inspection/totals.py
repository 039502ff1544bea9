"""Count a queue's groups, dead letters and workers in a single call per shard."""

from __future__ import annotations

from typing import NamedTuple

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.calls.common import pairs_to_dict
from groupqueue.core.inspection.partial_reads import SkippedShards, read_shards
from groupqueue.core.inspection.snapshot import Snapshot
from groupqueue.core.shard_router import Shards


class Totals(NamedTuple):
    """A queue's totals. Unlike a snapshot, `halted` is a lower bound if many groups are held."""

    groups: int
    halted: int
    is_halted_exact: bool
    dead_letters: int
    scheduled: int
    workers: int


def get_totals(snapshot: Snapshot) -> Totals:
    """Return the totals of a snapshot."""
    return Totals(
        groups=sum(tier.groups for tier in snapshot.tiers),
        halted=snapshot.halted,
        is_halted_exact=True,
        dead_letters=snapshot.dead_letters,
        scheduled=snapshot.scheduled,
        workers=snapshot.workers_alive,
    )


def read_totals(shards: Shards, skipped: SkippedShards) -> Flow[Totals]:
    """Return the totals of the available shards."""
    replies = yield from read_shards(
        shards,
        lambda prefix: calls.inspection.inspect(prefix, 1, pairs_to_dict, 0, only="none"),
        skipped,
    )
    fields = list(replies.values())
    return Totals(
        groups=sum(pairs_to_dict(tier)["groups"] for shard in fields for tier in shard["tiers"]),
        halted=sum(shard["halted"] for shard in fields),
        is_halted_exact=all(shard["held_cursor"] == b"0" for shard in fields),
        dead_letters=sum(shard["dead_letters"] for shard in fields),
        scheduled=sum(shard["scheduled"] for shard in fields),
        workers=fields[0]["workers_alive"],
    )
