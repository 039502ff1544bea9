"""Read the dead letters that match a filter."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import lru_cache
from typing import NamedTuple

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.codec import Codec
from groupqueue.core.generated_groups import has_steps
from groupqueue.core.inspection.dead_letter_ids import (
    NO_ENTRY,
    entry_sort_key,
    format_cutoff,
    split_entry,
    with_shard,
)
from groupqueue.core.inspection.dead_letters import (
    DeadLetter,
    DeadLetterFilter,
    DeadLetterPage,
    dead_letters_decoder,
    get_cause_id,
    get_order,
    validate_filter_type,
)
from groupqueue.core.inspection.partial_reads import SkippedShards, read_shards
from groupqueue.core.inspection.stored_messages import get_expiry_ms
from groupqueue.core.shard_router import Shards
from groupqueue.exceptions import InvalidArgument

DEAD_LETTERS_PER_CALL = calls.dead_letters.MAX_READ_PER_CALL


class DeadLetterRef(NamedTuple):
    """A dead letter's identity, without its payload."""

    entry: str
    group: str
    message_id: str
    order: int
    """See `get_order`."""
    cause_id: str
    """The failed step behind which it was set aside, if any."""
    died_ms: int
    expires_ms: float
    reason: str


def make_ref(letter: DeadLetter) -> DeadLetterRef:
    """Return a reference to a dead letter."""
    return DeadLetterRef(
        entry=letter.entry,
        group=letter.group,
        message_id=letter.message.id,
        order=get_order(letter),
        cause_id=get_cause_id(letter) if has_steps(letter.group) else "",
        died_ms=round(letter.died_at.timestamp() * 1000),
        expires_ms=get_expiry_ms(letter.message),
        reason=letter.reason,
    )


def split_by_group(refs: Iterable[DeadLetterRef]) -> dict[str, list[DeadLetterRef]]:
    """Return each group's dead letters, in the given order."""
    by_group: dict[str, list[DeadLetterRef]] = {}
    for ref in refs:
        by_group.setdefault(ref.group, []).append(ref)
    return by_group


class DeadLetterScan(NamedTuple):
    """The result of `scan_newest()`."""

    total: int
    letters: tuple[DeadLetter, ...]
    scanned: int
    cursor: str
    """The last entry that was scanned, or an empty string if no older ones remain."""


def read_newest(
    shards: Shards,
    codec: Codec,
    selection: DeadLetterFilter,
    limit: int,
    scan_limit: int | None,
    *,
    skipped: SkippedShards | None = None,
) -> Flow[DeadLetterPage]:
    """Read up to `limit` matching dead letters, newest first, scanning about `scan_limit`."""
    scan = yield from scan_newest(
        shards,
        codec,
        selection,
        lambda scanned, matches: matches >= limit or scanned >= (scan_limit or float("inf")),
        page_size=limit,
        skipped=skipped,
    )
    newest = sorted(scan.letters, key=lambda dead_letter: dead_letter.died_at, reverse=True)
    return DeadLetterPage(scan.total, tuple(newest))


def scan_newest(
    shards: Shards,
    codec: Codec,
    selection: DeadLetterFilter,
    should_stop: Callable[[int, int], bool],
    *,
    cursor: str = "",
    page_size: int = DEAD_LETTERS_PER_CALL,
    skipped: SkippedShards | None = None,
    with_tracebacks: bool = True,
) -> Flow[DeadLetterScan]:
    """Scan all shards' dead letters in order of entry id, newest first.

    Args:
        shards: The queue's shards.
        codec: The queue's codec.
        selection: The dead letters to return.
        should_stop: Called with the numbers of dead letters scanned and matched so far.
        cursor: An entry id. Only older entries are scanned.
        page_size: How many to read at once if the filter only selects by time.
        skipped: Collects the unavailable shards.
        with_tracebacks: Whether to read the tracebacks.
    """
    yield from validate_filter(shards, selection)
    start = cursor and _get_order(cursor)
    readers: dict[int, DeadLetterReader] = {}
    unmerged: dict[int, deque[tuple[str, DeadLetter | None]]] = {}

    def read_page(prefix: str) -> Flow[None]:
        shard = shards.number(prefix)
        if shard not in readers:
            local = selection.in_shard(shard)
            if cursor:
                cutoffs = filter(None, (local.cutoff, split_entry(cursor)[1]))
                local = replace(local, cutoff=min(cutoffs, key=entry_sort_key))
            readers[shard] = DeadLetterReader(
                prefix,
                codec,
                local,
                newest_first=True,
                limit=page_size,
                with_tracebacks=with_tracebacks,
            )
        page = {letter.entry: letter for letter in (yield from readers[shard].next_page())}
        rows = [
            (with_shard(entry, shard, shards.layout.in_use), page.get(entry))
            for entry in readers[shard].entries
        ]
        unmerged[shard] = deque(row for row in rows if not start or _get_order(row[0]) < start)

    available = yield from read_shards(shards, read_page, skipped)
    letters, scanned = list[DeadLetter](), 0
    while active := [shard for shard in available if unmerged[shard] or readers[shard].has_more]:
        if should_stop(scanned, len(letters)):
            break
        if empty := [shard for shard in active if not unmerged[shard]]:
            yield from shards.at(empty[0], read_page)
            continue
        newest = max(active, key=lambda shard: _get_order(unmerged[shard][0][0]))
        cursor, letter = unmerged[newest].popleft()
        letters += [replace(letter, entry=cursor)] if letter else []
        scanned += 1
    total = sum(readers[shard].total for shard in available)
    return DeadLetterScan(total, tuple(letters), scanned, cursor if active else "")


def newest_entries(shards: Shards) -> Flow[str]:
    """Read the entry id of each shard's newest dead letter, for `DeadLetterFilter.cutoff`."""

    def decode(reply: calls.common.Reply) -> str:
        return str(reply[1][0][0].decode()) if reply[1] else NO_ENTRY

    newest = yield from shards.each(
        lambda prefix: calls.dead_letters.letters(
            prefix, "+", "-", 1, newest_first=True, decode=decode, with_tracebacks=False
        )
    )
    return format_cutoff(newest)


def validate_filter(shards: Shards, selection: DeadLetterFilter) -> Flow[None]:
    """Raise InvalidArgument unless `selection` is a filter that suits the number of shards."""
    validate_filter_type(selection, DeadLetterFilter)
    try:
        selection.refuse_bare_entries(shards.layout.in_use)
    except InvalidArgument:  # The queue may since have been reduced to one shard.
        selection.refuse_bare_entries((yield from shards.refresh_layout()).in_use)


class DeadLetterReader:
    """Read a shard's matching dead letters page by page."""

    def __init__(
        self,
        prefix: str,
        codec: Codec,
        selection: DeadLetterFilter,
        *,
        newest_first: bool = False,
        limit: int = DEAD_LETTERS_PER_CALL,
        with_tracebacks: bool = True,
    ) -> None:
        validate_filter_type(selection, DeadLetterFilter)
        self.total = 0
        """The shard's dead letter count. Set after the first page."""
        self.entries: list[str] = []
        """The entry ids that the last page scanned, including those that don't match."""
        self._prefix = prefix
        self._decode = dead_letters_decoder(codec)
        self._selection = selection
        self._newest_first = newest_first
        self._with_tracebacks = with_tracebacks
        # Redis only filters by time. With other criteria, read full pages and filter them here.
        page_size = limit if selection.is_about_time else DEAD_LETTERS_PER_CALL
        self._page_size = min(page_size, DEAD_LETTERS_PER_CALL)
        self._ranges = deque(selection.stretches(newest_first=newest_first))
        # Resharding assigns new entry ids, so a matching dead letter may have an id after `until`.
        self._later_ranges: list[tuple[str, str]] = []
        if selection.until and not selection.entries:
            later = DeadLetterFilter(since=selection.until, cutoff=selection.cutoff)
            self._later_ranges = later.stretches(newest_first=newest_first)

    @property
    def has_more(self) -> bool:
        """Whether there may be another page."""
        return bool(self._ranges)

    def read_refs(self, *, single_page: bool = False) -> Flow[list[DeadLetterRef]]:
        """Return references to the remaining matches.

        If `single_page` is true, only the next page is read.
        """
        refs: list[DeadLetterRef] = []
        while self.has_more:
            page = yield from self.next_page()
            refs += map(make_ref, page)
            if single_page:
                break
        return refs

    def next_page(self) -> Flow[list[DeadLetter]]:
        """Read the next page and return its matches, if any."""
        first, last = self._ranges[0]
        if self._selection.entries:  # Entries that are close together share a page.
            last = self._ranges[-1][1]
        page: DeadLetterPage
        page, is_full, has_moved = yield calls.dead_letters.letters(
            self._prefix,
            first,
            last,
            self._page_size,
            newest_first=self._newest_first,
            decode=lambda reply: (self._decode(reply), reply[2], b"moved" in reply[3:]),
            with_tracebacks=self._with_tracebacks,
        )
        if has_moved and self._later_ranges and self._newest_first:
            self._ranges.appendleft(self._later_ranges.pop())
            self._page_size = DEAD_LETTERS_PER_CALL
            return (yield from self.next_page())
        self._ranges.popleft()
        if has_moved and self._later_ranges:
            self._ranges.append(self._later_ranges.pop())
        self.entries = [dead_letter.entry for dead_letter in page.letters]
        if self._selection.entries:
            self._discard_ranges(first, self.entries[-1] if is_full else last)
            self.entries = [entry for entry in self.entries if entry in self._selection.entries]
        elif is_full:
            self._ranges.appendleft((f"({self.entries[-1]}", last))
        self.total = page.total
        if has_moved and self._selection.until:
            self._page_size = DEAD_LETTERS_PER_CALL
        return [
            dead_letter for dead_letter in page.letters if self._selection.lets_through(dead_letter)
        ]

    def _discard_ranges(self, first: str, last: str) -> None:
        """Forget the selected entries that a page has covered."""
        low, high = sorted(map(entry_sort_key, (first, last)))
        while self._ranges and low <= entry_sort_key(self._ranges[0][0]) <= high:
            self._ranges.popleft()


@lru_cache(maxsize=1024)  # A merge compares each shard's next entry many times.
def _get_order(entry: str) -> tuple[int, int, int]:
    return *entry_sort_key(entry), split_entry(entry)[0]
