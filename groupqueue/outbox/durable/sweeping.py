"""Find the kept messages that were removed without being journalled, and journal them.

A purge deletes messages without reading them, and older releases write no journal. The rows of such
messages would stay forever, and be restored after a loss. A *sweep* lists the ids that a shard has
accepted, and journals a message as finished if the shard no longer holds it.

A shard counts its unjournalled removals, and asks for a sweep until as many have been reported as
`swept`. Its *version* changes when a redrive or resharding moves messages, which a sweep in
progress could then mistake for removed.

A `Marker` numbers a sequence of calls, so that the shard notices if it has lost an earlier one.
`Marker.verify()` then raises ServerUnavailable.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.calls.durable import FIRST_CURSOR, KeptIds, Marker
from groupqueue.core.inspection.message_existence import find_stored

# Every scan reads all dead letters and whole groups, so it looks for many messages at once.
MESSAGES_PER_SCAN = 100_000


def sweep_shard(prefix: str, database: str) -> Flow[bool]:
    """Sweep all of a shard's ids. Return False if a redrive or resharding interfered."""
    sweep = _Sweep(prefix, Marker(), database)
    first_page = yield from sweep.scan(cursor=FIRST_CURSOR)
    page = first_page
    messages = list(page.messages)
    while not page.is_last:
        if len(messages) >= MESSAGES_PER_SCAN:
            is_valid = yield from sweep.finish_removed(messages, first_page.version)
            if not is_valid:
                return False
            messages = []
        page = yield from sweep.scan(cursor=page.cursor)
        messages += page.messages
    # The sweep may have missed the removals since its first page, so it doesn't report them.
    swept = str(first_page.unrecorded)
    return (yield from sweep.finish_removed(messages, first_page.version, swept=swept))


def sweep_ids(
    prefix: str, marker: Marker, database: str, message_ids: Sequence[str], *, purged: int
) -> Flow[bool]:
    """Like `sweep_shard`, for the ids of groups from which `purged` messages have been deleted."""
    sweep = _Sweep(prefix, marker, database)
    pages = []
    for chunk in calls.durable.split_ids(message_ids):
        page = yield from sweep.scan(ids=chunk)
        pages.append(page)
    messages = [message for page in pages for message in page.messages]
    return (yield from sweep.finish_removed(messages, pages[0].version, swept=f"+{purged}"))


@dataclass(frozen=True)
class _Sweep:
    """The calls of one sweep. They share a marker, so a lost message isn't taken for finished."""

    prefix: str
    marker: Marker
    database: str

    def scan(self, *, cursor: str = "", ids: Sequence[str] = ()) -> Flow[KeptIds]:
        """Read a page of the ids that the shard has accepted, or look up the given ids."""
        page: KeptIds = yield calls.durable.scan_kept(
            self.prefix, self.marker, self.database, cursor=cursor, ids=ids
        )
        Marker.verify(page.status)
        return page

    def finish_removed(
        self, messages: Sequence[tuple[str, str]], version: bytes, *, swept: str = ""
    ) -> Flow[bool]:
        """Journal the messages that the shard no longer holds as finished.

        Args:
            messages: The `(group, id)` pairs that `scan` has returned.
            version: The `version` of the sweep's first page.
            swept: The removals to report afterwards: a total, "+<n>" for n more, or "" for none.

        Returns:
            False if a redrive or resharding has moved messages, so that some may have been missed.
        """
        stored_ids = yield from find_stored(
            self.prefix, messages, include_dead=True, marker=self.marker
        )
        if stored_ids is None:
            return False
        # Ids sort by age, so a superseded message is deleted no later than its replacement.
        removed_ids = sorted({message_id for _group, message_id in messages} - stored_ids)
        for chunk in calls.common.chunked(removed_ids, calls.durable.MAX_KEPT_PER_CALL):
            is_valid = yield from self._finish(version, ids=chunk)
            if not is_valid:
                return False
        return (yield from self._finish(version, swept=swept))

    def _finish(self, version: bytes, *, ids: Sequence[str] = (), swept: str = "") -> Flow[bool]:
        status = yield calls.durable.finish_kept(
            self.prefix, self.marker, self.database, version, ids, swept=swept
        )
        return Marker.verify(status) == "ok"
