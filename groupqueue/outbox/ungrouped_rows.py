"""Insert an ungrouped message's row so that its publisher needn't list the group.

A *listing* has a group's pending rows, its last kept row (the *tail*), the database's name, and the
*provenance*, which says which database and Redis the rows belong to; see pending_rows.py.

Nothing precedes the message in its generated group, so the INSERT can return all that a listing
would. This is only valid outside a transaction, where its reply proves that the row is committed.
See docs/internals/durability.md.
"""

# ruff: noqa: S608 - only internal names and placeholders are interpolated

from __future__ import annotations

import json
import time
from collections.abc import Sequence
from typing import NamedTuple

from django.db import Error, connections

from groupqueue import conf
from groupqueue.core.messages import Envelope
from groupqueue.outbox import queries, sql
from groupqueue.outbox.durable import state
from groupqueue.outbox.models import DatabaseName
from groupqueue.outbox.pending_rows import Listing
from groupqueue.outbox.queries import RowInfo


class Inserted(NamedTuple):
    """The complete listing of a new row's group."""

    listing: Listing
    listed_at: float
    """A monotonic time before the row was inserted."""


def is_eligible(using: str, queue: str, envelopes: Sequence[Envelope]) -> bool:
    """Return whether `write` can be used for these messages."""
    connection = connections[using]
    is_single_ungrouped = len(envelopes) == 1 and envelopes[0].group == envelopes[0].id
    return (
        is_single_ungrouped
        # Commit hooks can run although the row was rolled back, which only a listing reveals.
        and not connection.in_atomic_block
        # MySQL has no RETURNING, and SQLite has no round trip to save.
        and connection.vendor == "postgresql"
        # Other queues may publish before `migrate` has created the table with the provenance.
        and conf.get_config(queue).durable
    )


def write(using: str, queue: str, envelope: Envelope) -> Inserted | None:
    """Like `queries.write`, but also return the listing, unless the insert had to be repeated."""
    queries.track_test_rows(using, queue)
    [row] = queries.build_rows(using, queue, [envelope])
    name_query = f"SELECT name FROM {DatabaseName._meta.db_table} WHERE id = 1"
    provenance_query, provenance_values = state.select_names(
        using, queue, [state.PROVENANCE], "value"
    )
    statement = f"{queries.INSERT_ROW} RETURNING id, ({name_query}), ({provenance_query})"
    listed_at = time.monotonic()
    try:
        [(key, name, provenance_json)] = sql.select(
            using, statement, [*row, *provenance_values], settings={}
        )
    except Error as error:
        queries.retry_write(using, queue, [envelope], error)
        return None
    if name is not None:
        queries.note_database_name(using, name)
    provenance = None if provenance_json is None else json.loads(provenance_json)
    info = RowInfo(key, row.message_id, row.group_key, row.size, row.published_ms)
    return Inserted(Listing([info], tails={}, provenance=provenance), listed_at)
