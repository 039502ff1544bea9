"""List and search outbox rows for operators. Safe to import when the app is not installed."""

from __future__ import annotations

import contextlib
import datetime
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from django.db import Error, connections

from groupqueue import conf
from groupqueue.core.database_errors import ErrorKind, classify, describe
from groupqueue.core.inspection.inactive_message_finder import Query
from groupqueue.core.inspection.name_matching import rank_group
from groupqueue.core.messages import Envelope, from_epoch_ms
from groupqueue.core.validators import validate_choice
from groupqueue.database.connection_recovery import discard_if_broken
from groupqueue.database.query_timeouts import query_timeout
from groupqueue.exceptions import GroupQueueError, ServerUnavailable
from groupqueue.outbox import routers
from groupqueue.outbox.backlog import find_row, get_outbox_databases

if TYPE_CHECKING:
    from groupqueue.outbox.waiting_rows import Rows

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
    total = 0
    rows: list[OutboxRow] = []
    for using in get_outbox_databases(queue):
        from groupqueue.outbox import queries  # noqa: PLC0415 - imports models

        offset = max(0, start - total)  # `start` also counts the earlier databases' rows.
        remaining = limit - len(rows)
        with translate_errors(using):
            matches = _filter_rows(using, queue, state, group, ids)
            with query_timeout(connections[using]):
                total += matches.count()
                page = matches[offset : offset + remaining]
                records = list(page.values_list("pk", "published_ms", "refused"))
                envelopes = queries.read_headers(using, {key for key, _, _ in records})
        rows += _build_rows(using, records, envelopes)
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
def translate_errors(
    using: str, error_class: type[GroupQueueError] = OutboxUnavailable
) -> Iterator[None]:
    """Translate database errors raised in the block into `error_class`."""
    try:
        yield
    except Error as error:
        if connections[using].autocommit:
            discard_if_broken(using, error)
        message = f"could not query the outbox in database {using!r}: {describe(error)}"
        if classify(error) is ErrorKind.MISSING_SCHEMA:
            message += f". {routers.get_migration_advice(using)}"
        raise error_class(message) from error


def find_waiting(queue: str, messages: list[tuple[str, str]]) -> set[tuple[str, str]]:
    """Return the (group, id) pairs whose rows have yet to be sent."""
    from groupqueue.outbox import queries, waiting_rows  # noqa: PLC0415 - imports models

    # No id has other characters, and databases reject some of them.
    ids = [text for _, text in messages if text.isascii() and text.isalnum()]
    found: set[tuple[str, str]] = set()
    for using in get_outbox_databases(queue):
        rows = queries.get_queue_rows(using, queue).filter(message_id__in=ids, refused="")
        with translate_errors(using, ServerUnavailable):
            waiting, _ = waiting_rows.exclude_sent(rows, queue)
            with query_timeout(connections[using]):
                found.update(waiting.values_list("group_key", "message_id"))
    return {
        (group, message_id)
        for group, message_id in messages
        if (queries.get_group_key(group), message_id) in found
    }


def find_absent(queue: str, message_id: str) -> Envelope | None:
    """Return a waiting message that has a row, but is unsent or has been lost by Redis."""
    for using in get_outbox_databases(queue):
        from groupqueue.outbox import waiting_rows  # noqa: PLC0415 - imports models

        with translate_errors(using, ServerUnavailable):
            row = find_row(queue, message_id, [using])
            if row is None or not row.is_waiting:
                continue
            if not conf.get_config(queue).durable:
                return row.envelope
            is_missing = waiting_rows.find_missing(queue, using, [message_id], unavailable=set())
            # A missing message may just have finished, in which case its row is gone too.
            if is_missing and find_row(queue, message_id, [using]):
                return row.envelope
    return None


def search_outbox(queue: str, query: Query) -> OutboxMatches:
    """Return the matching rows. A database error makes the result incomplete."""
    try:
        # Look up the text as an exact group name and as an id. Partial matches need a scan.
        pages = [list_rows(queue, group=query.text, limit=query.limit)]
        if query.is_search:
            pages.append(list_rows(queue, ids=[query.text.lower()], limit=query.limit))
            pages.append(list_rows(queue, limit=MAX_SCANNED_ROWS))
    except OutboxUnavailable:
        return OutboxMatches((), is_complete=False)
    unique_rows = dict.fromkeys(row for page in pages for row in page.rows)
    matches = [
        row
        for row in unique_rows
        if query.matches(row.group.encode(errors="replace"), row.id.encode())
    ]
    matches.sort(key=lambda row: rank_group(row.group, query.text))
    has_read_all = all(len(page.rows) >= page.total for page in pages)
    is_complete = has_read_all and len(matches) <= query.limit
    return OutboxMatches(tuple(matches[: query.limit]), is_complete)


def _filter_rows(
    using: str, queue: str, state: str | None, group: str | None, ids: Collection[str] | None
) -> Rows:
    """Return one database's unsent rows that match the arguments of `list_rows`."""
    from groupqueue.outbox import queries, waiting_rows  # noqa: PLC0415 - imports models

    rows = queries.get_queue_rows(using, queue).order_by("pk")
    if state == "waiting":
        rows = rows.filter(refused="")
    elif state == "rejected":
        rows = rows.exclude(refused="")
    if group:
        rows = rows.filter(group_key=queries.get_group_key(group))
    if ids is not None:
        # Database drivers reject some other characters.
        valid_ids = [message_id for message_id in ids if message_id.isalnum()]
        rows = rows.filter(message_id__in=valid_ids)
    unsent_rows, _ = waiting_rows.exclude_sent(rows, queue)
    return unsent_rows


def _build_rows(
    using: str, records: list[tuple[int, int, str]], envelopes: dict[int, Envelope]
) -> list[OutboxRow]:
    rows = []
    for key, published_ms, rejection in records:
        envelope = envelopes.get(key)
        if envelope is None:  # The row is corrupt, or has just left the outbox.
            continue
        row = OutboxRow(
            database=using,
            key=key,
            id=envelope.id,
            group=envelope.group,
            topic=envelope.topic,
            published_at=from_epoch_ms(published_ms),
            state="rejected" if rejection else "waiting",
            rejection=rejection,
        )
        rows.append(row)
    return rows
