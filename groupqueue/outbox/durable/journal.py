"""Apply a shard's journal of changes to the kept rows."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.calls.durable import Change
from groupqueue.outbox import queries
from groupqueue.outbox.durable.rows import KeptRows
from groupqueue.signals import send_published_signals

FINISHED, DEAD, TO_FRONT, TO_TAIL, EDITED, RESCHEDULED = b"F", b"D", b"R", b"T", b"E", b"S"


class Applied(NamedTuple):
    """What is left to do after a journal has been applied."""

    deferred: set[str]
    """The ids of the changed messages whose rows are still pending."""
    needs_sweep: bool


def apply_journal(rows: KeptRows, prefix: str) -> Flow[Applied]:
    """Apply at least the changes that a shard has journalled so far."""
    page: calls.durable.ChangePage = yield calls.durable.changes(prefix, rows.database)
    remaining, deferred = page.length, set[str]()
    while page.entries and remaining > 0:
        remaining -= len(page.entries)
        deferred |= (pending := _apply(rows, page.entries))
        page = yield calls.durable.changes(prefix, rows.database, page.entries, pending)
    return Applied(deferred, page.needs_sweep)


def _apply(rows: KeptRows, changes: Sequence[Change]) -> set[str]:
    """Apply changes, except those of pending rows, whose ids are returned."""
    finished = {change.message_id for change in changes if change.kind == FINISHED}
    others = [change for change in changes if change.kind != FINISHED]
    # Look here first: a row that is no longer pending has been kept, and can't be kept later.
    pending = rows.find_pending(finished.union(change.message_id for change in others))
    if keys := [pending.pop(message_id) for message_id in finished.intersection(pending)]:
        envelopes = queries.read_headers(rows.using, keys)
        if queries.delete_keys(rows.using, keys):  # Its sender only signals after keeping a row.
            send_published_signals(rows.config.name, list(envelopes.values()), ())
    for change in others:
        if change.message_id not in finished and change.message_id not in pending:
            _update(rows, change)
    rows.delete(finished)
    return set(pending)


def _update(rows: KeptRows, change: Change) -> None:
    message_id, time_us = change.message_id, change.time_us
    if change.kind == DEAD:
        rows.update(message_id, time_us, dead=change.detail)
    elif change.kind == TO_TAIL:
        rows.update(message_id, time_us, dead=None, due_ms=0, joins=time_us)
    elif change.kind == TO_FRONT:
        # A later redrive goes first, but the messages of one redrive keep their order.
        joins = time_us - 2 * int(change.detail)
        rows.update(message_id, time_us, dead=None, due_ms=0, joins=joins)
    elif change.kind == EDITED:
        rows.replace_body(message_id, time_us, change.detail)
    elif change.kind == RESCHEDULED:
        rows.reschedule(message_id, time_us, int(change.detail))
