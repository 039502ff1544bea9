"""Find messages that are not in their group: scheduled, dead-lettered or finished."""

from __future__ import annotations

import datetime
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from itertools import islice
from typing import Any, NamedTuple, TypeVar

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.calls.inspection import LookupSource
from groupqueue.core.codec import Codec
from groupqueue.core.inspection.dead_letter_ids import with_shard
from groupqueue.core.inspection.dead_letters import DeadLetter, dead_letters_decoder
from groupqueue.core.inspection.name_matching import LAST_PART, OTHER, WHOLE_NAME, rank_group
from groupqueue.core.inspection.partial_reads import SkippedShards, read_shards
from groupqueue.core.inspection.stored_messages import Scheduled, decode_scheduled
from groupqueue.core.message_history import (
    History,
    HistoryEntry,
    HistoryLimits,
    RawEntry,
    split_pages,
)
from groupqueue.core.messages import from_epoch_ms
from groupqueue.core.shard_router import Shards

_Match = TypeVar("_Match", Scheduled, DeadLetter, HistoryEntry)

MIN_ID_LENGTH = 8
"""The minimum length of a partial id in a search. Also defined in find.lua and lookup.lua."""


class Query(NamedTuple):
    """The search text and the limits of a search."""

    text: str
    """A group name. If `is_search` is true, partial names and either end of an id also match."""
    limit: int
    """The maximum number of matches from each source."""
    is_search: bool = False
    max_calls: int | None = None
    """The maximum number of calls per shard."""
    sources: Collection[LookupSource] = tuple(calls.inspection.FIRST_CURSORS)
    group: str = ""
    """Limits a search to the shard of this group."""

    def matches(self, group: bytes, message_id: bytes) -> bool:
        """Return whether a message matches. If `is_search` is true, ASCII case is ignored."""
        if not self.is_search:
            return group == self.text.encode()
        text = self.text.encode().lower()
        is_id = message_id.startswith(text) or message_id.endswith(text)
        if len(text) < MIN_ID_LENGTH:
            # An ungrouped message's group is its id, which contains short numbers by chance.
            return text in group.lower() and group != message_id
        return text in group.lower() or is_id


class Matches(NamedTuple):
    """The messages that match a query, with the best matches on the group name first."""

    scheduled: tuple[Scheduled, ...]
    dead_letters: tuple[DeadLetter, ...]
    history: History
    incomplete: tuple[LookupSource, ...]
    """The sources that may have more matches."""
    calls: int
    """The highest number of calls made to one shard."""


def look_up(
    shards: Shards,
    codec: Codec,
    limits: HistoryLimits | None,
    query: Query,
    skipped: SkippedShards | None = None,
) -> Flow[Matches]:
    """Find the messages that match a query.

    If `query.is_search` is false, the query is a group name, and only that group's shard is read.
    All shards are read for a search without a group, and for any query during resharding.
    """
    query = query._replace(sources=[name for name in query.sources if limits or name != "history"])

    def scan(prefix: str) -> Flow[_Scan]:
        return _scan_shard(shards, prefix, query, limits)

    group = query.group if query.is_search else query.text
    scans = [(yield from shards.run_for_group(group, scan))] if group else []
    incomplete: set[LookupSource] = set()
    if not group or shards.layout.is_changing:
        scans = list((yield from read_shards(shards, scan, skipped)).values())
        if skipped or shards.layout.is_changing:
            incomplete.update(query.sources)
    incomplete.update(*(result.incomplete for result in scans))

    def select(source: LookupSource, matches: Iterable[_Match]) -> tuple[_Match, ...]:
        ordered = sorted(matches, key=lambda match: rank_group(match.group, query.text))
        if len(ordered) > query.limit:
            incomplete.add(source)
        return tuple(ordered[: query.limit])

    due = [decode_scheduled(row, codec) for result in scans for row in result.rows["scheduled"]]
    due = sorted({message.id: message for message in due}.values(), key=lambda item: item.due_at)
    dead = [
        replace(letter, entry=with_shard(letter.entry, result.shard, shards.layout.in_use))
        for result in scans
        for letter in dead_letters_decoder(codec)([0, result.rows["dead"]]).letters
    ]
    dead.sort(key=lambda letter: letter.died_at, reverse=True)
    entries = select("history", _decode_history(scans, query))
    since = max((result.since for result in scans if result.since), default=None)
    return Matches(
        select("scheduled", due),
        select("dead", dead),
        History(entries, since, "history" not in incomplete),
        tuple(source for source in query.sources if source in incomplete),
        max(result.calls for result in scans),
    )


def read_outcomes(
    prefix: str, messages: Collection[tuple[str, str]]
) -> Flow[Mapping[tuple[str, str], str]]:
    """Return the latest outcome in a shard's history for each (group, id) pair that has one."""
    missing = {
        (group.encode(errors="replace"), message_id.encode(errors="replace"))
        for group, message_id in messages
    }
    outcomes: dict[tuple[str, str], str] = {}
    cursor = calls.inspection.FIRST_CURSORS["history"]
    while cursor and missing:
        # The server can filter by a single id, which is the usual case.
        text = next(iter(missing))[1] if len(missing) == 1 else b""
        page = yield calls.inspection.lookup(
            prefix, {"history": cursor}, group=text, text=text, limit=50
        )
        cursor, _, pages = page.sources["history"]
        for raw in split_pages(pages, text):
            if raw.key in missing and (entry := raw.decode()):
                missing.remove(raw.key)
                outcomes[entry.group, entry.id] = entry.outcome
    return outcomes


@dataclass(slots=True)
class _Scan:
    shard: int
    rows: defaultdict[LookupSource, list[Any]] = field(default_factory=lambda: defaultdict(list))
    incomplete: set[LookupSource] = field(default_factory=set)
    since: datetime.datetime | None = None
    calls: int = 0


def _scan_shard(
    shards: Shards, prefix: str, query: Query, limits: HistoryLimits | None
) -> Flow[_Scan]:
    scan, name = _Scan(shards.number(prefix)), query.text.encode()
    cursors = {source: calls.inspection.FIRST_CURSORS[source] for source in query.sources}
    while cursors and scan.calls != query.max_calls:
        scan.calls += 1
        # The sources share a call's budget, which keeps the call to about 5 ms.
        shares = len(cursors) * (shards.layout.in_use if query.is_search and not query.group else 1)
        page: calls.inspection.LookupPage = yield calls.inspection.lookup(
            prefix,
            cursors,
            group=name,
            text=name.lower() if query.is_search else b"",
            limit=query.limit,
            max_bytes=max(1, calls.inspection.MAX_LOOKUP_BYTES // shares),
        )
        cutoff_ms = page.now_ms - limits.max_age_ms if limits else 0
        if page.oldest_ms:
            scan.since = from_epoch_ms(max(page.oldest_ms, cutoff_ms))
        for source in list(cursors):
            cursors[source], omitted, rows = page.sources[source]
            scan.rows[source] += (
                _filter_history(rows, query, cutoff_ms) if source == "history" else rows
            )
            is_full = not query.is_search and len(scan.rows[source]) > query.limit
            if omitted or (is_full and cursors[source]):
                scan.incomplete.add(source)
            if is_full or not cursors[source]:
                del cursors[source]
    scan.incomplete.update(cursors)
    return scan


def _filter_history(pages: list[bytes], query: Query, cutoff_ms: int) -> Iterator[RawEntry]:
    """Yield the history entries of each rank in turn. Only a search has more than the best rank.

    Up to `query.limit + 1` entries of each rank are yielded, so that the caller can tell whether
    the limit was exceeded.
    """
    for rank in (WHOLE_NAME, LAST_PART, OTHER) if query.is_search else (WHOLE_NAME,):
        # A separator follows the end of a group's name.
        text = query.text.encode().lower() + (b"" if rank == OTHER else b"\xfe")
        entries = split_pages((page for page in pages if text in page.lower()), text)
        matches = (
            raw
            for raw in entries
            if raw.time_us >= cutoff_ms * 1000
            and query.matches(*raw.key)
            and _rank_entry(raw, query) == rank
        )
        yield from islice(matches, query.limit + 1)


def _rank_entry(raw: RawEntry, query: Query) -> int:
    group, _message_id = raw.key
    return rank_group(group.decode(errors="replace"), query.text)


def _decode_history(scans: Iterable[_Scan], query: Query) -> Iterator[HistoryEntry]:
    unique = dict.fromkeys(raw for scan in scans for raw in scan.rows["history"])
    ordered = sorted(unique, key=lambda raw: (_rank_entry(raw, query), -raw.time_us))
    return islice(filter(None, map(RawEntry.decode, ordered)), query.limit + 1)
