"""SQL for the inbox: one record per handled message, and one fence row per group.

Raw SQL is faster than the ORM here, and sends no model signals. A project's catch-all `post_save`
receiver might otherwise publish a new message for every message that is handled.
"""

# ruff: noqa: S608 - only table names and placeholders are interpolated

from __future__ import annotations

import time
from collections.abc import Collection, Sequence
from typing import NamedTuple

from django.db import IntegrityError

from groupqueue.core.delivery import Delivery
from groupqueue.core.messages import SLOT_SEPARATOR
from groupqueue.outbox import queries
from groupqueue.outbox.models import HandledMessages, InboxRecord

_FENCES = HandledMessages._meta.db_table
_RECORDS = InboxRecord._meta.db_table


class Fence(NamedTuple):
    """The values of a fence row; see `HandledMessages`."""

    token: int
    message_ids: str
    recorded_token: int | None


class State(NamedTuple):
    """The state of the inbox before a handler is called."""

    fence: Fence | None
    handled_ids: set[str]


def read(using: str, deliveries: Sequence[Delivery]) -> State:
    """Read the state for messages of one lease, in a single query."""
    first = deliveries[0]
    ids = [delivery.id for delivery in deliveries]
    fence_key = queries.get_digest(first.place)
    # Older workers only write fence rows, whose key depends on whether the group was concurrent.
    group = _group_bytes(first)
    keys = [
        queries.get_digest(group),
        queries.get_digest(group + SLOT_SEPARATOR + first.id.encode()),
    ]
    sql = (
        f"SELECT group_key, token, message_ids, recorded_token FROM {_FENCES}"
        " WHERE queue = %s AND group_key IN (%s, %s)"
        f" UNION ALL SELECT NULL, NULL, message_id, NULL FROM {_RECORDS}"
        f" WHERE queue_key = %s AND message_id IN ({', '.join(['%s'] * len(ids))})"
    )
    rows = queries.select(using, sql, [first.queue, *keys, queue_key(first.queue), *ids])
    fence = next((Fence(*row[1:]) for row in rows if row[0] == fence_key), None)
    return State(fence, {message_id for row in rows for message_id in row[2].split()})


def record(using: str, deliveries: Sequence[Delivery], fence: Fence | None) -> None:
    """Record messages as handled, in the handler's transaction.

    Raises:
        IntegrityError: If another worker has recorded one of them, or has changed the fence row
            since `fence` was read.
    """
    first = deliveries[0]
    ids = [delivery.id for delivery in deliveries]
    _advance_fence(using, first, ids, fence)
    if fence and fence.recorded_token != fence.token:
        # An older worker wrote the row that was just replaced, so its ids may have no records.
        inherited = set(fence.message_ids.split())
        recorded = InboxRecord.objects.using(using).filter(
            queue_key=queue_key(first.queue), message_id__in=inherited
        )
        ids += inherited.difference(recorded.values_list("message_id", flat=True))
    common = (queue_key(first.queue), _group_bytes(first), now_ms())
    sql = (
        f"INSERT INTO {_RECORDS} (message_id, queue_key, group_name, seen_ms)"
        f" VALUES {', '.join(['(%s, %s, %s, %s)'] * len(ids))}"
    )
    queries.execute(using, sql, [value for message_id in ids for value in (message_id, *common)])


def refresh(using: str, queue: str, message_ids: Collection[str]) -> None:
    """Restart the retention period of redelivered messages, whose ack may be lost again."""
    records = InboxRecord.objects.using(using).filter(queue_key=queue_key(queue))
    records.filter(message_id__in=message_ids).update(seen_ms=now_ms())


def queue_key(queue: str) -> str:
    """Return the value of `InboxRecord.queue_key` for a queue."""
    return queries.get_digest(queue.encode())


def now_ms() -> int:
    """Return the current time as the inbox stores it."""
    return time.time_ns() // 1_000_000


def _advance_fence(using: str, first: Delivery, ids: Sequence[str], fence: Fence | None) -> None:
    previous = set(fence.message_ids.split()) if fence else ()
    # Older workers expect the handled ids of the current lease here.
    kept = [message_id for message_id in first.leased_ids if message_id in previous]
    token = first.fencing_token
    key = (first.queue, queries.get_digest(first.place))
    values = [token, token, " ".join([*kept, *ids]), now_ms(), *key]
    if fence is None:
        sql = (
            f"INSERT INTO {_FENCES}"
            " (token, recorded_token, message_ids, handled_ms, queue, group_key, place)"
            " VALUES (%s, %s, %s, %s, %s, %s, %s)"
        )
        queries.execute(using, sql, [*values, first.place])
        return
    sql = (
        f"UPDATE {_FENCES} SET token = %s, recorded_token = %s, message_ids = %s, handled_ms = %s"
        " WHERE queue = %s AND group_key = %s AND token = %s AND message_ids = %s"
    )
    if not queries.execute(using, sql, [*values, fence.token, fence.message_ids]):
        raise IntegrityError(f"another worker has handled a message of group {first.group!r}")


def _group_bytes(delivery: Delivery) -> bytes:
    return delivery.group.encode(errors="surrogateescape")
