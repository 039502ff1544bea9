"""Change one database's outbox tables for an operator. Requires the outbox app."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import closing
from typing import Literal

from django.db import connections

from groupqueue.core import calls
from groupqueue.database.query_timeouts import query_timeout
from groupqueue.outbox import queries
from groupqueue.outbox.inbox.transaction import autocommit
from groupqueue.outbox.relay import TableRelay
from groupqueue.outbox.row_inspector import OutboxRow, translate_errors
from groupqueue.outbox.senders.backlog import BacklogSender
from groupqueue.queues import Queue
from groupqueue.transport.connections import get_transport, new_transport

MAX_SEND_SECONDS = 2.0


def relay(queue: str, using: str, rejected: Literal["retry", "drop"] | None) -> tuple[int, int]:
    """Send the pending rows. Return how many were sent, and how many rejected ones were deleted."""
    with autocommit(using):
        if rejected == "retry":
            queries.retry_rejected(using, queue)
        sent = _send_all(queue, using)
        deleted = queries.delete_rejected(using, queue) if rejected == "drop" else 0
    return sent, deleted


def retry_rows(queue: str, using: str, keys: Collection[int]) -> None:
    """Clear the rejections of the rows with these primary keys, and send the pending rows."""

    with (
        translate_errors(using),
        autocommit(using),
        closing(new_transport(queue, fail_fast=True)) as transport,
    ):
        for key in keys:  # On MySQL, an IN clause may block on other transactions' row locks.
            with query_timeout(connections[using]):
                queries.get_queue_rows(using, queue).filter(pk=key).update(refused="")
        BacklogSender(queue, using, transport).send_all(MAX_SEND_SECONDS)


def delete_row(queue: Queue, row: OutboxRow) -> bool:
    """Delete an unsent row. Return False if it has been sent or retried in the meantime."""

    using = row.database
    stored = queries.get_queue_rows(using, queue.name).filter(pk=row.key)
    if row.rejection:
        still_rejected = stored.exclude(refused="")
        with query_timeout(connections[using]):
            return bool(still_rejected._raw_delete(using))
    # Senders don't lock rows, so a sender may already have read this row. Withdraw the message
    # first, so that Redis ignores it if it still arrives.
    database = queries.read_database_name(using)
    flow = queue.shards.run_for_group(
        row.group, lambda prefix: calls.publish.withdraw(prefix, row.group, row.id, database)
    )
    is_withdrawn = queue.run(flow)
    if is_withdrawn:
        with query_timeout(connections[using]):
            stored._raw_delete(using)
    return is_withdrawn


def _send_all(queue: str, using: str) -> int:
    """Do the relay's work for one database, and return the number of messages sent."""

    transport = get_transport(queue)
    # Poll first, because a poll restores lost controls, such as pauses, before it sends anything.
    table_relay = TableRelay(queue, using, "group_queues relay", transport)
    while True:
        count = table_relay.poll(leader_only=False)
        has_more_work = count != 0 and table_relay.is_busy
        if not has_more_work or table_relay.is_failing:
            break
    # A poll only logs its errors. Sending the rest directly raises them for the operator to see.
    sent_directly = BacklogSender(queue, using, transport).send_all(float("inf"))
    return table_relay.sent + sent_directly
