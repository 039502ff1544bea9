"""Read the newest dead letters, without their tracebacks and with a bounded number of calls."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.calls.dead_letters import MAX_READ_PER_CALL
from groupqueue.core.codec import Codec
from groupqueue.core.identifiers import get_timestamp_ms, is_message_id
from groupqueue.core.inspection.dead_letter_ids import entry_sort_key, with_shard
from groupqueue.core.inspection.dead_letters import (
    DeadLetter,
    DeadLetterPage,
    dead_letters_decoder,
    get_cause_id,
)
from groupqueue.core.inspection.partial_reads import SkippedShards, read_shards
from groupqueue.core.shard_router import Shards

MAX_SCANNED = 2000
MIN_SCANNED_PER_SHARD = 500
MAX_CALLS = 32  # For each shard. A call reads about 0.5 MB at most.
PROBE_SIZE = 30
MAX_PROBES = 44  # Enough for the short steps, and then to bisect a month to the millisecond.
SHORT_STEPS = 12
STEP_GROWTH = 1.3


class Scan(NamedTuple):
    """Some dead letters, and the number of all."""

    letters: tuple[DeadLetter, ...]
    total: int
    has_more: bool
    has_gap: bool = False
    """Whether the scan skipped some dead letters to reach older ones."""


def scan_recent(shards: Shards, codec: Codec, skipped: SkippedShards | None) -> Flow[Scan]:
    """Read each shard's newest dead letters, and as many of the failures that they waited for."""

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
    has_more = bool(skipped) or any(scan.has_more for scan in scans.values())
    return Scan(letters, total, has_more, any(scan.has_gap for scan in scans.values()))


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
    total, has_more, has_gap = 0, False, False
    newest, wanted = "+", limit
    for _ in range(MAX_CALLS):
        if len(letters) == limit == wanted and (waiting := _find_without_cause(letters)):
            wanted += limit
            is_in_run = len(waiting) >= limit // 10 and _are_followers(letters[-PROBE_SIZE:])
            if total > wanted and is_in_run:
                start = yield from _skip_followers(prefix, codec, newest, waiting)
                has_gap = start != newest
                newest = start
        if len(letters) >= wanted:
            break
        page = yield from read_page(prefix, codec, newest, "-", wanted - len(letters))
        letters += page.letters
        total = total or page.total  # Later pages also count dead letters that are too new.
        has_more = page.has_more and len(letters) < total
        if not has_more:
            break
        newest = f"({letters[-1].entry}"
    return Scan(letters, total, has_more or (has_gap and len(letters) < total), has_gap)


def _find_without_cause(letters: Sequence[DeadLetter]) -> list[DeadLetter]:
    known_ids = {letter.message.id for letter in letters}
    followers = [letter for letter in letters if is_message_id(get_cause_id(letter))]
    return [letter for letter in followers if get_cause_id(letter) not in known_ids]


def _are_followers(letters: Sequence[DeadLetter]) -> bool:
    """Return whether so few of these failed themselves that they may be unrelated to the rest."""
    return sum(not get_cause_id(letter) for letter in letters) <= len(letters) // 4


def _skip_followers(
    prefix: str, codec: Codec, newest: str, followers: Sequence[DeadLetter]
) -> Flow[str]:
    """Return where to continue a scan that has reached `newest`, to find some followers' causes.

    In a large incident, thousands of groups fail before workers set aside their later steps. The
    stream then has a run of failures and a run of followers, so bisect it by time for the boundary.
    The first steps are short, because a long one could land among an earlier incident's followers.
    """
    # A cause failed after both of these times. Either may be too late, because an id has the time
    # of another clock, and a message that was restored from the database has a new publish time.
    created_ms = min(get_timestamp_ms(get_cause_id(letter)) for letter in followers)
    published_at = min(letter.message.published_at for letter in followers)
    low_ms = min(created_ms, round(published_at.timestamp() * 1000))
    high_ms, _sequence = entry_sort_key(newest.lstrip("("))
    step_ms = 1 + (entry_sort_key(followers[0].entry)[0] - high_ms) / 2
    for number in range(MAX_PROBES):
        if low_ms > high_ms:
            break
        middle_ms = (low_ms + high_ms) // 2
        if number < SHORT_STEPS:
            middle_ms = max(middle_ms, high_ms - round(step_ms * STEP_GROWTH**number))
        page: DeadLetterPage = yield calls.dead_letters.letters(
            prefix,
            str(middle_ms),
            newest,
            PROBE_SIZE,
            newest_first=False,
            decode=dead_letters_decoder(codec),
            with_tracebacks=False,
        )
        if _are_followers(page.letters):
            high_ms = middle_ms - 1
            newest = page.letters[-1].entry if page.letters else newest
        elif get_cause_id(page.letters[-1]):  # This is the boundary.
            return page.letters[-1].entry
        else:
            low_ms = middle_ms + 1
    return newest
