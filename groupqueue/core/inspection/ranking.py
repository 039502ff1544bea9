"""Which groups have the most messages, or have waited or been held the longest, call by call?"""

from __future__ import annotations

import math
from functools import partial
from typing import Any, Literal, NamedTuple

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.inspection.partial_reads import SkippedShards, read_shards
from groupqueue.core.inspection.snapshot import GroupView, decode_existing_groups
from groupqueue.core.router import Shards
from groupqueue.exceptions import InvalidArgument

Order = Literal["messages", "waiting", "held"]

MAX_CALLS = 4
# So many hold the server up for 10 to 40 ms.
NAMES_PER_CALL = 10_000
MAX_RANKED = 5000


class RankedGroups(NamedTuple):
    """A page of groups in an order."""

    total: int
    """How many groups there are in all; each started message of a wide group counts."""
    cursor: str
    """With this the next page can be read; empty after the last one, and after 5,000 groups."""
    groups: tuple[GroupView, ...]
    is_complete: bool
    """Whether all groups were compared."""


def rank_groups(
    shards: Shards, order: Order, cursor: str, limit: int, skipped: SkippedShards | None = None
) -> Flow[RankedGroups]:
    """Read a page of groups in an order, in 5 calls per shard at most.

    Of more than 40,000 groups, some are not compared; none of those with the most messages, if they
    have hundreds.
    """
    start = _checked_start(order, cursor)
    upto = min(start + limit, MAX_RANKED)
    parts = yield from read_shards(
        shards, lambda prefix: _rank(prefix, order, upto + 1, shards.layout.in_use), skipped
    )
    numbers = {
        (shard, name): number
        for shard, part in parts.items()
        for name, number in part.numbers.items()
    }
    page = sorted(numbers, key=lambda which: -numbers[which])[start:upto]
    views: dict[tuple[int, str], tuple[GroupView, ...]] = {}
    for shard in {shard for shard, _ in page}:
        names = [name for its, name in page if its == shard]
        now_ms, rows = yield from shards.at(shard, partial(calls.describe, groups=names))
        for name, row in zip(names, rows, strict=True):
            views[shard, name] = decode_existing_groups([row], now_ms)
    return RankedGroups(
        sum(part.total for part in parts.values()),
        str(upto) if len(numbers) > upto < MAX_RANKED else "",
        tuple(view for which in page for view in views[which]),
        all(part.is_complete for part in parts.values()),
    )


class _Ranks(NamedTuple):
    total: int
    numbers: dict[str, int]
    is_complete: bool


def _rank(prefix: str, order: Order, most: int, shards: int) -> Flow[_Ranks]:
    """Find the first groups of a shard, among its share of those that are compared."""
    numbers: dict[str, int] = {}
    following, total = b"0", 0
    count = min(NAMES_PER_CALL, math.ceil(MAX_CALLS * NAMES_PER_CALL / shards))
    for _ in range(math.ceil(MAX_CALLS / shards)):
        page: Any = yield calls.rank(prefix, order, following.decode(), count, most)
        total, following, _, found = page
        names = (name.decode(errors="surrogateescape") for name in found[::2])
        numbers |= zip(names, map(int, found[1::2]), strict=True)
        if following == b"0":
            break
    return _Ranks(total, numbers, following == b"0")


def _checked_start(order: object, cursor: str) -> int:
    if order not in ("messages", "waiting", "held"):
        raise InvalidArgument(f"order={order!r}: it is 'messages', 'waiting' or 'held'")
    if cursor and not (cursor.isascii() and cursor.isdecimal() and int(cursor) < MAX_RANKED):
        raise InvalidArgument(f"{cursor!r} is no cursor of an earlier page")
    return int(cursor or 0)
