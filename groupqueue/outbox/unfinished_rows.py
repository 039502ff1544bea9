"""List every message that has a row in one database, for purging a whole queue."""

from __future__ import annotations

from typing import NamedTuple

from django.db import connections

from groupqueue.database.query_timeouts import query_timeout
from groupqueue.exceptions import ServerUnavailable
from groupqueue.outbox import queries
from groupqueue.outbox.backlog import has_kept_rows
from groupqueue.outbox.durable import provenances
from groupqueue.outbox.durable.rows import BEFORE_ALL_ROWS, KeptRows
from groupqueue.outbox.durable.status import get_status


class UnfinishedRows(NamedTuple):
    """A queue's rows. Each dict maps message ids to groups, and lists a group back to front."""

    pending: dict[str, str]
    """Includes the rejected rows. The group of a corrupt row is an empty string."""
    kept: dict[str, str]
    """Excludes the dead letters."""
    dead_count: int


def read(queue: str, using: str) -> UnfinishedRows:
    """List a queue's rows.

    Raises:
        ServerUnavailable: If some rows came with a copy of another environment's database.
    """
    # Read the pending rows first, so that a row that is kept in the meantime isn't missed.
    pending = _read_pending(queue, using)
    rows = KeptRows(queue, using)
    if not rows.config.durable and not has_kept_rows(queue, using):
        return UnfinishedRows(pending, kept={}, dead_count=0)
    if get_status(queue, using).is_inherited:
        raise ServerUnavailable(provenances.describe_problem(rows))

    live = []
    dead_ids = set()
    after = BEFORE_ALL_ROWS
    while page := rows.list_all(after):
        groups = {row.message_id: row.group for row in page}
        found = rows.find(list(groups), "message_id, joins, dead IS NULL")
        for message_id, joins, is_live in found:
            if is_live:
                live.append((joins, message_id, groups[message_id]))
            else:
                dead_ids.add(message_id)
        after = page[-1].cursor
    kept = {message_id: group for _joins, message_id, group in sorted(live, reverse=True)}
    return UnfinishedRows(pending, kept, len(dead_ids))


def _read_pending(queue: str, using: str) -> dict[str, str]:
    groups: dict[str, str] = {}
    rows = queries.get_queue_rows(using, queue).order_by("-pk").values_list("pk", "message_id")
    unread = rows
    while True:
        with query_timeout(connections[using]):
            ids_by_key = dict(unread[: queries.MAX_BATCH_ROWS])
        if not ids_by_key:
            return groups
        envelopes = queries.read_headers(using, list(ids_by_key))
        for key, message_id in ids_by_key.items():
            groups[message_id] = envelopes[key].group if key in envelopes else ""
        unread = rows.filter(pk__lt=min(ids_by_key))
