"""Read the history of all shards, newest first, in steps that a later request can continue."""

from __future__ import annotations

import datetime
import re
import zlib
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.calls.history import HistoryPages
from groupqueue.core.inspection.partial_reads import SkippedShards
from groupqueue.core.message_history import HistoryEntry, HistoryLimits, RawEntry, split_pages
from groupqueue.core.messages import from_epoch_ms
from groupqueue.core.shard_router import Shards
from groupqueue.exceptions import InvalidArgument, ServerUnavailable

OUTCOMES = ("handled", "declined", "dead", "skipped", "cancelled", "expired", "superseded")
FIRST_READ_BYTES = 16 * 1024
"""Enough for one page of an unfiltered list."""
READ_BYTES = 128 * 1024

_END_OF_TIME_US = 2**53  # The largest integer that is exact as a score.
_POSITION = re.compile(r"([0-9a-f]{1,14})\.([0-9a-f]{1,14})\.([0-9a-f]{1,8})")


@dataclass(frozen=True, slots=True, kw_only=True)
class HistoryFilter:
    """Selects history entries. An empty field matches every entry."""

    topic: str = ""
    """A topic, or a task's dotted path."""
    name: str = ""
    """Part of a topic or of a task's dotted path, in any case."""
    outcome: str = ""
    since: datetime.datetime | None = None
    until: datetime.datetime | None = None

    def __post_init__(self) -> None:
        if self.outcome and self.outcome not in OUTCOMES:
            raise InvalidArgument(
                f"outcome must be one of {', '.join(OUTCOMES)}, got {self.outcome[:80]!r}"
            )
        if self.since and self.until and self.since >= self.until:
            raise InvalidArgument(
                f"the period must start before it ends, got {self.since} to {self.until}"
            )

    @property
    def required_text(self) -> bytes:
        """Lowercase text that every matching entry has, so that Redis can omit other pages."""
        if self.outcome not in ("", "handled"):  # Usually rarer than any name.
            return b"\xfe%b\xfe" % self.outcome.encode()
        if self.topic:
            return self.topic.encode(errors="replace").lower()
        # Lua can only change the case of ASCII letters.
        return self.name.encode().lower() if self.name.isascii() else b""

    def matches(self, entry: HistoryEntry) -> bool:
        """Return whether an entry has the selected name and outcome."""
        return (
            self.topic in ("", entry.topic, entry.name)
            and self.outcome in ("", entry.outcome)
            and self.name.lower() in entry.name.lower()
        )


class ScannedEntry(NamedTuple):
    """A history entry and where it is stored."""

    entry: HistoryEntry
    raw: RawEntry
    shard: int
    score: int


class HistoryScan:
    """Merges the matching entries of all shards.

    Each shard is read in the order of its pages. Resharding creates pages that overlap in time,
    so the cursor has a position for each shard rather than one timestamp.
    """

    def __init__(
        self,
        shards: Shards,
        limits: HistoryLimits,
        selection: HistoryFilter,
        skipped: SkippedShards,
        *,
        cursor: str,
        max_calls: int,
    ) -> None:
        self._shards = shards
        self._limits = limits
        self._selection = selection
        self._skipped = skipped
        self._max_calls = max_calls
        self._readers = _parse_cursor(cursor)
        self._cursor_shards = len(self._readers)
        self._since_us = _to_epoch_us(selection.since, default=0)
        self._until_us = _to_epoch_us(selection.until, default=_END_OF_TIME_US)
        self._recorded_since_us = 0

    @property
    def cursor(self) -> str:
        """Continues the scan. Empty if the available shards have been read to the end."""
        if not self._get_unfinished():
            return ""
        return "-".join(reader.format_position() for reader in self._readers)

    @property
    def recorded_since(self) -> datetime.datetime | None:
        """The time from which every shard has a history, or None if the history is empty."""
        return from_epoch_ms(self._recorded_since_us // 1000) if self._recorded_since_us else None

    @property
    def reached(self) -> datetime.datetime | None:
        """The time after which all entries have been taken, or None at the end of the scan."""
        times_us: list[int] = []
        for reader in self._get_unfinished():
            times_us += (item.raw.time_us for item in reader.entries)
            if reader.unread:
                times_us.append(reader.unread.time_us)
        return from_epoch_ms(max(times_us) // 1000) if times_us else None

    def start(self) -> Flow[None]:
        """Read the first entries of each shard."""
        shard = 0
        while shard < self._shards.layout.in_use:  # Any call may update the layout.
            if shard == len(self._readers):
                self._readers.append(_Reader(shard, _Position(_END_OF_TIME_US, _END_OF_TIME_US)))
            yield from self._read(self._readers[shard], FIRST_READ_BYTES)
            shard += 1
        if self._cursor_shards not in (0, self._shards.layout.in_use):
            raise InvalidArgument("the cursor is for a different number of shards; search again")

    def take(self, count: int) -> Flow[list[ScannedEntry]]:
        """Return the next entries. There are fewer at the end, or once `max_calls` is reached."""
        taken: list[ScannedEntry] = []
        while len(taken) < count:
            reader = max(self._get_unfinished(), key=_Reader.get_next_time_us, default=None)
            if reader is None:
                break
            if reader.entries:
                taken.append(reader.entries.popleft())
            elif reader.calls < self._max_calls:
                yield from self._read(reader, READ_BYTES // len(self._readers))
            else:
                break
        return taken

    def put_back(self, entries: Sequence[ScannedEntry]) -> None:
        """Undo taking the given entries, which must be the last ones that were taken."""
        for item in reversed(entries):
            self._readers[item.shard].entries.appendleft(item)

    def _get_unfinished(self) -> list[_Reader]:
        available = (reader for reader in self._readers if reader.shard not in self._skipped)
        return [reader for reader in available if reader.entries or reader.unread]

    def _read(self, reader: _Reader, max_bytes: int) -> Flow[None]:
        start = reader.unread
        if start is None or reader.shard in self._skipped:
            return
        read = partial(
            calls.history.read_history,
            start=start.score,
            until_us=self._until_us,
            text=self._selection.required_text,
            max_bytes=max_bytes,
        )
        try:
            reply: HistoryPages = yield from self._shards.at(reader.shard, read)
        except ServerUnavailable as error:
            self._skipped[reader.shard] = error
            if len(self._skipped) >= self._shards.layout.in_use:
                raise
            return
        reader.calls += 1
        # Entries beyond the age limit remain until a worker trims them.
        cutoff_us = (reply.now_ms - self._limits.max_age_ms) * 1000
        self._since_us = max(self._since_us, cutoff_us)
        if reply.oldest_us:
            self._recorded_since_us = max(self._recorded_since_us, reply.oldest_us, cutoff_us)
        for score, page in reply.pages:
            entries = list(split_pages([page], self._selection.required_text))
            if score >= start.score:
                entries = start.drop_newer(entries)
            self._add_matches(reader, score, entries)
        # No entry is newer than the score of its page.
        has_more = reply.next_score > 0 and reply.next_score >= self._since_us
        reader.unread = _Position(reply.next_score, reply.next_score) if has_more else None

    def _add_matches(self, reader: _Reader, score: int, entries: Sequence[RawEntry]) -> None:
        for raw in entries:
            if not self._since_us <= raw.time_us < self._until_us:
                continue
            entry = raw.decode()
            if entry and self._selection.matches(entry):
                reader.entries.append(ScannedEntry(entry, raw, reader.shard, score))


class _Position(NamedTuple):
    """Identifies an entry, even after its page has been merged into a newer page."""

    score: int
    time_us: int
    checksum: int = 0
    """Distinguishes entries that were recorded together. 0 stands for the newest of them."""

    def drop_newer(self, entries: Sequence[RawEntry]) -> list[RawEntry]:
        for index, raw in enumerate(entries):
            if raw.time_us == self.time_us and zlib.crc32(raw.data) == self.checksum:
                return list(entries[index:])
        if self.checksum:  # The entry has been trimmed.
            return [raw for raw in entries if raw.time_us < self.time_us]
        return [raw for raw in entries if raw.time_us <= self.time_us]


@dataclass(slots=True)
class _Reader:
    """The state of the scan in one shard."""

    shard: int
    unread: _Position | None
    """Where the next call starts, or None after the last page."""
    entries: deque[ScannedEntry] = field(default_factory=deque)
    """The matches that have been read but not taken."""
    calls: int = 0

    def get_next_time_us(self) -> int:
        if self.entries:
            return self.entries[0].raw.time_us
        return self.unread.time_us if self.unread else 0

    def format_position(self) -> str:
        position = self.unread
        if self.entries:
            first = self.entries[0]
            position = _Position(first.score, first.raw.time_us, zlib.crc32(first.raw.data))
        return ".".join(f"{number:x}" for number in position) if position else "end"


def _parse_cursor(cursor: str) -> list[_Reader]:
    if not cursor:
        return []
    return [_Reader(shard, _parse_position(text)) for shard, text in enumerate(cursor.split("-"))]


def _parse_position(text: str) -> _Position | None:
    if text == "end":
        return None
    match = _POSITION.fullmatch(text)
    if match is None:
        raise InvalidArgument(f"cursor must come from a previous page, got {text[:80]!r}")
    return _Position(*(int(digits, 16) for digits in match.groups()))


def _to_epoch_us(time: datetime.datetime | None, *, default: int) -> int:
    return round(time.timestamp() * 1e6) if time else default
