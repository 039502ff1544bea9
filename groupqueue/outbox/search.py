"""Find outbox rows by group or message id. Safe to import when the app is not installed."""

from __future__ import annotations

from typing import NamedTuple

from groupqueue.core.inspection.inactive_message_search import Query
from groupqueue.outbox.listing import OutboxRow, OutboxUnavailable, list_rows

MAX_SCANNED_ROWS = 1000
"""The number of rows that a search scans, oldest first. Only exact matches can use an index."""


class OutboxMatches(NamedTuple):
    """The outbox rows that match a search, across all databases that the queue uses."""

    rows: tuple[OutboxRow, ...]
    is_complete: bool


def search_outbox(queue: str, query: Query) -> OutboxMatches:
    """Return the matching rows. A database error makes the result incomplete."""
    try:
        pages = [list_rows(queue, group=query.text, limit=query.limit)]
        if query.is_search:
            pages.append(list_rows(queue, ids=[query.text.lower()], limit=query.limit))
            pages.append(list_rows(queue, limit=MAX_SCANNED_ROWS))
    except OutboxUnavailable:
        return OutboxMatches((), is_complete=False)
    rows = tuple(
        row
        for row in dict.fromkeys(row for page in pages for row in page.rows)
        if query.matches(row.group.encode(errors="replace"), row.id.encode())
    )
    is_complete = len(rows) <= query.limit and all(len(page.rows) >= page.total for page in pages)
    return OutboxMatches(rows[: query.limit], is_complete)
