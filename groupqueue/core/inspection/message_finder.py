"""Search for groups by name and for messages by id."""

from __future__ import annotations

import difflib
import re
from dataclasses import dataclass, replace
from itertools import starmap
from typing import Literal, NamedTuple, cast

from groupqueue.common.compat import accept_old_names
from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.codec import Codec
from groupqueue.core.inspection.dead_letter_ids import with_shard
from groupqueue.core.inspection.name_matching import rank_group
from groupqueue.core.inspection.partial_reads import SkippedShards, read_shards
from groupqueue.core.inspection.snapshot import GroupView, decode_existing_groups, decode_text
from groupqueue.core.inspection.stored_messages import (
    Scheduled,
    StoredMessage,
    decode_message,
    decode_scheduled,
)
from groupqueue.core.messages import ID_LENGTH, split_subgroup
from groupqueue.core.shard_router import Shards

LocationKind = Literal["head", "waiting", "started", "scheduled", "dead"]

MAX_CALLS = 24
FIRST_PAGE_SIZE = 2000  # Smaller, in case every name matches.
GROUP_MESSAGES_PER_CALL = 4000
# Page sizes are divided between shards so that sharding doesn't slow down a search.
MIN_PAGE_SIZE = 200
MAX_SUGGESTIONS = 5

# An id starts with a 12-digit hex timestamp. The prefix "01" covers 2004 to 2039.
_ID_PREFIX = re.compile(r"01[0-9a-f]{6,30}")
_ID_SUFFIX = re.compile(r"[0-9a-f]{8,31}")
_TIMESTAMP_DIGITS = 12


class PageSizes(NamedTuple):
    """How many groups one call scans."""

    names: int
    messages: int
    """Redis matches names natively, but finding a message means reading one list per group."""


SHORT_PAGES = PageSizes(names=8000, messages=400)
"""These block the server for about 5 ms."""
LONG_PAGES = PageSizes(names=20_000, messages=2000)
"""For `Queue.find()`, whose callers choose what it covers with a number of calls."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MessageLocation:
    """The location of a message in the queue.

    Attributes:
        kind: "head", "waiting", "started", "scheduled" or "dead".
        group: The message's group.
        id: The message's id.
        ahead: Number of messages ahead of it in its group.
        entry: The entry id, if the message is a dead letter.
    """

    kind: LocationKind
    group: str
    id: str
    ahead: int = 0
    entry: str = ""


@accept_old_names
class SearchResult(NamedTuple):
    """The groups and messages that match a query, returned by `Queue.find()`.

    Attributes:
        groups: The exact match, then names whose last part is the query (such as "order-17" for
            "17"), then prefix matches, then substring matches.
        messages: Messages whose id starts or ends with the query.
        scanned: Number of groups whose names were checked. If the query looks like a message id,
            the number of groups whose messages were checked.
        is_complete: Whether these are all the matches.
    """

    groups: tuple[GroupView, ...]
    messages: tuple[MessageLocation, ...]
    scanned: int
    is_complete: bool


class QueuedMessage(NamedTuple):
    """A message in its group or in the schedule. One that was published with `hold` is in both."""

    location: MessageLocation | None = None
    message: StoredMessage | None = None
    scheduled: Scheduled | None = None
    is_complete: bool = True


def find_in_queue(
    shards: Shards,
    query: str,
    limit: int,
    max_calls: int = MAX_CALLS,
    skipped: SkippedShards | None = None,
    *,
    sizes: PageSizes = SHORT_PAGES,
) -> Flow[SearchResult]:
    """Search all shards for groups and messages, making at most `max_calls` calls per shard."""

    def search_shard(prefix: str) -> Flow[SearchResult]:
        shares = PageSizes(*(max(size // shards.layout.in_use, MIN_PAGE_SIZE) for size in sizes))
        return find(prefix, query, limit, max_calls, shares)

    by_shard = yield from read_shards(shards, search_shard, skipped)
    results = by_shard.values()
    groups = [view for result in results for view in result.groups]
    messages = [
        replace(location, entry=with_shard(location.entry, shard, shards.layout.in_use))
        for shard, result in by_shard.items()
        for location in result.messages
    ]
    is_complete = (not skipped and all(result.is_complete for result in results)) or any(
        result.is_complete and location.id == query
        for result in results
        for location in result.messages
    )
    scanned = sum(result.scanned for result in results)
    return _best_matches(
        SearchResult(tuple(groups), tuple(messages), scanned, is_complete), query, limit
    )


def find(
    prefix: str, query: str, limit: int, max_calls: int = MAX_CALLS, sizes: PageSizes = SHORT_PAGES
) -> Flow[SearchResult]:
    """Search one shard for up to `limit` groups and `limit` messages."""
    search = _Search(prefix, query, limit, max_calls, sizes)
    if search.may_be_message_id:
        # Start with the most likely locations.
        for source in ("moment", "attempts"):
            yield from search.scan_messages(source, max_calls=1)
        if search.messages and len(query) == ID_LENGTH:
            return search.result()
    for source in ("prio", "paused"):
        yield from search.scan_groups(source)
    if search.may_be_message_id:
        for source in ("attempts", "moment", "prio"):
            yield from search.scan_messages(source)
        if not search.messages or len(query) < ID_LENGTH:
            yield from search.scan_messages("unsorted")
    elif _ID_SUFFIX.fullmatch(query) and query not in search.groups:
        # The end of an id says nothing about the message's position.
        for source in ("attempts", "unsorted", "moment"):
            yield from search.scan_messages(source)
    return search.result()


def find_in_group(
    prefix: str, codec: Codec, group: str, message_id: str, max_calls: int = 5
) -> Flow[QueuedMessage]:
    """Read a message from the schedule, or from any position in its group."""
    found, cursor = QueuedMessage(), b"0"
    for _ in range(max_calls):
        cursor, _groups, rows, *_truncated = yield calls.inspection.locate(
            prefix,
            "group",
            cursor.decode(),
            GROUP_MESSAGES_PER_CALL,
            message_id=message_id,
            group=group,
        )
        for *fields, data in rows:
            location = _decode_location(*fields)
            if location.kind == "scheduled":
                scheduled = decode_scheduled(data, codec)
                found = found._replace(scheduled=scheduled, message=scheduled.message)
            elif location.id == message_id:
                found = found._replace(location=location, message=decode_message(data, codec))
        if found.message or cursor == b"0":
            return found
    return found._replace(is_complete=False)


def find_similar_groups(
    shards: Shards, group: str, skipped: SkippedShards | None = None
) -> Flow[tuple[str, ...]]:
    """Suggest existing groups for a name that may be misspelled."""
    third = len(group) // 3
    # If the name has a single typo, at least one of these fragments is correct.
    for fragment in filter(None, (group, group[:-2], group[-third:], group[:third])):
        result = yield from find_in_queue(
            shards, fragment, calls.inspection.MAX_GROUPS_LISTED_PER_CALL, skipped=skipped
        )
        names = {view.group.casefold(): view.group for view in result.groups}
        if similar := difflib.get_close_matches(group.casefold(), names, MAX_SUGGESTIONS):
            return tuple(map(names.__getitem__, similar))
    return ()


class _Position(NamedTuple):
    cursor: str
    seen: int
    """The approximate number of names before the cursor."""


class _Search:
    """The results and progress of a search in one shard."""

    def __init__(
        self, prefix: str, query: str, limit: int, max_calls: int, sizes: PageSizes
    ) -> None:
        self.may_be_message_id = _ID_PREFIX.fullmatch(query) is not None
        self.messages: dict[tuple[str, str], MessageLocation] = {}
        self._prefix = prefix
        self._query = query
        self._limit = limit
        self._sizes = sizes
        self.groups: dict[str, GroupView] = {}
        self._calls_left = max_calls
        self._names_seen = self._groups_seen = 0
        self._is_complete = True
        self._cursors: dict[str, str] = {}
        """The message scan cursor for each source. Empty once the source has been fully scanned."""

    def scan_groups(self, source: str) -> Flow[None]:
        """Scan group names. Once there are enough matches, only look for better ones."""
        name = _name_pattern(self._query)
        position = _Position("0", 0)
        while self._calls_left:
            position = yield from self._scan_names(source, position, b"*" + name + b"*")
            if position.cursor == "0":
                return
            if len(self.groups) >= self._limit:
                break
        self._is_complete = False
        # Names that end with the query rank higher, so they get the first half of the calls.
        prefix_position = position
        for _ in range((self._calls_left + 1) // 2):
            position = yield from self._scan_names(source, position, b"*[^a-zA-Z0-9]" + name)
            if position.cursor == "0":
                break
        position = prefix_position
        while self._calls_left and position.cursor != "0":
            if sum(_has_prefix(group, self._query) for group in self.groups) >= self._limit:
                break
            position = yield from self._scan_names(source, position, name + b"*")

    def _scan_names(self, source: str, position: _Position, pattern: bytes) -> Flow[_Position]:
        """Add the matches on one page of names, and return the position of the next page."""
        self._calls_left -= 1
        count = self._sizes.names if position.seen else FIRST_PAGE_SIZE
        now_ms, names, next_cursor, omitted, rows = yield calls.inspection.find(
            self._prefix,
            source,
            position.cursor,
            count,
            pattern=pattern,
            text=self._query,
            limit=self._limit,
        )
        seen = min(names, position.seen + count)
        self._names_seen = max(self._names_seen, seen)
        self._is_complete = self._is_complete and not omitted
        for view in decode_existing_groups(rows, now_ms):
            if self._query.casefold() in view.group.casefold():
                self.groups[view.group] = view
        return _Position(next_cursor.decode(), seen)

    def scan_messages(self, source: str, max_calls: int = MAX_CALLS) -> Flow[None]:
        """Start or continue scanning a source for the message id."""
        cursor = self._cursors.get(source, "0")
        start = self._query[:_TIMESTAMP_DIGITS] if self.may_be_message_id else ""
        since_ms = int(start.ljust(_TIMESTAMP_DIGITS, "0"), 16)
        for _ in range(min(max_calls, self._calls_left) if cursor else 0):
            self._calls_left -= 1
            next_cursor, seen, rows, *truncated = yield calls.inspection.locate(
                self._prefix,
                source,
                cursor,
                self._sizes.messages,
                message_id=self._query,
                since_ms=since_ms,
            )
            self._groups_seen += seen
            self._is_complete = self._is_complete and not truncated
            self.messages |= {
                (location.id, location.entry): location
                for location in starmap(_decode_location, rows)
            }
            cursor = next_cursor.decode()
            if cursor == "0":
                cursor = ""
                break
        self._cursors[source] = cursor

    def result(self) -> SearchResult:
        """Return the matches so far, best first."""
        result = SearchResult(
            tuple(self.groups.values()),
            tuple(self.messages.values()),
            self._groups_seen if self.may_be_message_id else self._names_seen,
            self._is_complete and not any(self._cursors.values()),
        )
        return _best_matches(result, self._query, self._limit)


def _best_matches(result: SearchResult, query: str, limit: int) -> SearchResult:
    def sort_key(view: GroupView) -> tuple[int, bool, int, str]:
        name = view.group
        return rank_group(name, query), not _has_prefix(name, query), len(name), name

    return result._replace(
        groups=tuple(sorted(result.groups, key=sort_key)[:limit]),
        messages=result.messages[:limit],
        is_complete=result.is_complete and max(len(result.groups), len(result.messages)) <= limit,
    )


def _has_prefix(group: str, query: str) -> bool:
    return group.casefold().startswith(query.casefold())


def _name_pattern(query: str) -> bytes:
    """Return a case-insensitive glob pattern for a text. It may also match some other texts."""
    parts: list[bytes] = []
    for character in query:
        lower, upper = character.lower().encode(), character.upper().encode()
        if len(lower) == len(upper):
            parts += (b"[\\%c\\%c]" % pair for pair in zip(lower, upper, strict=True))
        else:
            parts.append(b"*")  # For example ß, whose uppercase form is SS.
    return b"".join(parts)


def _decode_location(kind: bytes, name: bytes, message_id: bytes, entry: bytes) -> MessageLocation:
    group, subgroup_id = split_subgroup(name)
    state, _, ahead = kind.decode().partition(" ")
    if state == "waiting" and (subgroup_id or ahead == "0"):
        state = "started" if subgroup_id else "head"
    return MessageLocation(
        kind=cast(LocationKind, state),
        group=decode_text(group),
        id=decode_text(message_id),
        ahead=int(ahead or 0),
        entry=decode_text(entry),
    )
