"""How are dead letters read, put back and thrown away, call by call?"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Sequence
from dataclasses import replace

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.codec import Codec
from groupqueue.core.inspection.dead_letter_ids import (
    NO_ENTRY,
    entry_sort_key,
    format_cutoff,
    with_shard,
)
from groupqueue.core.inspection.details import (
    ALL_DEAD_LETTERS,
    DeadLetter,
    Explanation,
    LetterFilter,
    Letters,
    dead_letters_decoder,
    decode_explanation,
    validate_filter_type,
)
from groupqueue.core.inspection.partial_reads import SkippedShards, read_shards
from groupqueue.core.router import Shards

DEAD_LETTERS_PER_CALL = calls.MAX_REDRIVEN_PER_CALL
WHY_PAUSED = "its dead letters are being put back"


def read_dead_letters(
    prefix: str, codec: Codec, wanted: LetterFilter, limit: int, among: int | None = None
) -> Flow[Letters]:
    """Read the newest dead letters that a filter lets through, `limit` at most; look at no more
    than about `among`."""
    reader = _Reader(prefix, codec, wanted, newest_first=True, limit=limit)
    found: list[DeadLetter] = []
    while reader.has_more and len(found) < limit and (among is None or reader.seen < among):
        found += yield from reader.next_page()
    return Letters(reader.total, tuple(found[:limit]))


def read_newest(
    shards: Shards,
    codec: Codec,
    wanted: LetterFilter,
    limit: int,
    among: int | None,
    *,
    skipped: SkippedShards | None = None,
) -> Flow[Letters]:
    """Do what `read_dead_letters` does, for all shards: always read on where the newest are."""
    readers: dict[int, _Reader] = {}
    # A heap of what was read while a shard may have newer ones: minus its ms, and if it is wanted.
    unsure: list[tuple[int, bool]] = []
    found: list[DeadLetter] = []

    def read_on(prefix: str) -> Flow[None]:
        shard = shards.number(prefix)
        if shard not in readers:
            of_shard = wanted.in_shard(shard)
            readers[shard] = _Reader(prefix, codec, of_shard, newest_first=True, limit=limit)
        page = {each.entry: each for each in (yield from readers[shard].next_page())}
        for entry in readers[shard].entries:
            heapq.heappush(unsure, (-entry_sort_key(entry)[0], entry in page))
        for entry, each in page.items():
            found.append(replace(each, entry=with_shard(entry, shard, shards.layout.in_use)))

    available = yield from read_shards(shards, read_on, skipped)
    readers = {shard: readers[shard] for shard in available}
    seen = matches = 0
    while reached := {shard: each.reached_ms for shard, each in readers.items() if each.has_more}:
        shard = max(reached, key=reached.__getitem__)
        while unsure and -unsure[0][0] >= reached[shard]:
            seen, matches = seen + 1, matches + heapq.heappop(unsure)[1]
        if matches >= limit or (among is not None and seen >= among):
            break
        yield from shards.at(shard, read_on)
    found.sort(key=lambda each: entry_sort_key(each.entry), reverse=True)
    newest = sorted(found[:limit], key=lambda each: each.died_at, reverse=True)
    return Letters(sum(reader.total for reader in readers.values()), tuple(newest))


def newest_entries(shards: Shards) -> Flow[str]:
    """Read the entry id of each shard's newest dead letter, for `LetterFilter.upto`."""

    def decode(reply: calls.Reply) -> str:
        return str(reply[1][0][0].decode()) if reply[1] else NO_ENTRY

    newest = yield from shards.each(
        lambda prefix: calls.letters(prefix, "+", "-", 1, newest_first=True, decode=decode)
    )
    return format_cutoff(newest)


def find_dead_letters(
    prefix: str, codec: Codec, wanted: LetterFilter, *, upto: str = ""
) -> Flow[dict[str, dict[str, str]]]:
    """Read which dead letters a filter lets through, those behind the entry `upto` left out.

    By group, each entry comes with the id of its message, oldest first.
    """
    reader = _Reader(prefix, codec, wanted)
    by_group: dict[str, dict[str, str]] = {}
    while reader.has_more:
        for dead_letter in (yield from reader.next_page()):
            if not upto or entry_sort_key(dead_letter.entry) <= entry_sort_key(upto):
                by_group.setdefault(dead_letter.group, {})[dead_letter.entry] = (
                    dead_letter.message.id
                )
    return by_group


def redrive_dead_letters(
    prefix: str, codec: Codec, wanted: LetterFilter, *, to_tail: bool
) -> Flow[int]:
    """Put dead letters back into their groups; the result counts them.

    At the front of a group, no worker may claim one before all of them are there. So those of a
    group go back in one call. When they are too many for one, the group is paused meanwhile.
    """
    wanted = yield from _of_now(prefix, codec, wanted)
    if to_tail:
        return (yield from _redrive_to_tail(prefix, _Reader(prefix, codec, wanted)))
    done, together = 0, list[str]()
    for group, letters in (yield from find_dead_letters(prefix, codec, wanted)).items():
        entries = list(letters)
        if len(entries) > DEAD_LETTERS_PER_CALL:
            done += yield from redrive_paused(prefix, group, entries)
            continue
        if len(together) + len(entries) > DEAD_LETTERS_PER_CALL:
            done += yield calls.redrive(prefix, together)
            together = []
        together += entries
    if together:
        done += yield calls.redrive(prefix, together)
    return done


def drop_dead_letters(prefix: str, codec: Codec, wanted: LetterFilter) -> Flow[int]:
    """Throw dead letters away; the result counts them."""
    reader = _Reader(prefix, codec, (yield from _of_now(prefix, codec, wanted)))
    done = 0
    while reader.has_more:
        if page := (yield from reader.next_page()):
            done += yield calls.drop(prefix, [dead_letter.entry for dead_letter in page])
    return done


def _of_now(prefix: str, codec: Codec, wanted: LetterFilter) -> Flow[LetterFilter]:
    """Leave out what dies from now on, such as a message that was put back and fails again."""
    validate_filter_type(wanted, LetterFilter)
    if wanted.entries or wanted.upto:
        return wanted
    newest = yield from read_dead_letters(prefix, codec, ALL_DEAD_LETTERS, 1)
    return wanted.before(newest.until)


def _redrive_to_tail(prefix: str, reader: _Reader) -> Flow[int]:
    done = 0
    while reader.has_more:
        if page := (yield from reader.next_page()):
            entries = [dead_letter.entry for dead_letter in page]
            done += yield calls.redrive(prefix, entries, to_tail=True)
    return done


def redrive_paused(
    prefix: str, group: str, entries: Sequence[str], why: str = WHY_PAUSED
) -> Flow[int]:
    """Put back more dead letters of a group than one call takes, while the group is paused.

    Each call puts its own in front of all others, so the newest go first. A group that is paused
    for the same reason already goes on at the end.
    """
    if not group:
        return 0  # These are no dead letters: another program has written them.
    is_ours = yield calls.pause(prefix, group, why)
    if not is_ours:
        # An operator may have paused the group, or an earlier redrive that was cut short.
        found: Explanation = yield calls.explain(prefix, group, decode_explanation)
        is_ours = found.group.held_reason == why
    done = 0
    for chunk in reversed(list(calls.chunked(entries, DEAD_LETTERS_PER_CALL))):
        done += yield calls.redrive(prefix, chunk)
    if is_ours:
        yield calls.resume(prefix, group)
    return done


class _Reader:
    """Reads the dead letters that a filter lets through, page by page."""

    def __init__(
        self,
        prefix: str,
        codec: Codec,
        wanted: LetterFilter,
        *,
        newest_first: bool = False,
        limit: int = DEAD_LETTERS_PER_CALL,
    ) -> None:
        validate_filter_type(wanted, LetterFilter)
        self.seen = 0
        """How many dead letters it has read."""
        self.total = 0
        """How many dead letters the queue has; known after the first page."""
        self.entries: list[str] = []
        """The entry ids of the last page, wanted or not."""
        self.reached_ms = float("inf")
        """The moment of the last entry id that it has read."""
        self._prefix = prefix
        self._decode = dead_letters_decoder(codec)
        self._wanted = wanted
        self._newest_first = newest_first
        # More may have to be read than are wanted, unless the filter lets all that is read through.
        most = limit if wanted.is_about_time else DEAD_LETTERS_PER_CALL
        self._page_size = min(most, DEAD_LETTERS_PER_CALL)
        self._stretches = deque(wanted.stretches(newest_first=newest_first))
        # A dead letter from another shard may have died before `until` and have a later entry id.
        self._later: list[tuple[str, str]] = []
        if wanted.until and not wanted.entries:
            later = LetterFilter(since=wanted.until, upto=wanted.upto)
            self._later = later.stretches(newest_first=newest_first)

    @property
    def has_more(self) -> bool:
        """Whether there may be another page."""
        return bool(self._stretches)

    def next_page(self) -> Flow[list[DeadLetter]]:
        """Read a page and keep what the filter lets through, which may be nothing."""
        first, last = self._stretches[0]
        page: Letters
        page, has_moved = yield calls.letters(
            self._prefix,
            first,
            last,
            self._page_size,
            newest_first=self._newest_first,
            decode=lambda reply: (self._decode(reply), b"moved" in reply[2:]),
        )
        self._stretches.popleft()
        if has_moved and self._later:
            self._stretches.append(self._later.pop())
        self.entries = [each.entry for each in page.letters]
        if self.entries:
            self.reached_ms = entry_sort_key(self.entries[-1])[0]
        self.total = page.total
        self.seen += len(page.letters)
        if first != last and len(page.letters) == self._page_size:
            self._stretches.appendleft((f"({page.letters[-1].entry}", last))
        if has_moved and self._wanted.until:
            self._page_size = DEAD_LETTERS_PER_CALL
        return [found for found in page.letters if self._wanted.lets_through(found)]
