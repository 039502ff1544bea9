"""Find unfinished messages and dead letters by text in their payloads, with a bounded scan."""

from __future__ import annotations

import re
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple, cast, get_args

from django.utils.translation import gettext as _

from groupqueue import conf
from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.calls.inspection import MessageSource, ScannedPage, ScanPosition
from groupqueue.core.inspection.dead_letter_ids import with_shard
from groupqueue.core.inspection.message_status import read_activity
from groupqueue.core.inspection.stored_messages import StoredMessage, decode_message
from groupqueue.core.messages import get_group_name
from groupqueue.exceptions import InvalidArgument, ServerUnavailable
from groupqueue.queues import PartialQueue
from groupqueue.reports.payload_matching import PayloadMatcher

SOURCES: tuple[MessageSource, ...] = get_args(MessageSource)
MAX_SCANNED = 50_000
MAX_SECONDS = 5.0
MESSAGES_PER_CALL = 200
"""Blocks the server for about 5 ms if each message is in another group."""

_CURSOR = re.compile(
    r"([a-z]+)\.(\d{1,3})\.(\d{1,19}(-\d{1,19})?)\.(\d{1,19})\.(\d{1,10})\.((?:[0-9a-f]{2})*)",
    re.ASCII,
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Match:
    """A message whose payload contains the text."""

    source: MessageSource
    status: str
    """The source or, for a queued message, "running" or "retrying" if that applies."""
    group: str
    entry: str
    """The entry id of a dead letter, otherwise an empty string."""
    excerpt: str
    """The part of the payload around the text."""
    message: StoredMessage = field(repr=False)


class PayloadMatches(NamedTuple):
    """The result of one search."""

    matches: tuple[Match, ...]
    scanned: int
    remaining: tuple[MessageSource, ...]
    """The sources that haven't been searched to their end."""
    cursor: str
    """Continues the search. Empty if nothing remains."""

    @property
    def summary(self) -> str:
        """A description of how far the search got."""
        text = _("Messages searched: %s.") % f"{self.scanned:,}"
        if not self.remaining:
            return f"{text} {_('Finished messages and the outbox are not part of this search.')}"
        labels = get_source_labels()
        sources = ", ".join(labels[source] for source in self.remaining)
        return f"{text} {_('Not yet fully searched: %s.') % sources}"


def get_source_labels() -> Mapping[MessageSource, str]:
    """Return the names of the sources for operators."""
    return {
        "halted": _("halted messages"),
        "dead": _("dead letters"),
        "queued": _("queued messages"),
        "scheduled": _("scheduled messages"),
    }


def search_payloads(
    queue: PartialQueue,
    text: str,
    *,
    source: str = "",
    cursor: str = "",
    limit: int,
    max_scanned: int | None = None,
    is_exact: bool = False,
) -> PayloadMatches:
    """Search one source or all of them, until `limit` matches are found or the scan's limits end.

    `max_scanned` replaces MAX_SCANNED. With `is_exact`, the text must be a whole value. Unavailable
    shards are added to `queue.skipped`.

    Raises:
        InvalidArgument: If an argument is invalid, or `SHOW_PAYLOADS` hides all payloads.
    """
    matcher = PayloadMatcher(queue.name, text, is_exact=is_exact)
    if not (sources := [name for name in SOURCES if source in ("", name)]):
        message = _("The source must be one of %(sources)s, got %(source)r.")
        raise InvalidArgument(message % {"sources": ", ".join(SOURCES), "source": source})
    start = _Cursor.parse(cursor, sources) if cursor else _Cursor(sources[0], 0, ScanPosition())
    search = _Search(queue, matcher, limit, max_scanned or MAX_SCANNED)
    return queue.run(search.run(sources, start))


class _Cursor(NamedTuple):
    source: MessageSource
    shard: int
    position: ScanPosition

    @classmethod
    def parse(cls, text: str, sources: Sequence[str]) -> _Cursor:
        if match := _CURSOR.fullmatch(text):
            source, shard, cursor, sequence, following, unread, name = match.groups()
            if source in sources and (source == "dead" or not sequence):
                position = ScanPosition(cursor, following, bytes.fromhex(name), int(unread))
                return cls(cast(MessageSource, source), int(shard), position)
        raise InvalidArgument(_("The cursor must come from the same search, got %r.") % text[:80])

    def __str__(self) -> str:
        cursor, following, name, unread = self.position
        return f"{self.source}.{self.shard}.{cursor}.{following}.{unread}.{name.hex()}"


class _Search:
    def __init__(
        self, queue: PartialQueue, matcher: PayloadMatcher, limit: int, max_scanned: int
    ) -> None:
        self._queue, self._limit = queue, limit
        self._codec = conf.get_config(queue.name).codec
        self._matcher = matcher
        self._matches: dict[tuple[str, str], Match] = {}  # Pages may overlap.
        self._scanned = 0
        self._max_scanned = max_scanned

    def run(self, sources: Sequence[MessageSource], start: _Cursor) -> Flow[PayloadMatches]:
        deadline = time.monotonic() + MAX_SECONDS
        cursor: _Cursor | None = start
        while cursor:
            cursor = yield from self._advance(cursor, sources)
            is_exhausted = self._scanned >= self._max_scanned or time.monotonic() >= deadline
            if is_exhausted or len(self._matches) >= self._limit:
                break
        remaining = tuple(sources[sources.index(cursor.source) :]) if cursor else ()
        matches = yield from self._add_statuses(list(self._matches.values()))
        return PayloadMatches(matches, self._scanned, remaining, str(cursor or ""))

    def _add_statuses(self, matches: list[Match]) -> Flow[tuple[Match, ...]]:
        queued = [(match.group, match.message.id) for match in matches if match.source == "queued"]
        activity = yield from read_activity(self._queue.shards, queued)
        return tuple(
            replace(match, status=activity.get(match.message.id, match.source)) for match in matches
        )

    def _advance(self, cursor: _Cursor, sources: Sequence[MessageSource]) -> Flow[_Cursor | None]:
        """Search one page, and return the cursor of the next."""
        shards, skipped = self._queue.shards, self._queue.skipped
        if cursor.shard not in skipped and cursor.shard < shards.layout.in_use:
            try:
                if position := (yield from self._search_page(cursor)):
                    return cursor._replace(position=position)
            except ServerUnavailable as error:
                skipped[cursor.shard] = error
                if len(skipped) >= shards.layout.in_use:
                    raise
        if cursor.shard + 1 < shards.layout.in_use:
            return _Cursor(cursor.source, cursor.shard + 1, ScanPosition())
        later = sources[sources.index(cursor.source) + 1 :]
        return _Cursor(later[0], 0, ScanPosition()) if later else None

    def _search_page(
        self, cursor: _Cursor, size: int = MESSAGES_PER_CALL
    ) -> Flow[ScanPosition | None]:
        page: ScannedPage = yield from self._queue.shards.at(
            cursor.shard,
            lambda prefix: calls.inspection.scan_messages(
                prefix, cursor.source, min(size, self._max_scanned - self._scanned), cursor.position
            ),
        )
        matches, room = list[Match](), self._limit - len(self._matches)
        for index, row in enumerate(page.rows):
            if match := self._match(cursor, *row):
                if len(matches) == room:  # Read a shorter page, so that the cursor ends here.
                    return (yield from self._search_page(cursor, index))
                matches.append(match)
        self._matches |= {(match.message.id, match.entry): match for match in matches}
        self._scanned += len(page.rows)
        return page.position

    def _match(self, cursor: _Cursor, name: bytes, element: bytes, entry: bytes) -> Match | None:
        if self._matcher.rules_out(element):
            return None
        message = decode_message(element, self._codec)
        excerpt = self._matcher.find(message)
        if not excerpt:
            return None
        return Match(
            source=cursor.source,
            group=get_group_name(name),
            entry=with_shard(entry.decode(), cursor.shard, self._queue.shards.layout.in_use),
            excerpt=excerpt,
            status=cursor.source,
            message=message,
        )
