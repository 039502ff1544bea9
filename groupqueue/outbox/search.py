"""Find outbox rows by group or message id. Safe to import when the app is not installed."""

from __future__ import annotations

import datetime
from dataclasses import dataclass
from typing import NamedTuple

from django.db import Error, connections

from groupqueue.core.inspection.lookup import Query
from groupqueue.core.messages import from_epoch_ms
from groupqueue.outbox.backlog import get_outbox_databases
from groupqueue.outbox.connections import discard_if_broken

MAX_SCANNED_ROWS = 1000
"""Only full names and ids are indexed, so a search reads this many of the oldest rows."""


@dataclass(frozen=True, slots=True, kw_only=True)
class OutboxMatch:
    """A message in the outbox."""

    id: str
    group: str
    topic: str
    published_at: datetime.datetime
    rejection: str
    """Why the queue rejected the message, or an empty string if it is waiting."""


class OutboxMatches(NamedTuple):
    """The matching rows of all of a queue's databases."""

    rows: tuple[OutboxMatch, ...]
    is_complete: bool


def search_outbox(queue: str, query: Query) -> OutboxMatches:
    """Return the matching rows. A database error makes the result incomplete."""
    matches: dict[str, OutboxMatch] = {}
    is_complete = True
    for using in get_outbox_databases(queue):
        try:
            result = _search_database(using, queue, query)
        except Error as error:
            if connections[using].autocommit:
                discard_if_broken(using, error)
            result = OutboxMatches((), is_complete=False)
        matches |= {row.id: row for row in result.rows}
        is_complete &= result.is_complete
    rows = tuple(matches.values())
    return OutboxMatches(rows[: query.limit], is_complete and len(rows) <= query.limit)


def _search_database(using: str, queue: str, query: Query) -> OutboxMatches:
    from groupqueue.outbox import queries  # noqa: PLC0415 - imports models

    rows = queries.get_queue_rows(using, queue).order_by("pk")
    columns = rows.values_list("pk", "published_ms", "refused")
    candidates = list(
        columns.filter(group_key=queries.get_group_key(query.text))[: query.limit + 1]
    )
    oldest = list(columns[: MAX_SCANNED_ROWS + 1]) if query.is_search else []
    if oldest and query.text.isascii() and query.text.isalnum():
        candidates += columns.filter(message_id=query.text.lower())
    candidates += oldest
    envelopes = queries.read_headers(using, {key for key, _, _ in candidates})
    matches = tuple(
        OutboxMatch(
            id=envelope.id,
            group=envelope.group,
            topic=envelope.topic,
            published_at=from_epoch_ms(published_ms),
            rejection=rejection,
        )
        for key, published_ms, rejection in candidates
        if (envelope := envelopes.get(key))
        and query.matches(envelope.group.encode(errors="replace"), envelope.id.encode())
    )
    return OutboxMatches(matches, is_complete=len(oldest) <= MAX_SCANNED_ROWS)
