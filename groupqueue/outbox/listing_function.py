"""Call the PostgreSQL function that lists groups, which each session plans only once.

Migration 0006 defines the function. It returns the same records as the slower plain SQL in
`pending_rows.list_groups`.
"""

from __future__ import annotations

import time
from collections.abc import Collection
from typing import Any

from django.db import Error, connections

from groupqueue import conf
from groupqueue.database.query_timeouts import is_usable
from groupqueue.outbox import queries, sql
from groupqueue.outbox.durable import state

RETRY_SECONDS = 60.0

_QUERY = "SELECT * FROM groupqueue_outbox_list_groups(%s, %s, %s, %s, %s::integer)"
_IDLE = 0
"""The transaction status outside a transaction, in psycopg 2 and 3."""

_retry_at: dict[str, float] = {}
"""By database alias, when to call the function again after it has failed."""
conf.on_reset(_retry_at.clear)


def call(using: str, queue: str, group_keys: Collection[str], limit: int) -> list[Any] | None:
    """Return the records of a listing with tails, or None if the caller must use plain SQL."""
    connection = connections[using]
    if connection.vendor != "postgresql" or time.monotonic() < _retry_at.get(using, 0):
        return None
    if not _is_idle(connection):  # An error would abort the application's transaction.
        return None
    queue_key = queries.get_queue_key(queue)
    provenance_key = queries.get_digest(state.PROVENANCE)
    values = [
        queries.get_stored_name(queue),
        queue_key,
        provenance_key,
        sql.to_array(group_keys),
        limit,
    ]
    try:
        return sql.select(using, _QUERY, values, settings={})
    except Error:
        if not is_usable(connection):
            raise
    # The connection works, so plain SQL may succeed. The function is missing before `migrate`, the
    # user may lack permission to call it, and it has a short lock timeout.
    _retry_at[using] = time.monotonic() + RETRY_SECONDS
    return None


def _is_idle(connection: Any) -> bool:
    """Return whether the session is known to have no transaction, not even one begun in SQL."""
    info = getattr(connection.connection, "info", None)  # A third-party pool may hide it.
    return bool(connection.autocommit) and getattr(info, "transaction_status", None) == _IDLE
