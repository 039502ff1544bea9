"""Insert, read and delete outbox rows.

A row is *pending* unless the queue has rejected its message; the `refused` column then has the
reason. The `envelope` column holds a *header*, which is one line of JSON, followed by the message's
body. In a transaction, `published_ms` starts as the publish time, which is also part of the message
id, and may later be replaced with the commit time; see commit_times.py.
"""

# ruff: noqa: S608 - only internal names, integers and placeholders are interpolated

from __future__ import annotations

import hashlib
import json
import time
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, Protocol

from django.db import DataError, Error, connections, transaction
from django.db.models import Q, QuerySet

from groupqueue import conf
from groupqueue.common import key_prefix_for_tests
from groupqueue.core.calls.common import chunked
from groupqueue.core.database_errors import ErrorKind, classify, describe
from groupqueue.core.identifiers import get_timestamp_ms, new_id
from groupqueue.core.messages import Envelope, EnvelopeOptions
from groupqueue.database.connection_recovery import discard_if_broken
from groupqueue.database.query_timeouts import query_timeout
from groupqueue.outbox import cleanup_after_tests, routers, sql
from groupqueue.outbox.models import DatabaseName, OutgoingMessage

MAX_BATCH_ROWS = 500
MAX_BATCH_BYTES = 4 * 1024 * 1024
# Escaping can double a value's size. With the other columns, a statement then still fits in a
# `max_allowed_packet` of 1 MiB.
MAX_MYSQL_INSERT_BYTES = 200 * 1024
TYPICAL_HEADER_BYTES = 512
MAX_HEADER_BYTES = 16_384
LAST_MIGRATION = ("groupqueue_outbox", "0007_inbox_endings")

_TABLE = OutgoingMessage._meta.db_table
# For lookups by primary key. With `refused = ''`, the planner might scan a partial index instead.
_IS_PENDING = "LENGTH(refused) = 0"

_CORRUPT_ENVELOPE = Envelope(id="", group="", tier=0, body=b"")

_database_names: dict[str, str] = {}
"""By alias, the name that each database had when this process last read it."""


class NewRow(NamedTuple):
    """The columns of a row that is about to be inserted."""

    message_id: str
    queue: str
    group_key: str
    size: int
    envelope: bytes
    published_ms: int
    refused: str = ""


_INSERT = f"INSERT INTO {_TABLE} ({', '.join(NewRow._fields)})"
INSERT_ROW = f"{_INSERT} VALUES {sql.placeholders(NewRow._fields)}"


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
    """Add messages to the outbox. Outside a transaction, reconnect once if necessary."""
    track_test_rows(using, queue)
    try:
        insert(using, build_rows(using, queue, envelopes))
    except Error as error:
        retry_write(using, queue, envelopes, error)


def retry_write(using: str, queue: str, envelopes: Sequence[Envelope], error: Error) -> None:
    """Repeat a failed write if a new connection could help, or else raise its error."""
    if classify(error) is ErrorKind.MISSING_SCHEMA:
        advice = routers.get_migration_advice(using)
        if not routers.describe_refusal(using):
            advice = (
                f"Database {using!r} has no outbox yet. {advice} If a migration publishes or"
                f" enqueues, add {LAST_MIGRATION} to its dependencies."
            )
        error.args = (f"{describe(error)}\n{advice}",)
    was_closed = discard_if_broken(using, error)
    if not was_closed:
        raise error
    # The first attempt may have been committed. That is harmless, because Redis stores a message
    # only once, even if it has two rows.
    insert(using, build_rows(using, queue, envelopes))


def build_rows(using: str, queue: str, envelopes: Sequence[Envelope]) -> list[NewRow]:
    """Return the column values for messages that are being published."""
    stored_name = get_stored_name(queue)
    connection = connections[using]
    # If an atomic block will commit the rows later, store the publish time for now. Otherwise, the
    # current time serves as the commit time. `commit_on_exit` is false if autocommit is off.
    is_provisional = connection.in_atomic_block and connection.commit_on_exit
    time_ms = commit_time_ms()
    rows = []
    for envelope in envelopes:
        data = serialize(envelope)
        group_key = get_group_key(envelope.group)
        published_ms = get_timestamp_ms(envelope.id) if is_provisional else time_ms
        rows.append(NewRow(envelope.id, stored_name, group_key, len(data), data, published_ms))
    return rows


def insert(using: str, rows: Sequence[NewRow]) -> None:
    """Insert rows atomically."""
    if not rows:
        return
    if len(rows) == 1:
        sql.insert(using, INSERT_ROW, list(rows[0]))
        return
    connection = connections[using]
    with query_timeout(connection), transaction.atomic(using=using, savepoint=False):
        for chunk in chunked(rows, get_insert_size(using, rows)):
            _insert_chunk(using, chunk)


def get_insert_size(using: str, rows: Sequence[_Sized]) -> int:
    """Return how many of these rows one INSERT may contain. The result is at least 1."""
    is_mysql = connections[using].vendor == "mysql"
    max_bytes = MAX_MYSQL_INSERT_BYTES if is_mysql else MAX_BATCH_BYTES
    largest_size = max((row.size for row in rows), default=1)
    return max(1, min(max_bytes // largest_size, MAX_BATCH_ROWS))


class RowInfo(NamedTuple):
    """The metadata of a row, without its envelope."""

    key: int
    message_id: str
    group_key: str
    size: int
    committed_ms: int


def get_page_size(entries: Sequence[_Sized]) -> int:
    """Return how many of the first rows fit in one script call. The result is at least 1."""
    count = 0
    total_bytes = 0
    for entry in entries[:MAX_BATCH_ROWS]:
        total_bytes += entry.size
        if total_bytes > MAX_BATCH_BYTES:
            break
        count += 1
    return max(1, count)


def read(
    using: str, entries: Sequence[RowInfo], known: Mapping[str, Envelope], *, bodies: bool = True
) -> list[Row]:
    """Return the messages of listed rows, in the same order.

    `known` has the envelopes that needn't be read, by message id. Any other row is left out if it
    is no longer pending. If `bodies` is false, only the headers are read.

    Raises:
        DataError: If `bodies` is true and a row is corrupt.
    """
    unknown_keys = [entry.key for entry in entries if entry.message_id not in known]
    stored = _read_pending(using, unknown_keys, bodies=bodies) if unknown_keys else {}
    rows = []
    for entry in entries:
        if entry.message_id in known:
            rows.append(Row(entry.key, known[entry.message_id], entry.committed_ms))
        elif entry.key in stored:
            rows.append(stored[entry.key])
    return rows


def read_headers(using: str, keys: Iterable[int]) -> dict[int, Envelope]:
    """Return the envelopes of pending or rejected rows by primary key, without their bodies."""
    envelopes = {}
    for key, data in _select(using, f"id, SUBSTR(envelope, 1, {MAX_HEADER_BYTES})", keys):
        envelope = _deserialize_header(bytes(data))
        if envelope is not None:
            envelopes[key] = envelope
    return envelopes


def find(using: str, message_ids: Collection[str], columns: str) -> list[Any]:
    """Read pending or rejected rows by the ids of their messages."""
    condition, values = sql.is_in(using, "message_id", message_ids)
    table = sql.scan(using, OutgoingMessage, "gq_outgoing_message")
    return sql.select(using, f"SELECT {columns} FROM {table} WHERE {condition}", values)


def existing_ids(using: str, message_ids: Collection[str]) -> set[str]:
    """Return the subset of `message_ids` that are in the outbox."""
    return {message_id for (message_id,) in find(using, message_ids, "message_id")}


def stored_times(using: str, keys: Iterable[int]) -> dict[int, int]:
    """Return the timestamps of the rows that are still pending, by primary key."""
    return dict(_select_pending(using, "id, published_ms", keys))


def set_commit_times(using: str, times_ms: Mapping[str, int]) -> None:
    """Replace the rows' publish times with their commit times, which are given by message id."""
    for chunk in chunked(list(times_ms), MAX_BATCH_ROWS):
        keys_by_time: dict[int, list[int]] = {}
        for key, message_id, stored_ms in find(using, chunk, "id, message_id, published_ms"):
            if stored_ms != times_ms[message_id]:
                keys_by_time.setdefault(times_ms[message_id], []).append(key)
        for time_ms, keys in keys_by_time.items():
            _update_pending(using, keys, "published_ms = %s", [time_ms])


def keep_publish_time(using: str, keys: Iterable[int]) -> None:
    """Use the publish time as the commit time of rows whose publisher is presumed dead.

    This stops other senders from waiting for that publisher to record a commit time.
    """
    # A timestamp counts as final once it differs from the publish time; see `Row.is_provisional`.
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
    """Return the name that identifies a database to Redis, as this process last saw it."""
    return _database_names.get(using) or read_database_name(using)


def read_database_name(using: str) -> str:
    """Read a database's name, which changes if another database's dump is restored into it."""
    query = f"SELECT name FROM {DatabaseName._meta.db_table} WHERE id = 1"
    rows = sql.select(using, query)
    # Only name a database that this process has never seen with a name. If the name has vanished,
    # a dump may be about to insert its own, so keep using the old name until then.
    if not rows and using not in _database_names:
        with query_timeout(connections[using]):
            create_database_name(using)
            # Read the name back, because another process may have created it first.
            rows = list(DatabaseName.objects.using(using).filter(pk=1).values_list("name"))
    if rows:
        [(name,)] = rows
        note_database_name(using, name)
    return _database_names[using]


def create_database_name(using: str) -> None:
    """Give a database a name, unless it has one."""
    row = DatabaseName(pk=1, name=_database_names.get(using) or new_id())
    # Unlike save(), this sends no model signal, whose receivers might publish in turn.
    DatabaseName.objects.using(using).bulk_create([row], ignore_conflicts=True)


def note_database_name(using: str, name: str) -> None:
    """Remember the name that a query has just returned."""
    _database_names[using] = name


def delete(using: str, rows: Iterable[Row]) -> None:
    """Delete rows by primary key."""
    delete_keys(using, [row.key for row in rows])


def delete_keys(using: str, keys: Sequence[int]) -> int:
    """Delete the rows with these primary keys, and return their number."""
    if not keys:
        return 0
    if connections[using].vendor == "mysql":
        return sql.execute(using, f"DELETE message FROM {_mysql_join(keys)}", keys)
    table, condition, values = _by_keys(using, keys)
    return sql.execute(using, f"DELETE FROM {table} WHERE {condition}", values)


def lock_available(using: str, keys: Sequence[int]) -> set[int]:
    """Lock rows on MySQL or SQLite. Return the keys of those that exist and weren't locked."""
    connection = connections[using]
    if connection.vendor == "mysql":
        skip = " SKIP LOCKED" if connection.features.has_select_for_update_skip_locked else ""
        rows = sql.select(
            using, f"SELECT message.id FROM {_mysql_join(keys)} FOR UPDATE{skip}", keys
        )
    else:
        # SQLite has one write lock for the whole database, which this empty DELETE takes. It must
        # come first: a transaction that has read data fails instead of waiting for the lock.
        check_access(using)
        rows = list(_select(using, "id", keys))
    return {key for (key,) in rows}


def check_access(using: str) -> None:
    """Raise a database error if no row can be deleted, as when the whole table is locked."""
    sql.execute(using, f"DELETE FROM {_TABLE} WHERE 1 = 0")


def reject(using: str, row: Row, reason: str) -> bool:
    """Mark a row as rejected. Return False if another sender has already processed it."""
    try:
        updated = _update_pending(using, [row.key], "refused = %s", [reason], sql.INDEXED)
        return updated > 0
    except (Error, UnicodeError):
        if reason.isascii():
            raise
    # The reason quotes the dedup key, which the database's character set may be unable to store.
    ascii_reason = reason.encode("ascii", "backslashreplace").decode()
    return reject(using, row, ascii_reason)


def get_queue_rows(using: str, queue: str) -> QuerySet[OutgoingMessage]:
    """Return the pending and rejected rows of a queue."""
    # This filter is always true, but it lets the database combine the partial index of the pending
    # rows with that of the rejected rows.
    rows = OutgoingMessage.objects.using(using).filter(Q(refused="") | ~Q(refused=""))
    name = get_stored_name(queue)
    # On MySQL, startswith is case-sensitive but equality is not.
    return rows.filter(queue=name, queue__startswith=name)


def retry_rejected(using: str, queue: str) -> None:
    """Mark a queue's rejected rows as pending again."""
    get_queue_rows(using, queue).exclude(refused="").update(refused="")


def delete_rejected(using: str, queue: str) -> int:
    """Delete rejected rows without sending model signals, and return the number deleted."""
    return get_queue_rows(using, queue).exclude(refused="")._raw_delete(using)


def get_stored_name(queue: str) -> str:
    """Return the value of the `queue` columns for a queue."""
    return conf.get_config(queue).stored_name


def get_queue_key(queue: str) -> str:
    """Return the value of the `queue_key` columns for a queue."""
    return get_digest(get_stored_name(queue).encode())


def track_test_rows(using: str, queue: str) -> None:
    """Have a queue's rows deleted along with the test run's keys. Does nothing outside tests."""
    config = conf.get_config(queue)
    if config.stored_name == queue:  # Only tests store a queue's rows under another name.
        return
    # With TEST["PREFIX"], the project chooses the prefix, and its keys outlive the test run.
    has_temporary_keys = key_prefix_for_tests.current() in config.prefix
    if has_temporary_keys:
        cleanup_after_tests.register(using, queue, config.stored_name, get_queue_key(queue))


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
    """Return the message that a row's `envelope` column holds, or raise DataError."""
    header, _, body = data.partition(b"\n")
    try:
        message_id, group, tier, topic, options = json.loads(header)
        if options:
            options = EnvelopeOptions(*options)
        return Envelope(message_id, group, tier, body, options, topic)
    except (ValueError, TypeError) as error:
        raise DataError(f"a row's envelope column is corrupt: {error}") from error


def select_keys(
    using: str, columns: str, keys: Collection[int], *, is_pending: bool
) -> sql.Fragment:
    """Return a query for rows by primary key. With `is_pending`, it omits rejected rows."""
    table, condition, values = _by_keys(using, keys)
    query = f"SELECT {columns} FROM {table} WHERE {condition}"
    if is_pending:
        query += f" AND {_IS_PENDING}"
    return query, values


def _read_pending(using: str, keys: Iterable[int], *, bodies: bool) -> dict[int, Row]:
    """Return the rows that are still pending, by primary key."""
    column = "envelope" if bodies else f"SUBSTR(envelope, 1, {TYPICAL_HEADER_BYTES})"
    rows = {}
    for key, stored, time_ms in _select_pending(using, f"id, {column}, published_ms", keys):
        data = bytes(stored)
        if b"\n" not in data:  # The header is unusually long and was truncated.
            data = _read_envelope_column(using, key)
            if not data:  # Another sender has just processed the row.
                continue
        envelope = deserialize(data) if bodies else _deserialize_header(data)
        if envelope is None:
            # Headers are read to sort many groups' rows. A corrupt row raises an error only when
            # it is read for sending, where the error delays no other group.
            envelope = _CORRUPT_ENVELOPE
        rows[key] = Row(key, envelope, time_ms)
    return rows


def _read_envelope_column(using: str, key: int) -> bytes:
    """Return a row's whole `envelope` column, or no bytes if the row is no longer pending."""
    columns_by_key = dict(_select_pending(using, "id, envelope", [key]))
    return bytes(columns_by_key.get(key, b""))


def _deserialize_header(data: bytes) -> Envelope | None:
    """Return a row's envelope with an empty body, or None if the header is corrupt."""
    header, _, _body = data.partition(b"\n")
    try:
        return deserialize(header)
    except DataError:
        return None


def _insert_chunk(using: str, rows: Sequence[NewRow]) -> None:
    connection = connections[using]
    if connection.vendor != "postgresql":
        objects = [OutgoingMessage(**row._asdict()) for row in rows]
        with query_timeout(connection):
            OutgoingMessage.objects.using(using).bulk_create(objects)
        return
    # Pass one array per column. With a parameter for each value, Django and the driver would spend
    # longer on the parameters than all the rest of publishing takes.
    arrays = [
        sql.to_array(row.message_id for row in rows),
        sql.to_array(row.queue for row in rows),
        sql.to_array(row.group_key for row in rows),
        sql.to_array(row.size for row in rows),
        sql.to_array(f"\\x{row.envelope.hex()}" for row in rows),
        sql.to_array(row.published_ms for row in rows),
        sql.to_array(row.refused for row in rows),
    ]
    # unnest() returns the elements in order, so the primary keys follow the order of the rows.
    statement = (
        f"{_INSERT} SELECT * FROM unnest(%s::text[], %s::text[], %s::text[], %s::integer[],"
        " %s::bytea[], %s::bigint[], %s::text[])"
    )
    sql.insert(using, statement, arrays)


def _select(
    using: str, columns: str, keys: Iterable[int], *, is_pending: bool = False
) -> Iterator[Any]:
    for chunk in chunked(list(keys), MAX_BATCH_ROWS):
        query, values = select_keys(using, columns, chunk, is_pending=is_pending)
        yield from sql.select(using, query, values)


def _select_pending(using: str, columns: str, keys: Iterable[int]) -> Iterator[Any]:
    return _select(using, columns, keys, is_pending=True)


def _update_pending(
    using: str,
    keys: Iterable[int],
    assignment: str,
    values: list[Any],
    settings: sql.Settings = sql.UNFLUSHED,
) -> int:
    """Apply a SET clause to the rows that are still pending, and return their number."""
    count = 0
    for chunk in chunked(sorted(keys), MAX_BATCH_ROWS):
        if connections[using].vendor == "mysql":
            query = f"UPDATE {_mysql_join(chunk)} SET {assignment} WHERE {_IS_PENDING}"
            count += sql.execute(using, query, [*chunk, *values])
        else:
            table, condition, key_values = _by_keys(using, chunk)
            query = f"UPDATE {table} SET {assignment} WHERE {condition} AND {_IS_PENDING}"
            count += sql.execute(using, query, [*values, *key_values], settings)
    return count


def _by_keys(using: str, keys: Collection[int]) -> sql.KeyLookup:
    return sql.by_keys(using, OutgoingMessage, keys, "gq_outgoing_message")


def _mysql_join(keys: Sequence[int]) -> str:
    """Return a join that selects rows by primary key, with a placeholder for each key.

    With an IN clause, MySQL would scan a small table and block on uncommitted rows. STRAIGHT_JOIN
    makes it start from the list of keys instead, and look up each of them.
    """
    listed = "SELECT %s AS id" + " UNION ALL SELECT %s" * (len(keys) - 1)
    table = f"{_TABLE} AS message FORCE INDEX (PRIMARY)"
    return f"({listed}) AS listed STRAIGHT_JOIN {table} ON message.id = listed.id"
