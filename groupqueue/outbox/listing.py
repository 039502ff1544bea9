"""List outbox rows for operators. Safe to import when the app is not installed."""

from __future__ import annotations

import contextlib
import datetime
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from typing import NamedTuple

from django.db import Error, connections

from groupqueue.core.messages import from_epoch_ms
from groupqueue.core.validators import validate_choice
from groupqueue.exceptions import GroupQueueError
from groupqueue.outbox.backlog import get_outbox_databases
from groupqueue.outbox.connection_recovery import discard_if_broken
from groupqueue.outbox.query_timeouts import query_timeout

STATES = ("rejected", "waiting")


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
        from groupqueue.outbox import queries  # noqa: PLC0415 - imports models

        matches = queries.get_queue_rows(using, queue).order_by("pk")
        if state:
            matches = (matches.filter if state == "waiting" else matches.exclude)(refused="")
        if group:
            matches = matches.filter(group_key=queries.get_group_key(group))
        if ids is not None:  # Database drivers reject some characters.
            matches = matches.filter(message_id__in=list(filter(str.isalnum, ids)))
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
        from groupqueue.outbox.queries import get_queue_rows  # noqa: PLC0415 - imports models

        with translate_errors(using), query_timeout(connections[using]):
            total += get_queue_rows(using, queue).order_by()[:limit].count()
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
