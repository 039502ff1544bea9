"""Move history entries to the shards of their groups, as the last step of resharding.

Entries are added to the target shard before they are deleted from the source shard. An interruption
can therefore leave duplicates, which readers ignore, but loses nothing.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from functools import partial
from typing import Any

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.message_history import RawEntry, encode_page, split_pages
from groupqueue.core.shard_layout import shard_hash

PAGE_SIZE = 128


def migrate_history(call_shard: Callable[..., Flow[Any]], source: int, shards: int) -> Flow[None]:
    """Move history entries from shard `source` to the shards that now store their groups."""
    cursor = calls.inspection.FIRST_CURSORS["history"]
    while cursor:
        read = partial(calls.inspection.lookup, cursors={"history": cursor})
        reply: calls.inspection.LookupPage = yield from call_shard(source, read, confirm=False)
        cursor, _, pages = reply.sources["history"]
        by_shard: defaultdict[int, list[RawEntry]] = defaultdict(list)
        for entry in split_pages(pages):
            by_shard[shard_hash(entry.key[0].decode(errors="replace")) % shards].append(entry)
        kept = by_shard.pop(source, [])
        if by_shard and reply.limits:
            move = partial(calls.history.move_history, limits=reply.limits)
            for target, entries in by_shard.items():
                yield from call_shard(target, partial(move, added=_paginate(entries)))
            yield from call_shard(source, partial(move, added=_paginate(kept), deleted=pages))


def _paginate(newest_first: list[RawEntry]) -> list[tuple[int, bytes]]:
    entries = sorted(newest_first, key=lambda entry: -entry.time_us)[::-1]
    return [
        (page[-1].time_us, encode_page(page)) for page in calls.common.chunked(entries, PAGE_SIZE)
    ]
