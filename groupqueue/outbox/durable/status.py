"""Describe the state of a queue's kept rows to operators."""

from __future__ import annotations

import contextlib
from typing import NamedTuple

from groupqueue.exceptions import GroupQueueError
from groupqueue.outbox import queries
from groupqueue.outbox.durable import checkpoints, provenances, state
from groupqueue.outbox.durable.rows import KeptRows
from groupqueue.outbox.models import KeptMessage
from groupqueue.transport.connections import new_transport
from groupqueue.transport.flows import perform_flow

RECENT_MS = 120_000
"""How long a heartbeat or conflict counts. This allows for a relay that is run once a minute."""


class KeptStatus(NamedTuple):
    """The kept rows of one queue in one database."""

    using: str
    rows: int
    is_durable: bool
    is_inherited: bool
    """Whether any rows came with a copy of another environment's database."""
    has_conflict: bool
    """Whether the database has relays that use different Redis servers or prefixes."""
    has_relay: bool


def get_status(queue: str, using: str) -> KeptStatus:
    """Read the status without writing. Redis is only asked if the provenance has changed."""
    rows = KeptRows(queue, using)
    now_ms = queries.now_ms()
    stored = state.read(using, queue, [state.PROVENANCE, state.RELAYED_AT, state.CONFLICT_AT])
    is_inherited = _has_inherited_rows(rows, stored.get(state.PROVENANCE))
    if state.RELAYED_AT in stored:
        has_relay = now_ms - stored[state.RELAYED_AT] < RECENT_MS
    else:  # The relays of older releases only leave a checkpoint.
        has_relay = checkpoints.read(rows) is not None
    return KeptStatus(
        using=using,
        rows=KeptMessage.objects.using(using).filter(queue_key=rows.queue_key).count(),
        is_durable=rows.config.durable,
        is_inherited=is_inherited,
        has_conflict=now_ms - stored.get(state.CONFLICT_AT, 0) < RECENT_MS,
        has_relay=has_relay,
    )


def _has_inherited_rows(rows: KeptRows, provenance: state.Provenance | None) -> bool:
    """Return whether rows are marked as inherited, or will be as soon as a sender or relay runs."""
    if provenances.get_inherited(provenance):
        return True
    # The provenance names the Redis that the rows belong to. Only a database that is used with
    # another Redis can count as a copy.
    if not provenance or not provenances.has_other_redis(rows, provenance):
        return False
    try:
        with contextlib.closing(new_transport(rows.config.name, fail_fast=True)) as transport:
            is_copy = perform_flow(provenances.is_new_copy(rows, provenance), transport.perform)
            return is_copy and provenances.has_rows(rows)
    except GroupQueueError:  # Only Redis could confirm that the database is a copy.
        return False
