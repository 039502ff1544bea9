"""Insert, read and delete outbox rows.

The three statements that every publish runs are raw SQL, because the ORM takes longer to build them
than the database takes to run them.
"""

# ruff: noqa: S608 - only internal names, integers and placeholders are interpolated

from __future__ import annotations

import contextlib
import hashlib
import itertools
import json
import time
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Any, NamedTuple, Protocol

from django.db import Error, connections, transaction
from django.db.models import QuerySet

from groupqueue.core.calls.common import chunked
from groupqueue.core.identifiers import get_timestamp_ms, new_id
from groupqueue.core.messages import Envelope, EnvelopeOptions
from groupqueue.outbox.connection_recovery import discard_if_broken
from groupqueue.outbox.models import DatabaseName, KeptMessage, OutgoingMessage
from groupqueue.outbox.query_timeouts import query_timeout

MAX_BATCH_ROWS = 500
MAX_BATCH_BYTES = 4 * 1024 * 1024
TYPICAL_HEADER_BYTES = 512
MAX_HEADER_BYTES = 16_384

_TABLE = OutgoingMessage._meta.db_table
_COLUMNS = ("message_id", "queue", "group_key", "size", "envelope", "published_ms", "refused")


class _Sized(Protocol):
    @property
    def size(self) -> int: ...


class Row(NamedTuple):
    """A pending outbox message."""

    key: int
    envelope: Envelope
    committed_ms: int

    @property
    def is_provisional(self) -> bool:
        """Whether the row's timestamp is still the publish time rather than the commit time."""
        return self.committed_ms == get_timestamp_ms(self.envelope.id)


def write(using: str, queue: str, envelopes: Sequence[Envelope]) -> None:
    """Insert messages into the outbox. Outside a transaction, reconnect once if necessary."""
    try:
        _insert(using, queue, envelopes)
    except Error as error:
        if not discard_if_broken(using, error):
            raise
        # The first attempt may have been committed, but rows with the same id are stored once.
        _insert(using, queue, envelopes)


def _insert(using: str, queue: str, envelopes: Sequence[Envelope]) -> None:
    connection = connections[using]
    is_provisional = connection.in_atomic_block and connection.commit_on_exit
    time_ms = commit_time_ms()
    values = []
    for envelope in envelopes:
        data, id_ms = serialize(envelope), get_timestamp_ms(envelope.id)
        row_ms = id_ms if is_provisional else time_ms
        values.append(
            (envelope.id, queue, get_group_key(envelope.group), len(data), data, row_ms, "")
        )
    if not values:
        return
    if len(values) == 1:
        sql = f"INSERT INTO {_TABLE} ({', '.join(_COLUMNS)}) VALUES {_params(_COLUMNS)}"
        execute(using, sql, values[0])
        return
    # Databases limit the size of a statement, for example to 16 MiB on MariaDB.
    max_rows = MAX_BATCH_BYTES // max(row[3] for row in values)
    with query_timeout(connection), transaction.atomic(using=using, savepoint=False):
        for chunk in chunked(values, max(1, min(max_rows, MAX_BATCH_ROWS))):
            rows = [OutgoingMessage(**dict(zip(_COLUMNS, row, strict=True))) for row in chunk]
            with query_timeout(connection):
                OutgoingMessage.objects.using(using).bulk_create(rows)


class RowInfo(NamedTuple):
    """The metadata of a row, without its envelope."""

    key: int
    message_id: str
    group_key: str
    size: int
    committed_ms: int
    tail: str | None = None
    """If it was requested, "<id>:<position>" of the group's last kept row."""


def list_pending(
    using: str,
    queue: str,
    *,
    limit: int,
    only: Collection[str] | None = None,
    exclude: Collection[str] = (),
    after: int = 0,
    skip: Collection[str] = (),
    with_tails: bool = False,
) -> list[RowInfo]:
    """Return the oldest pending rows, in insertion order.

    `only` and `exclude` filter by group key. `after` is a primary key. `skip` has message ids.
    """
    columns = _get_info_columns(using, queue, with_tails=with_tails)
    sql = f"SELECT {'id, message_id' if skip else columns} FROM {_TABLE}"
    sql += " WHERE queue = %s AND refused = ''"
    names = [queue]
    if connections[using].vendor == "mysql":  # Its default collations ignore case.
        sql += " AND CAST(queue AS BINARY) = %s"
        names.append(queue)
    if after:
        sql += f" AND id > {after:d}"
    if only is not None:
        sql += f" AND group_key IN {_params(only)}"
    if exclude:
        sql += f" AND group_key NOT IN {_params(exclude)}"
    sql += f" ORDER BY id LIMIT {limit + len(skip):d}"
    rows = select(using, sql, [*names, *(only or ()), *exclude])
    if skip:  # A cursor can't replace this, because ids are not in commit order.
        keys = [key for key, message_id in rows if message_id not in skip]
        rows = sorted(_select_pending(using, columns, keys[:limit]))
    return [RowInfo(*row) for row in rows]


def list_with_tails(using: str, queue: str, entries: Sequence[RowInfo]) -> list[RowInfo]:
    """List a page of rows again, with their groups' tails as of the same moment."""
    columns = _get_info_columns(using, queue, with_tails=True)
    return [RowInfo(*row) for row in _select_pending(using, columns, [row.key for row in entries])]


def get_page_size(entries: Sequence[_Sized]) -> int:
    """Return how many of these rows fit in one script call."""
    sizes = itertools.accumulate(row.size for row in entries[:MAX_BATCH_ROWS])
    return max(1, sum(size <= MAX_BATCH_BYTES for size in sizes))


def read(
    using: str, entries: Sequence[RowInfo], known: Iterable[Envelope] = (), *, bodies: bool = True
) -> list[Row]:
    """Read the rows that are still pending. Envelopes in `known` aren't read again."""
    envelopes = {envelope.id: envelope for envelope in known}
    unknown = [row.key for row in entries if row.message_id not in envelopes]
    column = "envelope" if bodies else f"SUBSTR(envelope, 1, {TYPICAL_HEADER_BYTES})"
    rows = {}
    for key, stored, time_ms in _select_pending(using, f"id, {column}, published_ms", unknown):
        data = bytes(stored)
        if b"\n" not in data:  # The header is unusually long and was truncated.
            data = b"".join(full_data for (full_data,) in _select_pending(using, "envelope", [key]))
        if data:
            rows[key] = Row(key, deserialize(data if bodies else data.partition(b"\n")[0]), time_ms)
    return [
        rows.get(row.key) or Row(row.key, envelopes[row.message_id], row.committed_ms)
        for row in entries
        if row.key in rows or row.message_id in envelopes
    ]


def read_headers(using: str, keys: Iterable[int]) -> dict[int, Envelope]:
    """Return the envelopes of pending or rejected rows by primary key, without their bodies."""
    envelopes = {}
    for chunk in chunked(list(keys), MAX_BATCH_ROWS):
        sql = f"SELECT id, SUBSTR(envelope, 1, {MAX_HEADER_BYTES}) FROM {_TABLE}"
        for key, data in select(using, f"{sql} WHERE id IN {_params(chunk)}", chunk):
            with contextlib.suppress(ValueError, TypeError):  # A manually edited row.
                envelopes[key] = deserialize(bytes(data).partition(b"\n")[0])
    return envelopes


def stored_times(using: str, keys: Iterable[int]) -> dict[int, int]:
    """Return the timestamps of the rows that are still pending, by primary key."""
    return {row[0]: row[1] for row in _select_pending(using, "id, published_ms", keys)}


def set_commit_time(using: str, message_ids: Collection[str], time_ms: int) -> None:
    """Replace the rows' publish time with the commit time."""
    for chunk in chunked(list(message_ids), MAX_BATCH_ROWS):
        sql = f"SELECT id FROM {_TABLE} WHERE message_id IN {_params(chunk)} AND published_ms <> %s"
        keys = [key for (key,) in select(using, sql, [*chunk, time_ms])]
        _update_pending(using, keys, "published_ms = %s", [time_ms])


def keep_publish_time(using: str, keys: Iterable[int]) -> None:
    """Use the publish time as the commit time of rows whose publisher is presumed dead.

    This stops other senders from waiting for that publisher to record a commit time.
    """
    _update_pending(using, keys, "published_ms = published_ms + 1", [])


def now_ms() -> int:
    """Return the local wall-clock time."""
    return time.time_ns() // 1_000_000


def commit_time_ms() -> int:
    """Return the commit time to store for a transaction that has just been committed.

    This is the current time plus one millisecond, so that it differs from the rows' publish time.
    """
    return now_ms() + 1


def get_database_name(using: str) -> str:
    """Return the name that identifies a database to Redis, creating it on first use."""
    if using not in _database_names:
        names = DatabaseName.objects.using(using)
        with query_timeout(connections[using]):
            if not names.filter(pk=1).exists():
                # Unlike save(), this sends no signal. A project's receivers may publish.
                names.bulk_create([DatabaseName(pk=1, name=new_id())], ignore_conflicts=True)
            _database_names[using] = names.values_list("name", flat=True).get(pk=1)
    return _database_names[using]


_database_names: dict[str, str] = {}


def delete(using: str, rows: Iterable[Row]) -> None:
    """Delete rows by primary key."""
    delete_keys(using, [row.key for row in rows])


def delete_keys(using: str, keys: Sequence[int]) -> int:
    """Delete the rows with these primary keys, and return their number."""
    if keys and connections[using].vendor == "mysql":
        return execute(using, f"DELETE message FROM {_mysql_join(keys)}", keys)
    return execute(using, f"DELETE FROM {_TABLE} WHERE id IN {_params(keys)}", keys) if keys else 0


def lock_available(using: str, keys: Sequence[int]) -> set[int]:
    """Lock rows on MySQL or SQLite. Return the keys of those that exist and weren't locked."""
    connection = connections[using]
    if connection.vendor == "mysql":
        skip = " SKIP LOCKED" if connection.features.has_select_for_update_skip_locked else ""
        sql = f"SELECT message.id FROM {_mysql_join(keys)} FOR UPDATE{skip}"
    else:
        # Once a transaction has read data, SQLite doesn't wait for the write lock.
        execute(using, f"DELETE FROM {_TABLE} WHERE 0", [])
        sql = f"SELECT id FROM {_TABLE} WHERE id IN {_params(keys)}"
    return {key for (key,) in select(using, sql, keys)}


def reject(using: str, row: Row, reason: str) -> bool:
    """Mark a row as rejected. Return False if another sender has already processed it."""
    return _update_pending(using, [row.key], "refused = %s", [reason]) > 0


def get_queue_rows(using: str, queue: str) -> QuerySet[OutgoingMessage]:
    """Return the pending and rejected rows of a queue."""
    # On MySQL, startswith is case-sensitive but equality is not.
    return OutgoingMessage.objects.using(using).filter(queue=queue, queue__startswith=queue)


def retry_rejected(using: str, queue: str) -> None:
    """Mark a queue's rejected rows as pending again."""
    get_queue_rows(using, queue).exclude(refused="").update(refused="")


def delete_rejected(using: str, queue: str) -> int:
    """Delete rejected rows without sending model signals, and return the number deleted."""
    return get_queue_rows(using, queue).exclude(refused="")._raw_delete(using)


def existing_ids(using: str, message_ids: Collection[str]) -> set[str]:
    """Return the subset of `message_ids` that are in the outbox."""
    rows = OutgoingMessage.objects.using(using).filter(message_id__in=message_ids)
    with query_timeout(connections[using]):
        return set(rows.values_list("message_id", flat=True))


def get_group_key(group: str) -> str:
    """Return the value of `OutgoingMessage.group_key` for a group."""
    return get_digest(group.encode(errors="surrogateescape"))


def get_digest(name: bytes) -> str:
    """Return a hex digest of a name, so that comparisons don't depend on the database collation."""
    return hashlib.blake2b(name, digest_size=16).hexdigest()


def serialize(envelope: Envelope) -> bytes:
    """Return the value of a row's `envelope` column."""
    header = [envelope.id, envelope.group, envelope.tier, envelope.topic, envelope.options]
    return json.dumps(header).encode() + b"\n" + envelope.body


def deserialize(data: bytes) -> Envelope:
    """Return the message that a row's `envelope` column holds."""
    header, _, body = data.partition(b"\n")
    message_id, group, tier, topic, options = json.loads(header)
    return Envelope(message_id, group, tier, body, options and EnvelopeOptions(*options), topic)


def to_array(values: Iterable[str | int]) -> str:
    """Return a PostgreSQL array literal.

    If it were given a list, the driver would adapt each element separately.
    """
    return f"{{{json.dumps(list(values), ensure_ascii=False)[1:-1]}}}"


def select(using: str, sql: str, values: Sequence[Any]) -> Sequence[tuple[Any, ...]]:
    """Run a query and return its rows."""
    connection = connections[using]
    with query_timeout(connection), connection.cursor() as cursor:
        cursor.execute(sql, values)
        return list(cursor.fetchall())


def execute(using: str, sql: str, values: Sequence[Any]) -> int:
    """Execute a statement and return its row count. Errors mark the transaction for rollback."""
    connection = connections[using]
    try:
        with query_timeout(connection), connection.cursor() as cursor:
            cursor.execute(sql, values)
            return int(cursor.rowcount)
    except Exception:
        with transaction.mark_for_rollback_on_error(using):
            raise


def _get_info_columns(using: str, queue: str, *, with_tails: bool) -> str:
    columns = "id, message_id, group_key, size, published_ms"
    if not with_tails:
        return columns
    is_mysql = connections[using].vendor == "mysql"
    tail = "CONCAT(kept.message_id, ':', place)" if is_mysql else "kept.message_id || ':' || place"
    return (
        f"{columns}, (SELECT {tail} FROM {KeptMessage._meta.db_table} AS kept"
        f" WHERE kept.group_key = {_TABLE}.group_key AND queue_key = '{get_digest(queue.encode())}'"
        " ORDER BY previous DESC LIMIT 1)"
    )


def _select_pending(using: str, columns: str, keys: Iterable[int]) -> Iterator[tuple[Any, ...]]:
    for chunk in chunked(list(keys), MAX_BATCH_ROWS):
        sql = f"SELECT {columns} FROM {_TABLE} WHERE id IN {_params(chunk)} AND refused = ''"
        yield from select(using, sql, chunk)


def _update_pending(using: str, keys: Iterable[int], assignment: str, values: list[Any]) -> int:
    count = 0
    for chunk in chunked(sorted(keys), MAX_BATCH_ROWS):
        if connections[using].vendor == "mysql":
            sql = f"UPDATE {_mysql_join(chunk)} SET {assignment} WHERE refused = ''"
            count += execute(using, sql, [*chunk, *values])
        else:
            sql = f"UPDATE {_TABLE} SET {assignment} WHERE id IN {_params(chunk)} AND refused = ''"
            count += execute(using, sql, [*values, *chunk])
    return count


def _mysql_join(keys: Sequence[int]) -> str:
    """Return a join that selects rows by primary key.

    With an IN clause, MySQL would scan a small table and block on uncommitted rows.
    """
    wanted = " UNION ALL SELECT ".join(["%s AS id", *["%s"] * (len(keys) - 1)])
    table = f"{_TABLE} AS message FORCE INDEX (PRIMARY)"
    return f"(SELECT {wanted}) AS wanted STRAIGHT_JOIN {table} ON message.id = wanted.id"


def _params(values: Collection[object]) -> str:
    return f"({', '.join(['%s'] * len(values)) or 'NULL'})"
