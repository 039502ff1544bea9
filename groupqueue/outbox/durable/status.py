"""Describe the state of a queue's kept rows to operators."""

from __future__ import annotations

import contextlib
from typing import NamedTuple

from groupqueue.exceptions import GroupQueueError
from groupqueue.outbox import queries
from groupqueue.outbox.durable import checkpoints, origins, state
from groupqueue.outbox.durable.rows import KeptRows
from groupqueue.outbox.models import KeptMessage
from groupqueue.transport.connections import new_transport
from groupqueue.transport.flows import perform_flow

RECENT_MS = 120_000
"""How long the traces of a relay count. It allows for one that is only run every minute."""


class KeptStatus(NamedTuple):
    """The kept rows of one queue in one database."""

    using: str
    rows: int
    is_durable: bool
    is_inherited: bool
    has_conflict: bool
    has_relay: bool


def get_status(queue: str, using: str) -> KeptStatus:
    """Read the status without writing anything. Redis is only asked if the origin has changed."""
    rows, now_ms = KeptRows(queue, using), queries.now_ms()
    stored = state.read(using, queue, [state.ORIGIN, state.RELAYED_AT, state.CONFLICT_AT])
    origin = stored.get(state.ORIGIN)
    is_inherited = bool(origins.get_inherited(origin))
    if origin and not is_inherited and origins.has_other_redis(rows, origin):
        with (
            contextlib.suppress(GroupQueueError),
            contextlib.closing(new_transport(queue, fail_fast=True)) as transport,
        ):
            is_copy = perform_flow(origins.is_new_copy(rows, origin), transport.perform)
            is_inherited = is_copy and origins.has_rows(rows)
    if state.RELAYED_AT in stored:
        has_relay = now_ms - stored[state.RELAYED_AT] < RECENT_MS
    else:  # The relays of older releases only leave a checkpoint.
        has_relay = checkpoints.read(rows) is not None
    return KeptStatus(
        using,
        KeptMessage.objects.using(using).filter(queue_key=rows.queue_key).count(),
        rows.config.durable,
        is_inherited,
        now_ms - stored.get(state.CONFLICT_AT, 0) < RECENT_MS,
        has_relay,
    )
