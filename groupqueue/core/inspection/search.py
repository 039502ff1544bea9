"""How is a group found by a part of its name, and a message by its id, call by call?"""

from __future__ import annotations

import difflib
import re
from dataclasses import dataclass, replace
from itertools import starmap
from typing import Literal, NamedTuple, cast

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.inspection.dead_letter_ids import with_shard
from groupqueue.core.inspection.partial_reads import SkippedShards, read_shards
from groupqueue.core.inspection.snapshot import GroupView, decode_existing_groups, decode_text
from groupqueue.core.messages import ID_LENGTH, split_slot
from groupqueue.core.router import Shards

LocationKind = Literal["head", "waiting", "started", "scheduled", "dead"]

MAX_CALLS = 8
# So many hold the server up for about 10 ms. It compares names by itself, but to find a message it
# has to read a list per group.
NAMES_PER_CALL = 20_000
FIRST_PAGE_SIZE = 2000  # as all may match
MESSAGES_PER_CALL = 2000
# Shards share these numbers, so that a search takes about as long as in one.
MIN_PAGE_SIZE = 200
MAX_SUGGESTIONS = 5

# An id begins with the ms in which it was made, 12 digits; these are from 2004 to 2039.
_ID = re.compile(r"01[0-9a-f]{6,30}")
_MOMENT_DIGITS = 12


@dataclass(frozen=True, slots=True, kw_only=True)
class MessageLocation:
    """Where a message is."""

    kind: LocationKind
    group: str
    id: str
    ahead: int = 0
    """How many messages of its group are before it."""
    entry: str = ""
    """The entry id of a dead letter."""


class SearchResult(NamedTuple):
    """What a queue has that goes with a text."""

    groups: tuple[GroupView, ...]
    """The group of that name, then those that begin with the text, then others that contain it."""
    messages: tuple[MessageLocation, ...]
    """Messages with that id, or whose ids begin with it."""
    looked_at: int
    """How many groups were looked at: at their names, or at their messages if it may be an id."""
    is_complete: bool
    """Whether there cannot be more."""


def find_in_queue(
    shards: Shards,
    wanted: str,
    limit: int,
    most_calls: int = MAX_CALLS,
    skipped: SkippedShards | None = None,
) -> Flow[SearchResult]:
    """Look for groups and messages in all shards, with so many calls for each at most."""
    by_shard = yield from read_shards(
        shards,
        lambda prefix: find(prefix, wanted, limit, most_calls, shards.layout.in_use),
        skipped,
    )
    parts = by_shard.values()
    groups = [view for part in parts for view in part.groups]
    messages = [
        replace(place, entry=with_shard(place.entry, shard, shards.layout.in_use))
        for shard, part in by_shard.items()
        for place in part.messages
    ]
    is_complete = (not skipped and all(part.is_complete for part in parts)) or any(
        part.is_complete and place.id == wanted for part in parts for place in part.messages
    )
    looked_at = sum(part.looked_at for part in parts)
    return _best(
        SearchResult(tuple(groups), tuple(messages), looked_at, is_complete), wanted, limit
    )


def find(
    prefix: str, wanted: str, limit: int, most_calls: int = MAX_CALLS, shards: int = 1
) -> Flow[SearchResult]:
    """Look for groups and messages in one of so many shards; the result has `limit` of each."""
    search = _Search(prefix, wanted, limit, most_calls, shards)
    if search.is_for_messages:
        # First where a message is likely to be that an operator asks for.
        for source in ("moment", "attempts"):
            yield from search.look_for_message(source, most_calls=1)
        if search.messages and len(wanted) == ID_LENGTH:
            return search.found()
    for source in ("prio", "paused"):
        yield from search.look_for_groups(source)
    if search.is_for_messages:
        for source in ("attempts", "moment", "prio"):
            yield from search.look_for_message(source)
    return search.found()


def find_similar_groups(
    shards: Shards, group: str, skipped: SkippedShards | None = None
) -> Flow[tuple[str, ...]]:
    """Find the names of groups that may have been meant by a name that no group has."""
    third = len(group) // 3
    # With one slip in the name, there is none in one of these.
    for part in filter(None, (group, group[:-2], group[-third:], group[:third])):
        found = yield from find_in_queue(
            shards, part, calls.MAX_GROUPS_LISTED_PER_CALL, skipped=skipped
        )
        names = {view.group.casefold(): view.group for view in found.groups}
        if alike := difflib.get_close_matches(group.casefold(), names, MAX_SUGGESTIONS):
            return tuple(map(names.__getitem__, alike))
    return ()


class _Search:
    """One search: what it has found, and how far it has looked."""

    def __init__(self, prefix: str, wanted: str, limit: int, most_calls: int, shards: int) -> None:
        self.is_for_messages = _ID.fullmatch(wanted) is not None
        self.messages: dict[tuple[str, str], MessageLocation] = {}
        self._prefix = prefix
        self._wanted = wanted
        self._limit = limit
        self._shards = shards
        self._groups: dict[str, GroupView] = {}
        self._calls_left = most_calls
        self._names_seen = self._groups_seen = 0
        self._is_complete = True
        self._cursors: dict[str, str] = {}
        """Where to go on looking for messages; empty at the end of a source."""

    def look_for_groups(self, source: str) -> Flow[None]:
        """Compare names until as many as are wanted begin with the text."""
        cursor, seen, count, pattern = "0", 0, FIRST_PAGE_SIZE, b"*" + _pattern(self._wanted)
        for _ in range(self._calls_left):
            self._calls_left -= 1
            now_ms, names, following, left_out, rows = yield calls.find(
                self._prefix,
                source,
                cursor,
                count,
                pattern=pattern,
                text=self._wanted,
                limit=self._limit,
            )
            cursor, seen, count = (
                following.decode(),
                min(names, seen + count),
                self._share(NAMES_PER_CALL),
            )
            self._names_seen = max(self._names_seen, seen)
            self._is_complete = self._is_complete and not left_out
            for view in decode_existing_groups(rows, now_ms):
                if self._wanted.casefold() in view.group.casefold():
                    self._groups[view.group] = view
            if cursor == "0":
                return
            if sum(_begins(group, self._wanted) for group in self._groups) >= self._limit:
                break
            if len(self._groups) >= self._limit:
                pattern = _pattern(self._wanted)
        self._is_complete = False

    def look_for_message(self, source: str, most_calls: int = MAX_CALLS) -> Flow[None]:
        """Look through a source of messages, or go on where this ended before."""
        cursor = self._cursors.get(source, "0")
        since_ms = int(self._wanted[:_MOMENT_DIGITS].ljust(_MOMENT_DIGITS, "0"), 16)
        for _ in range(min(most_calls, self._calls_left) if cursor else 0):
            self._calls_left -= 1
            following, seen, found = yield calls.locate(
                self._prefix,
                source,
                cursor,
                self._share(MESSAGES_PER_CALL),
                message_id=self._wanted,
                since_ms=since_ms,
            )
            self._groups_seen += seen
            self.messages |= {(place.id, place.entry): place for place in starmap(_place, found)}
            cursor = following.decode()
            if cursor == "0":
                cursor = ""
                break
        self._cursors[source] = cursor

    def found(self) -> SearchResult:
        """Return what was found, the best first."""
        found = SearchResult(
            tuple(self._groups.values()),
            tuple(self.messages.values()),
            self._groups_seen if self.is_for_messages else self._names_seen,
            self._is_complete and not any(self._cursors.values()),
        )
        return _best(found, self._wanted, self._limit)

    def _share(self, per_call: int) -> int:
        return max(per_call // self._shards, min(per_call, MIN_PAGE_SIZE))


def _best(found: SearchResult, wanted: str, limit: int) -> SearchResult:
    def order(view: GroupView) -> tuple[bool, bool, int, str]:
        return view.group != wanted, not _begins(view.group, wanted), len(view.group), view.group

    return found._replace(
        groups=tuple(sorted(found.groups, key=order)[:limit]),
        messages=found.messages[:limit],
        is_complete=found.is_complete and max(len(found.groups), len(found.messages)) <= limit,
    )


def _begins(group: str, wanted: str) -> bool:
    return group.casefold().startswith(wanted.casefold())


def _pattern(wanted: str) -> bytes:
    """Return a pattern for what begins with a text, letter case aside; a few others match, too."""
    parts: list[bytes] = []
    for character in wanted:
        small, capital = character.lower().encode(), character.upper().encode()
        if len(small) == len(capital):
            parts += (b"[\\%c\\%c]" % pair for pair in zip(small, capital, strict=True))
        else:
            parts.append(b"*")  # such as ß, whose capital is SS
    return b"".join([*parts, b"*"])


def _place(kind: bytes, name: bytes, identifier: bytes, entry: bytes) -> MessageLocation:
    group, lane = split_slot(name)
    word, _, ahead = kind.decode().partition(" ")
    if word == "waiting" and (lane or ahead == "0"):
        word = "started" if lane else "head"
    return MessageLocation(
        kind=cast(LocationKind, word),
        group=decode_text(group),
        id=decode_text(identifier),
        ahead=int(ahead or 0),
        entry=decode_text(entry),
    )
