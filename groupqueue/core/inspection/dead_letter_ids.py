"""How is a dead letter named? By its entry id; with several shards as "1796007627120-0@3"."""

from __future__ import annotations

import re
from collections.abc import Sequence

from groupqueue.exceptions import InvalidArgument

NO_ENTRY = "0-0"
"""Comes before all entry ids; no dead letter has it."""

_ENTRY = re.compile(r"(\d+)-(\d+)(?:@\d{1,3})?", re.ASCII)


def entry_sort_key(entry: str) -> tuple[int, int]:
    """Return the key that sorts entry ids by time; raise InvalidArgument for any other text."""
    found = _ENTRY.fullmatch(entry)
    if found is None:
        raise InvalidArgument(f"{entry!r} is no dead letter's entry id, such as 1796007627120-0")
    return int(found[1]), int(found[2])


def with_shard(entry: str, shard: int, shards: int) -> str:
    """Return an entry id, or a cursor, as it is shown for a queue with so many shards."""
    return f"{entry}@{shard}" if entry and shards > 1 else entry


def split_entry(entry: str) -> tuple[int, str]:
    """Return the shard that an entry id names, else 0, and the id within that shard."""
    entry_sort_key(entry)
    within, _, shard = entry.partition("@")
    return int(shard or 0), within


def format_cutoff(entries: Sequence[str]) -> str:
    """Write an entry id of each shard as one text: the shards' clocks and ids do not compare."""
    return ",".join(with_shard(entry, shard, len(entries)) for shard, entry in enumerate(entries))


def parse_cutoff(upto: str) -> dict[int, str]:
    """Read what `format_cutoff` wrote."""
    return dict(map(split_entry, upto.split(",")))
