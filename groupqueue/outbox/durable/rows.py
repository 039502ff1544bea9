"""SQL queries for the kept rows of one queue in one database."""

# ruff: noqa: S608 - only internal names, integers and placeholders are interpolated

from __future__ import annotations

import json
from collections.abc import Collection, Sequence
from typing import Any, NamedTuple

from django.db import IntegrityError, connections, transaction
from django.db.models import QuerySet

from groupqueue import conf
from groupqueue.core.calls.common import chunked
from groupqueue.core.calls.durable import KeptEnvelope
from groupqueue.outbox import queries
from groupqueue.outbox.models import KeptCheckpoint, KeptMessage, OutgoingMessage
from groupqueue.outbox.queries import MAX_BATCH_ROWS, Row
from groupqueue.outbox.query_timeouts import query_timeout

_KEPT, _PENDING = KeptMessage._meta.db_table, OutgoingMessage._meta.db_table
_NUMBERS = ("place", "previous", "joins", "committed_ms", "due_ms")
_INSERT = (
    f"INSERT INTO {_KEPT} (message_id, group_key, size, envelope, queue_key, checked, changed_us,"
    f" group_name, {', '.join(_NUMBERS)}) SELECT message_id, group_key, size, envelope, %s, 0, 0,"
)
_RETURNING = "RETURNING message_id, group_key, size, envelope"
_MOVE_ONE = (
    f"WITH gone AS (DELETE FROM {_PENDING} WHERE id = %s {_RETURNING})"
    f" {_INSERT} %s, %s, %s, %s, %s, %s FROM gone"
)
_MOVE_MANY = (
    "WITH input AS (SELECT * FROM unnest(%s::bigint[], %s::text[],"
    f" {', '.join(['%s::bigint[]'] * len(_NUMBERS))}) AS input (key, name, {', '.join(_NUMBERS)})),"
    f" locked AS (SELECT id FROM {_PENDING} WHERE id = ANY(%s::bigint[]) FOR UPDATE SKIP LOCKED),"
    f" gone AS (DELETE FROM {_PENDING} WHERE id = ANY(ARRAY(SELECT key FROM input WHERE name NOT IN"
    f" (SELECT name FROM input WHERE key NOT IN (SELECT id FROM locked)))) {_RETURNING}, id)"
    f" {_INSERT} decode(name, 'hex'), {', '.join(_NUMBERS)} FROM gone JOIN input ON key = id"
    " ORDER BY place RETURNING message_id"
)


class Accepted(NamedTuple):
    """A pending row whose message a shard has stored. The times are on the server's clock."""

    row: Row
    position: int
    previous: int
    """The position of the group's preceding kept row, or 0."""
    committed_ms: int
    due_ms: int

    @property
    def group_name(self) -> bytes:
        """The group, as it is stored."""
        return self.row.envelope.group.encode(errors="surrogateescape")

    @property
    def numbers(self) -> tuple[int, ...]:
        """The values of the columns in `_NUMBERS`."""
        joins = _get_joins(self.position, self.due_ms, self.row.envelope.options)
        return self.position, self.previous, joins, self.committed_ms, self.due_ms


class Listed(NamedTuple):
    """A kept row without its envelope. Instances sort in the order in which to restore them."""

    joins: int
    key: int
    size: int


class Checkpoint(NamedTuple):
    """The number of the current check of all rows, and the token of each shard by its number."""

    number: int
    tokens: dict[str, str]


class KeptRows:
    """The kept rows of one queue in one database."""

    def __init__(self, queue: str, using: str) -> None:
        self.config = conf.get_config(queue)
        self.using = using
        self._queue_key = queries.get_digest(queue.encode())

    @property
    def database(self) -> str:
        """The name by which Redis knows the database."""
        return queries.get_database_name(self.using)

    # Sending --------------------------------------------------------------------------------

    def keep(self, accepted: Sequence[Accepted]) -> set[str]:
        """Move rows out of the outbox, and return their ids. No group is moved only in part.

        A group is left alone if another sender has moved any of its rows, or has extended it.
        """
        try:
            if connections[self.using].vendor != "postgresql":
                return self._keep_portable(accepted)
            if len(accepted) == 1:  # Planning the general statement costs more than running this.
                [item] = accepted
                values = [item.row.key, self._queue_key, item.group_name, *item.numbers]
                is_moved = queries.execute(self.using, _MOVE_ONE, values)
                return {item.row.envelope.id} if is_moved else set()
            columns = zip(
                *((item.row.key, item.group_name.hex(), *item.numbers) for item in accepted),
                strict=True,
            )
            arrays = list(map(queries.to_array, columns))
            moved = queries.select(self.using, _MOVE_MANY, [*arrays, arrays[0], self._queue_key])
        except IntegrityError:
            return set()
        return {message_id for (message_id,) in moved}

    def _keep_portable(self, accepted: Sequence[Accepted]) -> set[str]:
        using = self.using
        with query_timeout(connections[using]), transaction.atomic(using=using):
            locked = queries.lock_available(using, [item.row.key for item in accepted])
            skipped = {item.group_name for item in accepted if item.row.key not in locked}
            moved = [item for item in accepted if item.group_name not in skipped]
            KeptMessage.objects.using(using).bulk_create(map(self._build, moved))
            queries.delete(using, [item.row for item in moved])
        return {item.row.envelope.id for item in moved}

    def _build(self, item: Accepted) -> KeptMessage:
        envelope, data = item.row.envelope, queries.serialize(item.row.envelope)
        return KeptMessage(
            message_id=envelope.id,
            queue_key=self._queue_key,
            group_key=queries.get_group_key(envelope.group),
            group_name=item.group_name,
            size=len(data),
            envelope=data,
            **dict(zip(_NUMBERS, item.numbers, strict=True)),
        )

    # Restoring ------------------------------------------------------------------------------

    def get_tail(self, group: str) -> tuple[str, int] | None:
        """Return the id and position of a group's last row."""
        rows = self._of_groups([group]).order_by("-previous").values_list("message_id", "place")
        return next(iter(self._fetch(rows[:1])), None)

    def list_groups(self, groups: Collection[str], limit: int) -> list[Listed]:
        """Return up to `limit` of the groups' rows, in no particular order."""
        rows = self._of_groups(groups).values_list("joins", "id", "size")
        return [Listed(*row) for row in self._fetch(rows[:limit])]

    def list_group(self, group: str, upto: int, after: Listed | None, limit: int) -> list[Listed]:
        """Return a group's next rows, ignoring those whose position is above `upto`."""
        rows = self._of_groups([group]).filter(place__lte=upto)
        if after:
            rows = rows.filter(joins__gte=after.joins).exclude(joins=after.joins, id__lte=after.key)
        page = rows.order_by("joins", "id").values_list("joins", "id", "size")[:limit]
        return [Listed(*row) for row in self._fetch(page)]

    def read(self, listed: Sequence[Listed]) -> list[KeptEnvelope]:
        """Return the messages of the rows that still exist, in the same order."""
        condition, values = self._is_in("id", [row.key for row in listed], "bigint")
        sql = f"SELECT id, envelope, place, committed_ms, due_ms, dead FROM {_KEPT}"
        found = {
            key: KeptEnvelope._make(
                (queries.deserialize(bytes(data)), *numbers, bytes(dead or b""))
            )
            for key, data, *numbers, dead in self._select(f"{sql} WHERE {condition}", values)
        }
        return [found[row.key] for row in listed if row.key in found]

    # Finding messages -----------------------------------------------------------------------

    def find_pending(self, message_ids: Collection[str]) -> dict[str, int]:
        """Return the primary keys of the messages that are still in the outbox, by id."""
        condition, values = self._is_in("message_id", message_ids)
        return dict(
            self._select(f"SELECT message_id, id FROM {_PENDING} WHERE {condition}", values)
        )

    def find_groups(self, message_ids: Collection[str]) -> dict[str, str]:
        """Return the groups of the messages that are kept, by id."""
        condition, values = self._is_in("message_id", message_ids)
        rows = self._select(f"SELECT message_id, group_name FROM {_KEPT} WHERE {condition}", values)
        return {message_id: _decode(name) for message_id, name in rows}

    def is_live(self, message_id: str) -> bool:
        """Return whether a message is kept and isn't a dead letter."""
        rows = self._table.filter(message_id=message_id, dead=None)
        return bool(self._fetch(rows.values_list("id")[:1]))

    def list_ids(self, group: str) -> list[str]:
        """Return the ids of a group's pending and kept rows."""
        pending = queries.get_queue_rows(self.using, self.config.name)
        # A row that moves in the meantime is found by the second query.
        tables = pending.filter(group_key=queries.get_group_key(group)), self._of_groups([group])
        return [
            message_id
            for rows in tables
            for message_id in self._fetch(rows.values_list("message_id", flat=True))
        ]

    # Changing rows --------------------------------------------------------------------------

    def delete(self, message_ids: Collection[str]) -> None:
        """Delete the rows of finished messages."""
        if message_ids:
            condition, values = self._is_in("message_id", message_ids)
            queries.execute(self.using, f"DELETE FROM {_KEPT} WHERE {condition}", values)

    def update(self, message_id: str, time_us: int, **fields: Any) -> None:
        """Change a row, unless a later change has been applied."""
        rows = self._table.filter(message_id=message_id, changed_us__lt=time_us)
        with query_timeout(connections[self.using]):
            rows.update(changed_us=time_us, **fields)

    def replace_body(self, message_id: str, time_us: int, body: bytes) -> None:
        """Record an edited payload."""
        for data, _ in self._read_envelope(message_id):
            edited = queries.serialize(queries.deserialize(bytes(data))._replace(body=body))
            self.update(message_id, time_us, envelope=edited, size=len(edited))

    def reschedule(self, message_id: str, time_us: int, due_ms: int) -> None:
        """Record a new due time."""
        for data, position in self._read_envelope(message_id):
            options = queries.deserialize(bytes(data)).options
            # A message that is rescheduled into the past joins its group now.
            joins = _get_joins(position, max(due_ms, time_us // 1000), options)
            self.update(message_id, time_us, due_ms=due_ms, joins=joins)

    def check_access(self) -> None:
        """Raise a database error if the rows can't be changed. No lock is left in a transaction."""
        if connections[self.using].in_atomic_block:
            self._select(f"SELECT id FROM {_KEPT} WHERE id < 0", [])
        else:
            queries.execute(self.using, f"DELETE FROM {_KEPT} WHERE id < 0", [])

    def discard_page(self) -> bool:
        """Delete some of the rows, finished or not. Return False if there were none left."""
        rows = self._table.filter(queue_key=self._queue_key).values_list("message_id", flat=True)
        message_ids = self._fetch(rows[:MAX_BATCH_ROWS])
        self.delete(message_ids)
        return bool(message_ids)

    # Checking -------------------------------------------------------------------------------

    def get_checkpoint(self) -> Checkpoint:
        """Return the checkpoint, creating it on first use."""
        table = KeptCheckpoint.objects.using(self.using)
        rows = table.filter(queue_key=self._queue_key).values_list("number", "tokens")
        for number, tokens in self._fetch(rows):
            return Checkpoint(number, json.loads(tokens))
        with query_timeout(connections[self.using]):
            first = KeptCheckpoint(queue_key=self._queue_key, number=0, tokens="{}")
            table.bulk_create([first], ignore_conflicts=True)
        return Checkpoint(0, {})

    def save_checkpoint(self, old: Checkpoint, new: Checkpoint) -> bool:
        """Replace the checkpoint. Return False if another relay has changed it."""
        rows = KeptCheckpoint.objects.using(self.using).filter(
            queue_key=self._queue_key, number=old.number, tokens=json.dumps(old.tokens)
        )
        with query_timeout(connections[self.using]):
            return rows.update(number=new.number, tokens=json.dumps(new.tokens)) > 0

    def list_unchecked(
        self, number: int, after: tuple[int, int], upto: int | None
    ) -> list[tuple[int, int, str, str]]:
        """Return `(checked, key, id, group)` for the next rows that a check hasn't covered.

        Keys above `upto` are ignored.
        """
        limit = f" AND id <= {upto:d}" if upto else ""
        sql = (
            f"SELECT checked, id, message_id, group_name FROM {_KEPT} WHERE queue_key = %s"
            " AND checked >= %s AND checked < %s AND (checked, id) > (%s, %s)"
            f"{limit} ORDER BY checked, id LIMIT {MAX_BATCH_ROWS}"
        )
        rows = self._select(sql, [self._queue_key, after[0], number, *after])
        return [
            (checked, key, message_id, _decode(name)) for checked, key, message_id, name in rows
        ]

    def get_last_key(self) -> int | None:
        """Return the highest primary key of any queue's rows."""
        key: int | None = self._select(f"SELECT MAX(id) FROM {_KEPT}", [])[0][0]
        return key

    def mark_checked(self, number: int, keys: Collection[int]) -> None:
        """Record that a check has found these rows on their shards."""
        for chunk in chunked(list(keys), MAX_BATCH_ROWS):
            condition, values = self._is_in("id", chunk, "bigint")
            sql = f"UPDATE {_KEPT} SET checked = %s WHERE {condition}"
            queries.execute(self.using, sql, [number, *values])

    # Helpers --------------------------------------------------------------------------------

    @property
    def _table(self) -> QuerySet[KeptMessage]:
        return KeptMessage.objects.using(self.using)

    def _of_groups(self, groups: Collection[str]) -> QuerySet[KeptMessage]:
        keys = list(map(queries.get_group_key, groups))
        return self._table.filter(queue_key=self._queue_key, group_key__in=keys)

    def _read_envelope(self, message_id: str) -> Sequence[tuple[Any, ...]]:
        sql = f"SELECT envelope, place FROM {_KEPT} WHERE message_id = %s LIMIT 1"
        return self._select(sql, [message_id])

    def _fetch(self, rows: QuerySet[Any, Any]) -> list[Any]:
        # Raw SQL bypasses query caches, such as django-cacheops.
        sql, values = rows.query.get_compiler(self.using).as_sql()
        return [row[0] if len(row) == 1 else row for row in self._select(sql, values)]

    def _select(self, sql: str, values: Sequence[Any]) -> Sequence[Any]:
        return queries.select(self.using, sql, values)

    def _is_in(
        self, column: str, values: Collection[Any], kind: str = "text"
    ) -> tuple[str, list[Any]]:
        if connections[self.using].vendor == "postgresql":
            return f"{column} = ANY(%s::{kind}[])", [queries.to_array(values)]
        return f"{column} IN ({', '.join(['%s'] * len(values)) or 'NULL'})", list(values)


def _get_joins(position: int, due_ms: int, options: Any) -> int:
    return position if options and options.hold else max(position, due_ms * 1000)


def _decode(name: bytes | memoryview) -> str:
    return bytes(name).decode(errors="surrogateescape")
