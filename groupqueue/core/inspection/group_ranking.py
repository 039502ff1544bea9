"""Rank groups by backlog, wait time or time spent paused or halted."""

from __future__ import annotations

import math
from collections.abc import Mapping
from functools import partial
from typing import Literal, NamedTuple, get_args

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.inspection.partial_reads import SkippedShards, read_shards
from groupqueue.core.inspection.snapshot import GroupView, decode_existing_groups
from groupqueue.core.shard_router import Shards
from groupqueue.core.validators import validate_choice
from groupqueue.exceptions import InvalidArgument

Order = Literal["messages", "waiting", "held"]

# Comparing backlogs takes a command for each group. The order "waiting" needs no scan.
MAX_COMPARED: Mapping[Order, int] = {"messages": 20_000, "held": 40_000, "waiting": 1}
NAMES_PER_CALL = 800
MAX_RANKED = 5000


class RankedGroups(NamedTuple):
    """A page of ranked groups.

    Attributes:
        total: Total number of groups. In a concurrent group, each subgroup counts
            separately.
        cursor: Cursor for the next page. Empty on the last page and after 5,000 groups.
        groups: The groups on this page, in ranking order.
        is_complete: Whether all groups were compared.
    """

    total: int
    cursor: str
    groups: tuple[GroupView, ...]
    is_complete: bool


def rank_groups(
    shards: Shards, order: Order, cursor: str, limit: int, skipped: SkippedShards | None = None
) -> Flow[RankedGroups]:
    """Read a page of ranked groups.

    Only about MAX_COMPARED groups are compared, so the ranking may be incomplete on a larger queue.
    When ranking by backlog, groups with hundreds of messages are always among those compared.
    """
    start = _parse_offset(order, cursor)
    end = min(start + limit, MAX_RANKED)
    rankings = yield from read_shards(
        shards, lambda prefix: _rank_shard(prefix, order, end + 1, shards.layout.in_use), skipped
    )
    scores = {
        (shard, name): score
        for shard, ranking in rankings.items()
        for name, score in ranking.scores.items()
    }
    page = sorted(scores, key=lambda key: -scores[key])[start:end]
    views: dict[tuple[int, str], tuple[GroupView, ...]] = {}
    for shard in {shard for shard, _ in page}:
        names = [name for group_shard, name in page if group_shard == shard]
        now_ms, rows = yield from shards.at(shard, partial(calls.inspection.describe, groups=names))
        for name, row in zip(names, rows, strict=True):
            views[shard, name] = decode_existing_groups([row], now_ms)
    return RankedGroups(
        sum(ranking.total for ranking in rankings.values()),
        str(end) if len(scores) > end < MAX_RANKED else "",
        tuple(view for key in page for view in views[key]),
        all(ranking.is_complete for ranking in rankings.values()),
    )


class _ShardRanking(NamedTuple):
    total: int
    scores: dict[str, int]
    is_complete: bool


def _rank_shard(prefix: str, order: Order, limit: int, shards: int) -> Flow[_ShardRanking]:
    """Find a shard's top-ranked groups. The scan limit is divided between the shards."""
    scores: dict[str, int] = {}
    cursor, total = b"0", 0
    for _ in range(math.ceil(MAX_COMPARED[order] / shards / NAMES_PER_CALL)):
        page = yield calls.inspection.rank(prefix, order, cursor.decode(), NAMES_PER_CALL, limit)
        total, cursor, _, pairs = page
        names = (name.decode(errors="surrogateescape") for name in pairs[::2])
        scores |= zip(names, map(int, pairs[1::2]), strict=True)
        if cursor == b"0":
            break
    return _ShardRanking(total, scores, cursor == b"0")


def _parse_offset(order: object, cursor: str) -> int:
    validate_choice("order", order, get_args(Order))
    if cursor and not (cursor.isascii() and cursor.isdecimal() and int(cursor) < MAX_RANKED):
        raise InvalidArgument(f"cursor must come from a previous page, got {cursor!r}")
    return int(cursor or 0)
