"""Find the kept messages that were removed without being journalled, and journal them."""

from __future__ import annotations

from collections.abc import Sequence

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.calls.durable import KeptIds, Marker
from groupqueue.core.inspection.message_existence import find_stored

# Every scan reads all dead letters and whole groups, so it looks for many messages at once.
MESSAGES_PER_SCAN = 100_000


def sweep_shard(prefix: str, database: str) -> Flow[bool]:
    """Sweep all of a shard's ids. Return False if a redrive or resharding interfered."""
    marker, cursor, first = Marker(), "", None
    while cursor != "0":
        messages: list[tuple[str, str]] = []
        while cursor != "0" and len(messages) < MESSAGES_PER_SCAN:
            page: KeptIds = yield calls.durable.scan_kept(
                prefix, marker, database, cursor=cursor or "0"
            )
            Marker.verify(page.status)
            cursor, first = page.cursor, first or page
            messages += page.messages
        swept = str(first.unrecorded) if first and cursor == "0" else ""
        if not (first and (yield from _finish(prefix, marker, database, first, messages, swept))):
            return False
    return True


def sweep_ids(
    prefix: str, marker: Marker, database: str, message_ids: Sequence[str], *, purged: int
) -> Flow[bool]:
    """Sweep the ids of a group, from which `purged` messages have been deleted."""
    messages: list[tuple[str, str]] = []
    first = None
    for chunk in list(calls.common.chunked(message_ids, calls.durable.MAX_KEPT_PER_CALL)) or [[]]:
        page: KeptIds = yield calls.durable.scan_kept(prefix, marker, database, ids=chunk)
        Marker.verify(page.status)
        first = first or page
        messages += page.messages
    return bool(
        first and (yield from _finish(prefix, marker, database, first, messages, f"+{purged}"))
    )


def _finish(  # noqa: PLR0917
    prefix: str,
    marker: Marker,
    database: str,
    first: KeptIds,
    messages: Sequence[tuple[str, str]],
    swept: str,
) -> Flow[bool]:
    """Journal the messages that the shard no longer holds. It must be known to have had them."""
    stored = yield from find_stored(prefix, messages, include_dead=True, marker=marker)
    if stored is None:
        return False
    # Ids sort by age, so a superseded message is deleted no later than the one that replaced it.
    finished = sorted({message_id for _, message_id in messages} - stored)
    for chunk in [*calls.common.chunked(finished, calls.durable.MAX_KEPT_PER_CALL), []]:
        call = calls.durable.finish_kept(
            prefix, marker, database, first.version, chunk, swept="" if chunk else swept
        )
        if Marker.verify((yield call)) != "ok":
            return False
    return True
