"""List and search outbox rows for operators. Safe to import when the app is not installed."""

from __future__ import annotations

import contextlib
import datetime
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from typing import NamedTuple

from django.db import Error, connections

from groupqueue.core.inspection.inactive_message_search import Query
from groupqueue.core.messages import from_epoch_ms
from groupqueue.core.validators import validate_choice
from groupqueue.database.connection_recovery import discard_if_broken
from groupqueue.database.query_timeouts import query_timeout
from groupqueue.exceptions import GroupQueueError
from groupqueue.outbox.backlog import get_outbox_databases

STATES = ("rejected", "waiting")
MAX_SCANNED_ROWS = 1000
"""The number of rows that a search scans, oldest first. Only exact matches can use an index."""


class OutboxUnavailable(GroupQueueError):
    """An outbox table could not be queried."""


@dataclass(frozen=True, slots=True, kw_only=True)
class OutboxRow:
    """An outbox message, without its payload."""

    database: str
    key: int
    id: str
    group: str
    topic: str
    published_at: datetime.datetime
    state: str
    rejection: str


class OutboxPage(NamedTuple):
    """A page of rows and the total number of matches."""

    total: int
    rows: list[OutboxRow]


class OutboxMatches(NamedTuple):
    """The outbox rows that match a search, across all databases that the queue uses."""

    rows: tuple[OutboxRow, ...]
    is_complete: bool


def list_rows(
    queue: str,
    *,
    state: str | None = None,
    group: str | None = None,
    ids: Collection[str] | None = None,
    start: int = 0,
    limit: int = 10**9,
) -> OutboxPage:
    """Return the matching rows, ordered by database and then oldest first."""
    if state:
        validate_choice("state", state, STATES)
    total, rows = 0, list[OutboxRow]()
    for using in get_outbox_databases(queue):
        from groupqueue.outbox import queries, waiting_rows  # noqa: PLC0415 - imports models

        matches = queries.get_queue_rows(using, queue).order_by("pk")
        if state:
            matches = (matches.filter if state == "waiting" else matches.exclude)(refused="")
        if group:
            matches = matches.filter(group_key=queries.get_group_key(group))
        if ids is not None:  # Database drivers reject some characters.
            matches = matches.filter(message_id__in=list(filter(str.isalnum, ids)))
        with translate_errors(using):
            matches, _ = waiting_rows.exclude_sent(matches, queue)
        offset, columns = (
            max(0, start - total),
            matches.values_list("pk", "published_ms", "refused"),
        )
        with translate_errors(using), query_timeout(connections[using]):
            total += matches.count()
            page = list(columns[offset : offset + limit - len(rows)])
            envelopes = queries.read_headers(using, {key for key, _, _ in page})
        rows += (
            OutboxRow(
                database=using,
                key=key,
                id=envelope.id,
                group=envelope.group,
                topic=envelope.topic,
                published_at=from_epoch_ms(published_ms),
                state="rejected" if rejection else "waiting",
                rejection=rejection,
            )
            for key, published_ms, rejection in page
            if (envelope := envelopes.get(key))
        )
    return OutboxPage(total, rows)


def count_rows(queue: str, limit: int) -> int:
    """Count up to `limit` waiting and rejected rows.

    Raises:
        OutboxUnavailable: If a database can't be queried.
    """
    total = 0
    for using in get_outbox_databases(queue):
        from groupqueue.outbox import queries, waiting_rows  # noqa: PLC0415 - imports models

        with translate_errors(using):
            rows, _ = waiting_rows.exclude_sent(queries.get_queue_rows(using, queue), queue)
            with query_timeout(connections[using]):
                total += rows.order_by()[:limit].count()
    return min(total, limit)


@contextlib.contextmanager
def translate_errors(using: str) -> Iterator[None]:
    """Translate database errors raised in the block into OutboxUnavailable."""
    try:
        yield
    except Error as error:
        if connections[using].autocommit:
            discard_if_broken(using, error)
        raise OutboxUnavailable(
            f"could not query the outbox in database {using!r}: {error}"
        ) from error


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
