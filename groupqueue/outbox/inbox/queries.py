"""SQL queries for the inbox, which records the messages that `once` handlers have handled.

The inbox has one record per message. It also has one "fence row" per group, which stores the lease
under which the group's last transaction was committed. A transaction only updates a fence row if it
is as the transaction read it, so of two workers that handle a group at once, only one commits.

A call that was declined or cancelled has a record too, so that it can't run again after its group
has continued. Such a record has an *ending*, which is only read if the message is delivered again.

"Older workers" are those of releases that predate the records. They detect a redelivery by the ids
in the fence row, and can run alongside newer workers during an upgrade.

No write sends model signals. A project's catch-all `post_save` receiver might otherwise publish a
new message for every message that is handled.
"""

# ruff: noqa: S608 - only table names and placeholders are interpolated

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from functools import cache
from typing import Literal, NamedTuple

from django.db import IntegrityError, OperationalError, connections, transaction

from groupqueue import conf
from groupqueue.core.calls.common import chunked
from groupqueue.core.database_errors import ErrorKind, classify
from groupqueue.core.delivery import Delivery
from groupqueue.core.messages import SUBGROUP_SEPARATOR
from groupqueue.database.query_timeouts import TIMEOUT_SECONDS, query_timeout
from groupqueue.outbox import queries, sql
from groupqueue.outbox.models import HandledMessages, InboxRecord
from groupqueue.outbox.queries import now_ms
from groupqueue.outbox.sql import to_array

MAX_ROWS_PER_QUERY = 1000
MAX_FENCE_STEP_MS = 60_000
LOCK_WAIT_MS = 100
"""How long to wait for a record that another transaction is writing, outside a call."""
SUPERSEDED = "superseded"

_FENCES = HandledMessages._meta.db_table
_RECORDS = InboxRecord._meta.db_table
_INSERT_FENCES = (
    f"INSERT INTO {_FENCES}"
    " (token, recorded_token, message_ids, handled_ms, queue, group_key, place)"
)
_INSERT_RECORDS = f"INSERT INTO {_RECORDS} (message_id, group_name, queue_key, seen_ms)"
_ON_CONFLICT = (
    "ON CONFLICT (queue, group_key) DO UPDATE SET token = excluded.token, recorded_token ="
    " excluded.token, message_ids = excluded.message_ids, handled_ms = excluded.handled_ms"
)
# LATERAL looks up each key. Given a list of keys, PostgreSQL may scan all of the queue's fences.
_READ_POSTGRESQL = (
    "SELECT fence.* FROM unnest(%s::text[]) AS input (key), LATERAL"
    f" (SELECT group_key, token, message_ids, recorded_token FROM {_FENCES}"
    " WHERE queue = %s AND group_key = key LIMIT 1) AS fence"
    f" UNION ALL SELECT NULL, NULL, message_id, NULL FROM {_RECORDS}"
    " WHERE queue_key = %s AND message_id = ANY(%s::text[])"
)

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
        keys = _possible_lease_keys(delivery)
        fences = {key: self.fences[key] for key in keys if key in self.fences}
        return State(fences, self.handled_ids & {delivery.id})


class Ending(NamedTuple):
    """How a call has ended for good, without its writes."""

    outcome: Literal["declined", "cancelled", "superseded"]
    error: bytes
    """The result of `encode_error`. A superseded call has its survivor's id, if that is known."""
    superseded_ids: Sequence[str] = ()
    """When it is written, the messages that the call has superseded."""


class _FenceWrite(NamedTuple):
    """The new values of a fence row. Instances sort by key."""

    key: str
    """The digest of `lease_key`."""
    lease_key: bytes
    token: int
    message_ids: str
    expected: Fence | None
    """The values that the row must still have, or None if it must not exist yet."""


def read(using: str, deliveries: Sequence[Delivery]) -> State:
    """Read the inbox state for several messages from the same queue, in a single query."""
    queue = deliveries[0].queue
    message_ids = [delivery.id for delivery in deliveries]
    lease_keys = {  # By their digests, which the column `group_key` stores.
        queries.get_digest(lease_key): lease_key
        for batch in _by_lease_key(deliveries).values()
        for lease_key in _possible_lease_keys(batch[0])
    }
    if connections[using].vendor == "postgresql":
        values = [
            to_array(lease_keys),
            queries.get_stored_name(queue),
            queries.get_queue_key(queue),
            to_array(message_ids),
        ]
        settings = sql.LOOKUP if len(message_ids) == 1 else sql.INDEXED
        rows = sql.select(using, _READ_POSTGRESQL, values, settings)
    else:
        select_fences = _select_fences(using, queue, lease_keys)
        select_records = _select_records(using, queue, message_ids)
        rows = sql.select(using, *sql.union(using, [select_fences, select_records]))

    # The result mixes fence rows with records. A record has one id, and its other columns are NULL.
    fences = {}
    stored_ids: set[str] = set()
    for group_key, token, ids, recorded_token in rows:
        stored_ids.update(ids.split())
        if group_key:
            fences[lease_keys[group_key]] = Fence(token, ids, recorded_token)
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
    writes = []
    groups_by_id: dict[str, bytes] = {}  # The records to insert.
    handled_by_older_workers: dict[str, bytes] = {}
    for lease_key, batch in _by_lease_key(deliveries).items():
        fence = fences.get(lease_key)
        group = _group_bytes(batch[0])
        writes.append(_build_fence_write(lease_key, batch, fence))
        for delivery in batch:
            groups_by_id[delivery.id] = group
        # An older worker inserts no records, and updates `token` but not `recorded_token`. Record
        # its ids now, because replacing the fence row may erase the only trace of them.
        if fence and fence.recorded_token != fence.token:
            for message_id in fence.message_ids.split():
                handled_by_older_workers[message_id] = group
    if handled_by_older_workers:
        groups_by_id |= _omit_recorded(using, queue, handled_by_older_workers)

    writes.sort()
    records = sorted(groups_by_id.items())
    if connections[using].vendor == "postgresql":
        is_written = _write_postgresql(using, queue, writes, records, idle_seconds)
    else:
        is_written = _write_portable(using, queue, writes, records)
    if not is_written:
        raise IntegrityError("another worker handled a message in this group at the same time")


def record_ending(using: str, delivery: Delivery, ending: Ending) -> None:
    """Add an ending to a message's record, in the transaction that has called `record`."""
    queue_key = queries.get_queue_key(delivery.queue)
    for chunk in chunked([delivery.id, *ending.superseded_ids], MAX_ROWS_PER_QUERY):
        condition, values = sql.is_in(using, "message_id", chunk)
        query = f"UPDATE {sql.scan(using, InboxRecord, 'gq_inbox_message')}"
        sql.execute(
            using,
            f"{query} SET ending = %s, error = %s WHERE queue_key = %s AND {condition}"
            " AND (message_id = %s OR ending = %s)",  # Another may have run before it was replaced.
            [ending.outcome, ending.error, queue_key, *values, delivery.id, SUPERSEDED],
        )


def read_endings(using: str, queue: str, message_ids: Collection[str]) -> dict[str, Ending]:
    """Return the endings of those recorded messages that haven't committed, by id."""
    condition, values = sql.is_in(using, "message_id", message_ids)
    query = (
        f"SELECT message_id, ending, error FROM {sql.scan(using, InboxRecord, 'gq_inbox_message')}"
        f" WHERE queue_key = %s AND {condition} AND ending IS NOT NULL"
    )
    rows = sql.select(using, query, [queries.get_queue_key(queue), *values])
    return {message_id: Ending(outcome, bytes(error or b"")) for message_id, outcome, error in rows}


def probe(using: str, delivery: Delivery) -> bool | None:
    """Return whether a message has a record, or None if a transaction is still writing one.

    A transaction can stay open, or finish its commit, after its client has died. A plain query
    can't see its record, but its lock shows. The wait is brief, since many groups may be affected.
    """
    vendor = connections[using].vendor
    if vendor not in ("postgresql", "mysql"):
        return False  # SQLite's transactions end with the process.
    try:
        if vendor == "mysql":
            query, values = _select_records(using, delivery.queue, [delivery.id])
            return bool(sql.select(using, f"{query} FOR UPDATE NOWAIT", values))
        _insert_record_and_roll_back(using, delivery)
    except IntegrityError:
        # Confirm the cause. The primary key can conflict too, if its sequence has been reset.
        return delivery.id in read(using, [delivery]).handled_ids
    except OperationalError as error:
        if classify(error) is ErrorKind.LOCK_TIMEOUT:
            return None
        raise
    return False  # The insert succeeded, so there was no record.


def record_superseded(using: str, delivery: Delivery, message_ids: Collection[str]) -> None:
    """Record the messages that a delivery has replaced, unless they have records already.

    This only repeats what `removals.supersede` has decided, so it needs no fence.
    """
    fields = {
        "queue_key": queries.get_queue_key(delivery.queue),
        "group_name": _group_bytes(delivery),
        "ending": SUPERSEDED,
        "error": delivery.id.encode(),
    }
    for chunk in chunked(list(message_ids), MAX_ROWS_PER_QUERY):
        records = [
            InboxRecord(message_id=message_id, seen_ms=now_ms(), **fields) for message_id in chunk
        ]
        with query_timeout(connections[using]):
            InboxRecord.objects.using(using).bulk_create(records, ignore_conflicts=True)


def has_record(using: str, queue: str, message_id: str) -> bool:
    """Return whether a `once` handler has committed, declined or cancelled a message."""
    return bool(sql.select(using, *_select_records(using, queue, [message_id])))


def has_any_run(using: str, queue: str, message_ids: Collection[str]) -> bool:
    """Return whether any of these messages has a record of a call of its own."""
    query, values = _select_records(using, queue, message_ids)
    query += " AND (ending IS NULL OR ending <> %s) LIMIT 1"
    return bool(sql.select(using, query, [*values, SUPERSEDED]))


def refresh(using: str, queue: str, message_ids: Collection[str]) -> None:
    """Postpone the expiry of these messages' inbox records, as they may be delivered again."""
    condition, values = sql.is_in(using, "message_id", message_ids)
    query = f"UPDATE {sql.scan(using, InboxRecord, 'gq_inbox_message')} SET seen_ms = %s"
    sql.execute(
        using,
        f"{query} WHERE queue_key = %s AND {condition}",
        [now_ms(), queries.get_queue_key(queue), *values],
    )


@cache
def limit_idle_time(seconds: float) -> str:
    """Return a condition that makes PostgreSQL end the transaction if it is idle for this long."""
    return _LIMIT_IDLE_TIME.format(min(math.ceil(seconds * 1000), _MAX_SETTING_MS))


def _build_fence_write(
    lease_key: bytes, batch: Sequence[Delivery], fence: Fence | None
) -> _FenceWrite:
    """Return the values that replace `fence` once a batch of one lease has been handled."""
    first = batch[0]
    ids = [delivery.id for delivery in batch]
    if fence:
        # Older workers expect the row to list all of the lease's handled messages, including
        # those of its earlier transactions.
        previous_ids = set(fence.message_ids.split())
        still_leased = [message_id for message_id in first.leased_ids if message_id in previous_ids]
        ids = still_leased + ids
    key = queries.get_digest(lease_key)
    return _FenceWrite(key, lease_key, first.fencing_token, " ".join(ids), fence)


def _omit_recorded(using: str, queue: str, groups_by_id: Mapping[str, bytes]) -> dict[str, bytes]:
    """Return a copy of the mapping without the messages that already have a record."""
    unrecorded = dict(groups_by_id)
    for chunk in chunked(list(groups_by_id), MAX_ROWS_PER_QUERY):
        for _, _, message_id, _ in sql.select(using, *_select_records(using, queue, chunk)):
            unrecorded.pop(message_id, None)
    return unrecorded


def _insert_record_and_roll_back(using: str, delivery: Delivery) -> None:
    """Probe for a record on PostgreSQL, where only an insert notices an uncommitted row.

    Raises:
        IntegrityError: If the message has a committed record.
        OperationalError: A lock timeout, if an open transaction has inserted the record.
    """
    queue_key = queries.get_queue_key(delivery.queue)
    with query_timeout(connections[using]), transaction.atomic(using=using):
        limit = limit_idle_time(TIMEOUT_SECONDS)
        query = f"SELECT set_config('lock_timeout', '{LOCK_WAIT_MS}ms', true), {limit}"
        sql.insert(using, query, [])
        values = [delivery.id, _group_bytes(delivery), queue_key, now_ms()]
        sql.insert(using, f"{_INSERT_RECORDS} VALUES (%s, %s, %s, %s)", values)
        transaction.set_rollback(True, using=using)


def _get_fence_ms(queue: str) -> int:
    """Round the time up, so that most updates of a busy group's fence row change no index."""
    retention_ms = conf.get_config(queue).inbox_retention * 1000
    # Rounding up extends the row's retention, so limit it to 1% of that.
    step_ms = max(1, min(MAX_FENCE_STEP_MS, round(retention_ms / 100)))
    return math.ceil(now_ms() / step_ms) * step_ms


def _select_fences(using: str, queue: str, keys: Collection[str]) -> sql.Fragment:
    condition, values = sql.is_in(using, "group_key", keys)
    query = (
        f"SELECT group_key, token, {sql.as_text(using, 'message_ids')}, recorded_token"
        f" FROM {sql.scan(using, HandledMessages, 'gq_handled_group')}"
    )
    return f"{query} WHERE queue = %s AND {condition}", [queries.get_stored_name(queue), *values]


def _select_records(using: str, queue: str, message_ids: Collection[str]) -> sql.Fragment:
    """Return a query for the recorded ids, padded with NULL to the columns of `_select_fences`."""
    condition, values = sql.is_in(using, "message_id", message_ids)
    query = (
        f"SELECT NULL, NULL, {sql.as_text(using, 'message_id')}, NULL"
        f" FROM {sql.scan(using, InboxRecord, 'gq_inbox_message')}"
    )
    return f"{query} WHERE queue_key = %s AND {condition}", [queries.get_queue_key(queue), *values]


def _write_portable(
    using: str, queue: str, writes: Sequence[_FenceWrite], records: Sequence[tuple[str, bytes]]
) -> bool:
    """Write fence rows and inbox records. Return False if a fence row changed after it was read."""
    for write in writes:
        written_rows = sql.insert(using, *_fence_statement(using, queue, write))
        if not written_rows:
            return False
    queue_key = queries.get_queue_key(queue)
    seen_ms = now_ms()
    for chunk in chunked(records, MAX_ROWS_PER_QUERY):
        placeholders = ", ".join(["(%s, %s, %s, %s)"] * len(chunk))
        values: list[object] = []
        for message_id, group in chunk:
            values += [message_id, group, queue_key, seen_ms]
        sql.insert(using, f"{_INSERT_RECORDS} VALUES {placeholders}", values)
    return True


def _write_postgresql(
    using: str,
    queue: str,
    writes: Sequence[_FenceWrite],
    records: Sequence[tuple[str, bytes]],
    idle_seconds: float | None,
) -> bool:
    """Like `_write_portable`, but in one statement.

    The statement writes the fence rows that are unchanged, and inserts the records only if all of
    them were. A row count of 0 therefore means a conflict.
    """
    queue_key = queries.get_queue_key(queue)
    seen_ms = now_ms()
    # This condition is always true. It sets the timeout without another round trip.
    set_timeout = limit_idle_time(idle_seconds) if idle_seconds else "true"
    if len(records) == 1:  # Planning the general statement costs more than running this one.
        write_fences, values = _fence_statement(using, queue, writes[0])
        new_records = f"SELECT %s, %s, %s, %s FROM fences WHERE {set_timeout}"
        [(message_id, group)] = records
        values += [message_id, group, queue_key, seen_ms]
    else:
        write_fences, values = _upsert_statement(queue, writes)
        new_records = (
            "SELECT id, decode(name, 'hex'), %s, %s"
            " FROM unnest(%s::text[], %s::text[]) AS input (id, name)"
            f" WHERE (SELECT {set_timeout}) AND (SELECT count(*) FROM fences) = %s"
        )
        ids = to_array([message_id for message_id, _group in records])
        groups = to_array([group.hex() for _message_id, group in records])
        values += [queue_key, seen_ms, ids, groups, len(writes)]
    query = f"WITH fences AS ({write_fences} RETURNING 1) {_INSERT_RECORDS} {new_records}"
    return sql.insert(using, query, values) > 0


def _fence_statement(using: str, queue: str, write: _FenceWrite) -> sql.Fragment:
    """Return a statement that writes a fence row, unless it has changed since it was read."""
    # In the order of `_INSERT_FENCES`, without its last column. The UPDATE uses the same order.
    values = [
        write.token,
        write.token,  # `recorded_token`
        write.message_ids,
        _get_fence_ms(queue),
        queries.get_stored_name(queue),
        write.key,
    ]
    insert = f"{_INSERT_FENCES} VALUES (%s, %s, %s, %s, %s, %s, %s)"
    if write.expected is None:  # If the row has been inserted since, this raises IntegrityError.
        return insert, [*values, write.lease_key]
    expected = [write.expected.token, write.expected.message_ids]
    condition = f"{_FENCES}.token = %s AND {_FENCES}.message_ids = %s"
    if connections[using].vendor == "postgresql":
        # ON CONFLICT always uses the unique index, whereas an UPDATE might scan the table.
        return f"{insert} {_ON_CONFLICT} WHERE {condition}", [*values, write.lease_key, *expected]
    query = (
        f"UPDATE {sql.scan(using, HandledMessages, 'gq_handled_group')} SET token = %s,"
        " recorded_token = %s, message_ids = %s, handled_ms = %s"
        f" WHERE queue = %s AND group_key = %s AND {condition}"
    )
    return query, [*values, *expected]


def _upsert_statement(queue: str, writes: Sequence[_FenceWrite]) -> tuple[str, list[object]]:
    """Return a PostgreSQL statement that writes fence rows in order.

    Rows that have changed since they were read are skipped.
    """
    query = (
        f"{_INSERT_FENCES} SELECT token, token, ids, %s, %s, key, decode(place, 'hex')"
        " FROM unnest(%s::bigint[], %s::text[], %s::text[], %s::text[])"
        " AS input (token, ids, key, place)"
    )
    values = [
        _get_fence_ms(queue),
        queries.get_stored_name(queue),
        to_array([write.token for write in writes]),
        to_array([write.message_ids for write in writes]),
        to_array([write.key for write in writes]),
        to_array([write.lease_key.hex() for write in writes]),
    ]
    # ON CONFLICT can't refer to `input`, so it looks for the existing row in a list of strings.
    expected = [
        f"{write.key} {write.expected.token} {write.expected.message_ids}"
        for write in writes
        if write.expected
    ]
    if expected:
        query += (
            f" {_ON_CONFLICT}"
            f" WHERE concat_ws(' ', {_FENCES}.group_key, {_FENCES}.token, {_FENCES}.message_ids)"
            " IN (SELECT unnest(%s::text[]))"
        )
        values.append(to_array(expected))
    return query, values


def _possible_lease_keys(delivery: Delivery) -> tuple[bytes, bytes]:
    """Return the lease keys that a message has in an ordinary group and in a concurrent group.

    Its group may have been of the other kind when an older worker recorded it in a fence row.
    """
    group = _group_bytes(delivery)
    return group, group + SUBGROUP_SEPARATOR + delivery.id.encode()


def _by_lease_key(deliveries: Sequence[Delivery]) -> dict[bytes, list[Delivery]]:
    batches: dict[bytes, list[Delivery]] = {}
    for delivery in deliveries:
        batches.setdefault(delivery.lease_key, []).append(delivery)
    return batches


def _group_bytes(delivery: Delivery) -> bytes:
    return delivery.group.encode(errors="surrogateescape")
