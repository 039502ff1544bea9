"""SQL queries for the inbox, which records the messages that `once` handlers have handled.

The inbox has one record per message. It also has one "fence row" per group, which stores the lease
under which the group's last transaction was committed.

Raw SQL is faster than the ORM here, and sends no model signals. A project's catch-all `post_save`
receiver might otherwise publish a new message for every message that is handled.
"""

# ruff: noqa: S608 - only table names and placeholders are interpolated

from __future__ import annotations

import math
import time
from collections.abc import Collection, Mapping, Sequence
from functools import cache
from typing import NamedTuple

from django.db import IntegrityError, OperationalError, connections, transaction

from groupqueue.core.calls.common import chunked
from groupqueue.core.database_errors import ErrorKind, classify
from groupqueue.core.delivery import Delivery
from groupqueue.core.messages import SLOT_SEPARATOR
from groupqueue.outbox import queries
from groupqueue.outbox.models import HandledMessages, InboxRecord
from groupqueue.outbox.queries import to_array
from groupqueue.outbox.query_timeouts import TIMEOUT_SECONDS, query_timeout

MAX_ROWS_PER_QUERY = 1000

_FENCES = HandledMessages._meta.db_table
_RECORDS = InboxRecord._meta.db_table
_INSERT_FENCES = (
    f"INSERT INTO {_FENCES}"
    " (token, recorded_token, message_ids, handled_ms, queue, group_key, place)"
)
_INSERT_RECORDS = f"INSERT INTO {_RECORDS} (message_id, group_name, queue_key, seen_ms)"
_SELECT_FENCES = (
    f"SELECT group_key, token, message_ids, recorded_token FROM {_FENCES} WHERE queue = %s"
)
_SELECT_RECORDS = f"SELECT NULL, NULL, message_id, NULL FROM {_RECORDS} WHERE queue_key = %s"

# A condition that is always true, and makes PostgreSQL end a transaction whose client has vanished.
# A stricter setting is kept.
_LIMIT_IDLE_TIME = (
    "CASE WHEN current_setting('idle_in_transaction_session_timeout')::interval"
    " BETWEEN '1 ms' AND '{0:d} ms' THEN true"
    " ELSE set_config('idle_in_transaction_session_timeout', '{0:d}', true) IS NOT NULL END"
)
_MAX_SETTING_MS = 2**31 - 1


class Fence(NamedTuple):
    """The values of a fence row, which records a group's last lease. See `HandledMessages`."""

    token: int
    message_ids: str
    recorded_token: int | None


class State(NamedTuple):
    """The state of the inbox before a handler is called."""

    fences: dict[bytes, Fence]
    """The existing fence rows, by `Delivery.lease_key`."""
    handled_ids: set[str]

    def of(self, delivery: Delivery) -> State:
        """Return the inbox state for a single message."""
        places = [place for place in _possible_places(delivery) if place in self.fences]
        fences = {place: self.fences[place] for place in places}
        return State(fences, self.handled_ids & {delivery.id})


class _FenceWrite(NamedTuple):
    key: str
    place: bytes
    token: int
    message_ids: str
    expected: Fence | None


def read(using: str, deliveries: Sequence[Delivery]) -> State:
    """Read the inbox state for several messages from the same queue, in a single query."""
    queue = deliveries[0].queue
    message_ids = [delivery.id for delivery in deliveries]
    places = {
        queries.get_digest(place): place
        for batch in _by_place(deliveries).values()
        for place in _possible_places(batch[0])
    }
    build = _read_postgresql if connections[using].vendor == "postgresql" else _read_portable
    rows = queries.select(using, *build(queue, list(places), message_ids))
    fences = {places[row[0]]: Fence(*row[1:]) for row in rows if row[0]}
    stored_ids = {message_id for row in rows for message_id in row[2].split()}
    return State(fences, stored_ids.intersection(message_ids))


def record(
    using: str,
    deliveries: Sequence[Delivery],
    fences: Mapping[bytes, Fence],
    idle_seconds: float | None = None,
) -> None:
    """Record messages as handled, in the handler's transaction.

    Rows are written in key order, so that two calls with overlapping groups cannot deadlock here.
    On PostgreSQL, the server then ends the transaction if it is idle for `idle_seconds`, so that
    its locks don't outlive this host.

    Raises:
        IntegrityError: If another worker has recorded one of them, or has changed a fence row
            since `fences` was read.
    """
    queue = deliveries[0].queue
    writes, groups, inherited = [], {}, {}
    for place, batch in _by_place(deliveries).items():
        first, fence, ids = batch[0], fences.get(place), [delivery.id for delivery in batch]
        groups.update(dict.fromkeys(ids, _group_bytes(first)))
        if fence:
            previous = set(fence.message_ids.split())
            # Older workers expect the handled ids of the current lease here.
            ids[:0] = [message_id for message_id in first.leased_ids if message_id in previous]
            if fence.recorded_token != fence.token:
                # An older worker wrote the row that is replaced, so its ids may have no records.
                inherited.update(dict.fromkeys(previous, _group_bytes(first)))
        key = queries.get_digest(place)
        writes.append(_FenceWrite(key, place, first.fencing_token, " ".join(ids), fence))
    for chunk in chunked(list(inherited), MAX_ROWS_PER_QUERY):
        stored = InboxRecord.objects.using(using).filter(
            queue_key=queue_key(queue), message_id__in=chunk
        )
        with query_timeout(connections[using]):
            missing = set(chunk).difference(stored.values_list("message_id", flat=True))
        groups.update({message_id: inherited[message_id] for message_id in missing})
    arguments = using, queue, sorted(writes), sorted(groups.items())
    is_postgresql = connections[using].vendor == "postgresql"
    if not (
        _write_postgresql(*arguments, idle_seconds)
        if is_postgresql
        else _write_portable(*arguments)
    ):
        raise IntegrityError("another worker handled a message in this group at the same time")


def probe(using: str, delivery: Delivery) -> bool | None:
    """Return whether a message has a record, or None if a transaction is still writing one.

    A transaction can stay open, or finish its commit, after its client has died. A plain query
    can't see its record, but its lock shows. The wait is brief, since many groups may be affected.
    """
    vendor, key = connections[using].vendor, queue_key(delivery.queue)
    if vendor not in ("postgresql", "mysql"):
        return False  # SQLite's transactions end with the process.
    try:
        if vendor == "mysql":
            sql = f"{_SELECT_RECORDS} AND message_id = %s FOR UPDATE NOWAIT"
            return bool(queries.select(using, sql, [key, delivery.id]))
        with query_timeout(connections[using]), transaction.atomic(using=using):
            limit = _limit_idle_time(TIMEOUT_SECONDS)
            queries.execute(using, f"SELECT set_config('lock_timeout', '100ms', true), {limit}", [])
            values = [delivery.id, _group_bytes(delivery), key, now_ms()]
            queries.execute(using, f"{_INSERT_RECORDS} VALUES (%s, %s, %s, %s)", values)
            transaction.set_rollback(True, using=using)
    except IntegrityError:  # It may also be due to the primary key.
        return delivery.id in read(using, [delivery]).handled_ids
    except OperationalError as error:
        if classify(error) is ErrorKind.LOCK_TIMEOUT:
            return None
        raise
    return False


def record_superseded(using: str, delivery: Delivery, message_ids: Collection[str]) -> None:
    """Record the messages that a delivery has replaced, so that they are skipped if they return."""
    fields = {"queue_key": queue_key(delivery.queue), "group_name": _group_bytes(delivery)}
    for chunk in chunked(list(message_ids), MAX_ROWS_PER_QUERY):
        records = [InboxRecord(message_id=name, seen_ms=now_ms(), **fields) for name in chunk]
        with query_timeout(connections[using]):
            InboxRecord.objects.using(using).bulk_create(records, ignore_conflicts=True)


def refresh(using: str, queue: str, message_ids: Collection[str]) -> None:
    """Postpone the expiry of these messages' inbox records, as they may be delivered again."""
    records = InboxRecord.objects.using(using).filter(queue_key=queue_key(queue))
    with query_timeout(connections[using]):
        records.filter(message_id__in=message_ids).update(seen_ms=now_ms())


@cache
def queue_key(queue: str) -> str:
    """Return the value of `InboxRecord.queue_key` for a queue."""
    return queries.get_digest(queue.encode())


def now_ms() -> int:
    """Return the current time as the inbox stores it."""
    return time.time_ns() // 1_000_000


@cache
def _limit_idle_time(seconds: float) -> str:
    return _LIMIT_IDLE_TIME.format(min(math.ceil(seconds * 1000), _MAX_SETTING_MS))


def _read_portable(queue: str, keys: list[str], message_ids: list[str]) -> tuple[str, list[str]]:
    """Return a query for the fence rows with these keys and the records of these messages."""
    sql = (
        f"{_SELECT_FENCES} AND group_key IN ({', '.join(['%s'] * len(keys))}) UNION ALL"
        f" {_SELECT_RECORDS} AND message_id IN ({', '.join(['%s'] * len(message_ids))})"
    )
    return sql, [queue, *keys, queue_key(queue), *message_ids]


def _read_postgresql(queue: str, keys: list[str], message_ids: list[str]) -> tuple[str, list[str]]:
    """Like `_read_portable`, but with a query plan that doesn't depend on table statistics.

    Until a queue's rows have been analysed, PostgreSQL evaluates a list of keys by scanning all
    of the queue's fence rows. A subquery with a LIMIT forces one index lookup per key.
    """
    sql = (
        "SELECT fence.* FROM unnest(%s::text[]) AS input (key),"
        f" LATERAL ({_SELECT_FENCES} AND group_key = key LIMIT 1) AS fence"
        f" UNION ALL {_SELECT_RECORDS} AND message_id = ANY(%s::text[])"
    )
    return sql, [to_array(keys), queue, queue_key(queue), to_array(message_ids)]


def _write_portable(
    using: str, queue: str, writes: Sequence[_FenceWrite], records: Sequence[tuple[str, bytes]]
) -> bool:
    """Write fence rows and inbox records. Return False if a fence row changed after it was read."""
    for write in writes:
        if not queries.execute(using, *_fence_statement(queue, write)):
            return False
    common = (queue_key(queue), now_ms())
    for chunk in chunked(records, MAX_ROWS_PER_QUERY):
        sql = f"{_INSERT_RECORDS} VALUES {', '.join(['(%s, %s, %s, %s)'] * len(chunk))}"
        queries.execute(using, sql, [value for row in chunk for value in (*row, *common)])
    return True


def _write_postgresql(
    using: str,
    queue: str,
    writes: Sequence[_FenceWrite],
    records: Sequence[tuple[str, bytes]],
    idle_seconds: float | None,
) -> bool:
    """Like `_write_portable`, but in one statement."""
    common = (queue_key(queue), now_ms())
    condition = _limit_idle_time(idle_seconds) if idle_seconds else "true"
    if len(records) == 1:  # Planning the general statement costs more than running this one.
        fences, values = _fence_statement(queue, writes[0])
        rows = f"SELECT %s, %s, %s, %s FROM fences WHERE {condition}"
        values += [*records[0], *common]
    else:
        fences, values = _upsert_statement(queue, writes)
        rows = (
            "SELECT id, decode(name, 'hex'), %s, %s"
            " FROM unnest(%s::text[], %s::text[]) AS input (id, name)"
            f" WHERE (SELECT {condition}) AND (SELECT count(*) FROM fences) = %s"
        )
        ids, groups = zip(*records, strict=True)
        values += [*common, to_array(ids), to_array(map(bytes.hex, groups)), len(writes)]
    sql = f"WITH fences AS ({fences} RETURNING 1) {_INSERT_RECORDS} {rows}"
    return queries.execute(using, sql, values) > 0


def _fence_statement(queue: str, write: _FenceWrite) -> tuple[str, list[object]]:
    values = [write.token, write.token, write.message_ids, now_ms(), queue, write.key]
    if write.expected is None:
        return f"{_INSERT_FENCES} VALUES (%s, %s, %s, %s, %s, %s, %s)", [*values, write.place]
    sql = (
        f"UPDATE {_FENCES} SET token = %s, recorded_token = %s, message_ids = %s, handled_ms = %s"
        " WHERE queue = %s AND group_key = %s AND token = %s AND message_ids = %s"
    )
    return sql, [*values, write.expected.token, write.expected.message_ids]


def _upsert_statement(queue: str, writes: Sequence[_FenceWrite]) -> tuple[str, list[object]]:
    """Return a PostgreSQL statement that writes fence rows in order.

    Rows that have changed since they were read are skipped.
    """
    keys, places, tokens, ids, _ = zip(*writes, strict=True)
    sql = (
        f"{_INSERT_FENCES} SELECT token, token, ids, %s, %s, key, decode(place, 'hex')"
        " FROM unnest(%s::bigint[], %s::text[], %s::text[], %s::text[])"
        " AS input (token, ids, key, place)"
    )
    values = [now_ms(), queue, *map(to_array, (tokens, ids, keys, map(bytes.hex, places)))]
    expected = [f"{key} {fence.token} {fence.message_ids}" for key, *_, fence in writes if fence]
    if expected:
        sql += (
            " ON CONFLICT (queue, group_key) DO UPDATE SET token = excluded.token,"
            " recorded_token = excluded.token, message_ids = excluded.message_ids,"
            " handled_ms = excluded.handled_ms"
            f" WHERE concat_ws(' ', {_FENCES}.group_key, {_FENCES}.token, {_FENCES}.message_ids)"
            " IN (SELECT unnest(%s::text[]))"
        )
        values.append(to_array(expected))
    return sql, values


def _possible_places(delivery: Delivery) -> tuple[bytes, bytes]:
    # Older workers only write fence rows, whose key depends on whether the group was concurrent.
    group = _group_bytes(delivery)
    return group, group + SLOT_SEPARATOR + delivery.id.encode()


def _by_place(deliveries: Sequence[Delivery]) -> dict[bytes, list[Delivery]]:
    batches: dict[bytes, list[Delivery]] = {}
    for delivery in deliveries:
        batches.setdefault(delivery.lease_key, []).append(delivery)
    return batches


def _group_bytes(delivery: Delivery) -> bytes:
    return delivery.group.encode(errors="surrogateescape")
