"""How is a message kept in a row, and how are rows read and deleted?

The three statements of each publish are plain SQL: the ORM takes longer to build them than a
database to run them.
"""

# ruff: noqa: S608 - only names of ours are put into statements

from __future__ import annotations

import hashlib
import itertools
import json
import time
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from django.db import Error, connections, transaction
from django.db.models import QuerySet

from groupqueue.core.calls import chunked
from groupqueue.core.identifiers import get_timestamp_ms, new_id
from groupqueue.core.messages import Envelope, EnvelopeOptions
from groupqueue.outbox.connections import discard_if_broken
from groupqueue.outbox.models import DatabaseName, OutgoingMessage

MOST_AT_ONCE = 500
MOST_BYTES_AT_ONCE = 4 * 1024 * 1024
TYPICAL_HEAD_BYTES = 512

_TABLE = OutgoingMessage._meta.db_table
_COLUMNS = ("message_id", "queue", "group_key", "size", "envelope", "published_ms", "refused")


class Row(NamedTuple):
    """A message that waits in a database."""

    key: int
    envelope: Envelope
    committed_ms: int

    @property
    def is_provisional(self) -> bool:
        """Whether the row still has the time of its publish call, which is the time in its id."""
        return self.committed_ms == get_timestamp_ms(self.envelope.id)


def write(using: str, queue: str, envelopes: Sequence[Envelope]) -> None:
    """Insert messages in the open transaction. Outside one, reconnect once if necessary."""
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
        written, id_ms = _written(envelope), get_timestamp_ms(envelope.id)
        row_ms = id_ms if is_provisional else time_ms
        values.append(
            (envelope.id, queue, key_of(envelope.group), len(written), written, row_ms, "")
        )
    if len(values) == 1:
        sql = f"INSERT INTO {_TABLE} ({', '.join(_COLUMNS)}) VALUES {_places(_COLUMNS)}"
        change(using, sql, values[0])
        return
    # A database takes only so many bytes in a statement: MariaDB 16 MiB.
    fitting = MOST_BYTES_AT_ONCE // max((row[3] for row in values), default=1)
    OutgoingMessage.objects.using(using).bulk_create(
        (OutgoingMessage(**dict(zip(_COLUMNS, row, strict=True))) for row in values),
        batch_size=max(1, min(fitting, MOST_AT_ONCE)),
    )


class Listed(NamedTuple):
    """What has to be known of a row before it is read."""

    key: int
    message_id: str
    group_key: str
    size: int
    committed_ms: int


def waiting(
    using: str,
    queue: str,
    *,
    most: int,
    only: Collection[str] | None = None,
    but: Collection[str] = (),
    after: int = 0,
) -> list[Listed]:
    """List the first rows that wait, in the order of their publishing.

    `only` and `but` are keys of groups, `after` is the key of a row.
    """
    sql = f"SELECT id, message_id, group_key, size, published_ms FROM {_TABLE}"
    sql += " WHERE queue = %s AND refused = ''"
    names = [queue]
    if connections[using].vendor == "mysql":  # Its default collations ignore case.
        sql += " AND CAST(queue AS BINARY) = %s"
        names.append(queue)
    if after:
        sql += f" AND id > {after:d}"
    if only is not None:
        sql += f" AND group_key IN {_places(only)}"
    if but:
        sql += f" AND group_key NOT IN {_places(but)}"
    found = select(using, f"{sql} ORDER BY id LIMIT {most:d}", [*names, *(only or ()), *but])
    return [Listed(*row) for row in found]


def count_fitting(listed: Sequence[Listed]) -> int:
    """Return how many of these rows one call takes."""
    sizes = itertools.accumulate(row.size for row in listed[:MOST_AT_ONCE])
    return max(1, sum(size <= MOST_BYTES_AT_ONCE for size in sizes))


def read(
    using: str, listed: Sequence[Listed], known: Iterable[Envelope] = (), *, bodies: bool = True
) -> list[Row]:
    """Read the rows that still wait, except for envelopes that the caller already has."""
    envelopes = {envelope.id: envelope for envelope in known}
    unknown = [row.key for row in listed if row.message_id not in envelopes]
    column = "envelope" if bodies else f"SUBSTR(envelope, 1, {TYPICAL_HEAD_BYTES})"
    found = {}
    for key, stored, time_ms in _select_waiting(using, f"id, {column}, published_ms", unknown):
        written = bytes(stored)
        if b"\n" not in written:  # an unusually long head
            written = b"".join(whole for (whole,) in _select_waiting(using, "envelope", [key]))
        if written:
            head, _, body = written.partition(b"\n")
            found[key] = Row(key, _read(head, body if bodies else b""), time_ms)
    return [
        found.get(row.key) or Row(row.key, envelopes[row.message_id], row.committed_ms)
        for row in listed
        if row.key in found or row.message_id in envelopes
    ]


def stored_times(using: str, keys: Iterable[int]) -> dict[int, int]:
    """Return the times of those rows that still wait, by key."""
    return {row[0]: row[1] for row in _select_waiting(using, "id, published_ms", keys)}


def set_commit_time(using: str, message_ids: Collection[str], time_ms: int) -> None:
    """Replace the time of the publish call with that of the commit."""
    for chunk in chunked(list(message_ids), MOST_AT_ONCE):
        sql = f"SELECT id FROM {_TABLE} WHERE message_id IN {_places(chunk)} AND published_ms <> %s"
        keys = [key for (key,) in select(using, sql, [*chunk, time_ms])]
        _update_waiting(using, keys, "published_ms = %s", [time_ms])


def keep_publish_time(using: str, keys: Iterable[int]) -> None:
    """Make provisional times final, so that no other sender waits for their dead publisher."""
    _update_waiting(using, keys, "published_ms = published_ms + 1", [])


def now_ms() -> int:
    """Return the local wall-clock time."""
    return time.time_ns() // 1_000_000


def commit_time_ms() -> int:
    """Return the time rounded up, so that it differs from the provisional time of any row."""
    return now_ms() + 1


def get_database_name(using: str) -> str:
    """Return what queues call a database."""
    if using not in _names:
        names = DatabaseName.objects.using(using)
        if not names.filter(pk=1).exists():
            # Unlike save(), this sends no signal. A project's receivers may publish.
            names.bulk_create([DatabaseName(pk=1, name=new_id())], ignore_conflicts=True)
        _names[using] = names.values_list("name", flat=True).get(pk=1)
    return _names[using]


_names: dict[str, str] = {}


def delete(using: str, rows: Iterable[Row]) -> None:
    """Delete rows that are done with."""
    keys = [row.key for row in rows]
    if keys and connections[using].vendor == "mysql":
        change(using, f"DELETE message FROM {_mysql_join(keys)}", keys)
    elif keys:
        change(using, f"DELETE FROM {_TABLE} WHERE id IN {_places(keys)}", keys)


def refuse(using: str, row: Row, reason: str) -> bool:
    """Mark a row as rejected. Return False if another sender has dealt with it already."""
    return _update_waiting(using, [row.key], "refused = %s", [reason]) > 0


def of_queue(using: str, queue: str) -> QuerySet[OutgoingMessage]:
    """Return the waiting and rejected rows of a queue."""
    # On MySQL, startswith is case-sensitive but equality is not.
    return OutgoingMessage.objects.using(using).filter(queue=queue, queue__startswith=queue)


def retry_rejected(using: str, queue: str) -> None:
    """Let messages wait again that were set aside."""
    of_queue(using, queue).exclude(refused="").update(refused="")


def delete_rejected(using: str, queue: str) -> int:
    """Delete rejected rows without sending model signals, and return how many."""
    return of_queue(using, queue).exclude(refused="")._raw_delete(using)


def existing(using: str, message_ids: Collection[str]) -> set[str]:
    """Return those of the messages that have rows."""
    rows = OutgoingMessage.objects.using(using).filter(message_id__in=message_ids)
    return set(rows.values_list("message_id", flat=True))


def key_of(group: str) -> str:
    """Return what stands for a group in an index."""
    return digest_of(group.encode(errors="surrogateescape"))


def digest_of(name: bytes) -> str:
    """Return a digest of a name that any database can compare."""
    return hashlib.blake2b(name, digest_size=16).hexdigest()


def select(using: str, sql: str, values: Sequence[Any]) -> Sequence[tuple[Any, ...]]:
    """Return the rows of a query."""
    with connections[using].cursor() as cursor:
        cursor.execute(sql, values)
        return list(cursor.fetchall())


def change(using: str, sql: str, values: Sequence[Any]) -> int:
    """Write, and return how many rows matched; as with the ORM, an error dooms the transaction."""
    with transaction.mark_for_rollback_on_error(using), connections[using].cursor() as cursor:
        cursor.execute(sql, values)
        return int(cursor.rowcount)


def _select_waiting(using: str, columns: str, keys: Iterable[int]) -> Iterator[tuple[Any, ...]]:
    for chunk in chunked(list(keys), MOST_AT_ONCE):
        sql = f"SELECT {columns} FROM {_TABLE} WHERE id IN {_places(chunk)} AND refused = ''"
        yield from select(using, sql, chunk)


def _update_waiting(using: str, keys: Iterable[int], assignment: str, values: list[Any]) -> int:
    count = 0
    for chunk in chunked(sorted(keys), MOST_AT_ONCE):
        if connections[using].vendor == "mysql":
            sql = f"UPDATE {_mysql_join(chunk)} SET {assignment} WHERE refused = ''"
            count += change(using, sql, [*chunk, *values])
        else:
            sql = f"UPDATE {_TABLE} SET {assignment} WHERE id IN {_places(chunk)} AND refused = ''"
            count += change(using, sql, [*values, *chunk])
    return count


def _mysql_join(keys: Sequence[int]) -> str:
    """Pick rows by key. With IN, MySQL scans a small table and waits for uncommitted rows."""
    wanted = " UNION ALL SELECT ".join(["%s AS id", *["%s"] * (len(keys) - 1)])
    table = f"{_TABLE} AS message FORCE INDEX (PRIMARY)"
    return f"(SELECT {wanted}) AS wanted STRAIGHT_JOIN {table} ON message.id = wanted.id"


def _places(values: Collection[object]) -> str:
    return f"({', '.join(['%s'] * len(values)) or 'NULL'})"


def _written(envelope: Envelope) -> bytes:
    head = [envelope.id, envelope.group, envelope.tier, envelope.topic, envelope.options]
    return json.dumps(head).encode() + b"\n" + envelope.body


def _read(head: bytes, body: bytes) -> Envelope:
    identifier, group, tier, topic, options = json.loads(head)
    return Envelope(identifier, group, tier, body, options and EnvelopeOptions(*options), topic)
