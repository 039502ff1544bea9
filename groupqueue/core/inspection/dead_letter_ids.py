"""Dead letter entry ids, which have a suffix on sharded queues: "1796007627120-0@3"."""

from __future__ import annotations

import re
from collections.abc import Sequence

from groupqueue.exceptions import InvalidArgument

NO_ENTRY = "0-0"
"""A sentinel that sorts before every real entry id."""

_ENTRY = re.compile(r"(\d{1,20})-(\d{1,20})(?:@\d{1,3})?", re.ASCII)


def entry_sort_key(entry: str) -> tuple[int, int]:
    """Return a chronological sort key. Raise InvalidArgument if the entry id is malformed."""
    match = _ENTRY.fullmatch(entry)
    if match is None:
        raise InvalidArgument(
            f"expected a dead letter entry id such as 1796007627120-0, got {entry!r}"
        )
    return int(match[1]), int(match[2])


def with_shard(entry: str, shard: int, shards: int) -> str:
    """Add the shard suffix to an entry id or cursor if the queue is sharded."""
    return f"{entry}@{shard}" if entry and shards > 1 else entry


def split_entry(entry: str) -> tuple[int, str]:
    """Split an entry id into its shard number and its id within that shard.

    An id without a suffix belongs to shard 0.
    """
    entry_sort_key(entry)
    local_id, _, shard = entry.partition("@")
    return int(shard or 0), local_id


def format_cutoff(entries: Sequence[str]) -> str:
    """Join one entry id per shard into a cutoff. Ids from different shards aren't comparable."""
    return ",".join(with_shard(entry, shard, len(entries)) for shard, entry in enumerate(entries))


def get_cutoff(entries: Sequence[str]) -> str:
    """Return the earliest cutoff that includes some entries."""
    newest = {split_entry(entry)[0]: entry for entry in sorted(entries, key=entry_sort_key)}
    return ",".join(newest.values())


def parse_cutoff(cutoff: str) -> dict[int, str]:
    """Parse the output of `format_cutoff()` into entry ids by shard."""
    return dict(map(split_entry, cutoff.split(",")))
