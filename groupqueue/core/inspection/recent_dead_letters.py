"""Read the newest dead letters, without their tracebacks and with a bounded number of calls."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import NamedTuple

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.calls.dead_letters import MAX_READ_PER_CALL
from groupqueue.core.codec import Codec
from groupqueue.core.inspection.dead_letter_ids import with_shard
from groupqueue.core.inspection.dead_letters import DeadLetter, dead_letters_decoder
from groupqueue.core.inspection.partial_reads import SkippedShards, read_shards
from groupqueue.core.shard_router import Shards

MAX_SCANNED = 2000
MIN_SCANNED_PER_SHARD = 500
MAX_CALLS = 32  # For each shard. A call reads about 0.5 MB at most.


class Scan(NamedTuple):
    """Some dead letters, and the number of all."""

    letters: tuple[DeadLetter, ...]
    total: int
    has_more: bool


def scan_recent(shards: Shards, codec: Codec, skipped: SkippedShards | None) -> Flow[Scan]:
    """Read the newest dead letters of each shard, and older ones until one of them is a failure."""

    def scan_shard(prefix: str) -> Flow[Scan]:
        share = math.ceil(MAX_SCANNED / shards.layout.in_use)
        return _scan_newest(prefix, codec, max(share, MIN_SCANNED_PER_SHARD))

    scans = yield from read_shards(shards, scan_shard, skipped)
    letters = tuple(
        replace(letter, entry=with_shard(letter.entry, shard, shards.layout.in_use))
        for shard, scan in scans.items()
        for letter in scan.letters
    )
    total = sum(scan.total for scan in scans.values())
    return Scan(letters, total, bool(skipped) or any(scan.has_more for scan in scans.values()))


def read_page(
    prefix: str, codec: Codec, newest: str, oldest: str, limit: int = MAX_SCANNED
) -> Flow[Scan]:
    """Read a shard's dead letters between two entry ids, newest first, with one call."""
    limit = min(limit, MAX_READ_PER_CALL)
    reply = yield calls.dead_letters.letters(
        prefix, newest, oldest, limit, newest_first=True, decode=list, with_tracebacks=False
    )
    total, _rows, has_more, *_ = reply
    return Scan(dead_letters_decoder(codec)(reply).letters, total, bool(has_more))


def read_after(prefix: str, codec: Codec, entry: str) -> Flow[tuple[tuple[DeadLetter, ...], bool]]:
    """Read a shard's next dead letters after an entry, and whether there may be more."""
    reply = yield calls.dead_letters.letters(
        prefix,
        f"({entry}",
        "+",
        MAX_READ_PER_CALL,
        newest_first=False,
        decode=list,
        with_tracebacks=False,
    )
    _total, _rows, has_more, *_ = reply
    return dead_letters_decoder(codec)(reply).letters, bool(has_more)


def _scan_newest(prefix: str, codec: Codec, limit: int) -> Flow[Scan]:
    letters: tuple[DeadLetter, ...] = ()
    total, has_more = 0, False
    for _ in range(MAX_CALLS):
        newest = f"({letters[-1].entry}" if letters else "+"
        count = limit - len(letters) if len(letters) < limit else limit
        page = yield from read_page(prefix, codec, newest, "-", count)
        letters += page.letters
        total = total or page.total  # Later pages also count dead letters that are too new.
        has_more = page.has_more and len(letters) < total
        has_failure = any(letter.reason != "group" for letter in letters)
        if not has_more or (len(letters) >= limit and has_failure):
            break
    return Scan(letters, total, has_more)
