"""SQL queries for the kept rows of one queue in one database.

A row is *pending* while it is in the outbox table. Once a shard has stored its message, it moves to
the `KeptMessage` table, whose model describes the columns. Names such as "gq_kept_joins" are the
indexes that the statements must use; see outbox/sql.py.

A group's rows are restored in the order of `joins`, normally the time in microseconds at which the
message joins its group. `place` is the *position* that the shard gave the message. `checked` is the
number of the relay's last *check* that found the message in Redis; see checking.py.
"""

# ruff: noqa: S608 - only internal names, integers and placeholders are interpolated

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from django.db import IntegrityError, connections, transaction

from groupqueue import conf
from groupqueue.core.calls.durable import KeptEnvelope
from groupqueue.core.messages import EnvelopeOptions
from groupqueue.database.query_timeouts import query_timeout
from groupqueue.outbox import pending_rows, queries, sql
from groupqueue.outbox.models import KeptMessage, OutgoingMessage
from groupqueue.outbox.pending_rows import Tail
from groupqueue.outbox.queries import MAX_BATCH_ROWS, Row

MAX_KEY = 2**63 - 1
NEVER_CHECKED = 0
"""The `checked` column of a new row."""
REDRIVEN_JOINS = -(2**53)
"""Added to a redriven message's order, so that `joins` sorts it ahead of all other messages."""

_KEPT = KeptMessage._meta.db_table
_PENDING = OutgoingMessage._meta.db_table

_IN_ID_ORDER = {**sql.INDEXED, "enable_bitmapscan": "off"}
"""Makes PostgreSQL lock rows in the order of their message ids, so that writers don't deadlock."""

# The PostgreSQL statements that move rows. Their parameters include the values of these columns.
_NUMBERS = ("place", "previous", "joins", "committed_ms", "due_ms")
_INSERT = (
    f"INSERT INTO {_KEPT} (message_id, group_key, size, envelope, queue_key, checked, changed_us,"
    f" group_name, {', '.join(_NUMBERS)}) SELECT message_id, group_key, size, envelope, %s, 0, 0,"
)
_RETURNING = "RETURNING message_id, group_key, size, envelope"
# Parameters: the pending row's key, the queue key, the group name, and each of `_NUMBERS`.
_MOVE_ONE = (
    f"WITH gone AS (DELETE FROM {_PENDING} WHERE id = %s {_RETURNING})"
    f" {_INSERT} %s, %s, %s, %s, %s, %s FROM gone"
)
# Parameters: arrays of the keys, the group names in hex, each of `_NUMBERS`, and the keys again;
# then the queue key. The statement has these steps:
#   input   turns the arrays into rows
#   locked  locks the pending rows that still exist, skipping those that another sender has locked
#   gone    deletes the pending rows of each group whose rows are all in `locked`
# It then inserts the deleted rows as kept rows.
_MOVE_MANY = (
    "WITH input AS (SELECT * FROM unnest(%s::bigint[], %s::text[],"
    f" {', '.join(['%s::bigint[]'] * len(_NUMBERS))}) AS input (key, name, {', '.join(_NUMBERS)})),"
    f" locked AS (SELECT id FROM {_PENDING} WHERE id = ANY(%s::bigint[]) FOR UPDATE SKIP LOCKED),"
    f" gone AS (DELETE FROM {_PENDING} WHERE id = ANY(ARRAY(SELECT key FROM input WHERE name NOT IN"
    f" (SELECT name FROM input WHERE key NOT IN (SELECT id FROM locked)))) {_RETURNING}, id)"
    f" {_INSERT} decode(name, 'hex'), {', '.join(_NUMBERS)} FROM gone JOIN input ON key = id"
    " ORDER BY place RETURNING message_id"
)
# Parameters: arrays of all ids, of the superseded ids, and of their survivors' ids.
_DELETE_SUPERSEDED = (
    f"WITH locked AS (SELECT message_id FROM {_KEPT} WHERE message_id = ANY(%s::text[])"
    " ORDER BY message_id FOR UPDATE),"
    f" gone AS (DELETE FROM {_KEPT} WHERE message_id = ANY(ARRAY(SELECT superseded"
    " FROM unnest(%s::text[], %s::text[]) AS input (superseded, survivor)"
    " WHERE survivor IN (SELECT message_id FROM locked)))) SELECT message_id FROM locked"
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
    position: int
    message_id: str


class GroupFailure(NamedTuple):
    """Says that a group's head has failed, and its messages at that time must be dead-lettered."""

    time_us: int
    head_id: str


class CheckCursor(NamedTuple):
    """A place in the order of checking: by the `checked` column and then by primary key."""

    checked: int
    key: int


BEFORE_ALL_ROWS = CheckCursor(NEVER_CHECKED, key=0)


class Unchecked(NamedTuple):
    """A kept row that the relay has yet to look for on its shard."""

    checked: int
    """The number of the last check that found the row, or NEVER_CHECKED."""
    key: int
    message_id: str
    group: str

    @property
    def cursor(self) -> CheckCursor:
        """The place from which to list the rows after this one."""
        return CheckCursor(self.checked, self.key)


class _FullRow(NamedTuple):
    """The columns that restoring a message needs. The field names are used in the query."""

    envelope: bytes | memoryview
    joins: int
    """The time at which the message joins its group or the dead letters, in microseconds."""
    changed_us: int
    dead: bytes | memoryview | None
    place: int
    """The position that the shard gave the message."""
    committed_ms: int
    due_ms: int


class _GroupCursor(NamedTuple):
    """A place among a group's rows, which are ordered by `joins` and then by primary key."""

    joins: int
    key: int


class KeptRows:
    """The kept rows of one queue in one database."""

    def __init__(self, queue: str, using: str) -> None:
        self.config = conf.get_config(queue)
        self.using = using
        self.queue_key = queries.get_queue_key(queue)

    @property
    def database(self) -> str:
        """The name by which Redis knows the database."""
        return queries.get_database_name(self.using)

    # Sending --------------------------------------------------------------------------------

    def keep(self, accepted: Sequence[Accepted]) -> set[str]:
        """Move rows out of the outbox, and return their ids. No group is moved only in part.

        A group is left alone if another sender has moved any of its rows, or has extended it.
        If a crash of the database undoes the move, the rows are sent again, which has no effect.
        """
        try:
            if connections[self.using].vendor != "postgresql":
                return self._keep_portable(accepted)
            if len(accepted) == 1:  # Planning the general statement costs more than running this.
                return self._keep_one(accepted[0])
            return self._keep_many(accepted)
        except IntegrityError:  # Another sender has appended to the same tail: `previous` is taken.
            return set()

    def _keep_one(self, item: Accepted) -> set[str]:
        values = [item.row.key, self.queue_key, item.group_name, *item.numbers]
        is_moved = sql.execute(self.using, _MOVE_ONE, values, sql.UNFLUSHED)
        return {item.row.envelope.id} if is_moved else set()

    def _keep_many(self, accepted: Sequence[Accepted]) -> set[str]:
        keys = sql.to_array(item.row.key for item in accepted)
        group_names = sql.to_array(item.group_name.hex() for item in accepted)
        numbers_by_row = [item.numbers for item in accepted]
        number_columns = [sql.to_array(column) for column in zip(*numbers_by_row, strict=True)]
        values = [keys, group_names, *number_columns, keys, self.queue_key]
        moved = sql.select(self.using, _MOVE_MANY, values, sql.UNFLUSHED)
        return {message_id for (message_id,) in moved}

    def _keep_portable(self, accepted: Sequence[Accepted]) -> set[str]:
        """Move rows on MySQL or SQLite, except in groups that have a locked or missing row."""
        using = self.using
        with query_timeout(connections[using]), transaction.atomic(using=using):
            locked = queries.lock_available(using, [item.row.key for item in accepted])
            skipped = {item.group_name for item in accepted if item.row.key not in locked}
            moved = [item for item in accepted if item.group_name not in skipped]
            kept = [self._build(item) for item in moved]
            batch_size = queries.get_insert_size(using, kept)
            KeptMessage.objects.using(using).bulk_create(kept, batch_size=batch_size)
            queries.delete(using, [item.row for item in moved])
        return {item.row.envelope.id for item in moved}

    def _build(self, item: Accepted) -> KeptMessage:
        envelope = item.row.envelope
        data = queries.serialize(envelope)
        return KeptMessage(
            message_id=envelope.id,
            queue_key=self.queue_key,
            group_key=queries.get_group_key(envelope.group),
            group_name=item.group_name,
            size=len(data),
            envelope=data,
            **dict(zip(_NUMBERS, item.numbers, strict=True)),
        )

    # Restoring ------------------------------------------------------------------------------

    def get_tails(self, groups: Collection[str]) -> dict[str, Tail]:
        """Return the last row of each group that has any."""
        if not groups:
            return {}
        by_key = {queries.get_group_key(group): group for group in groups}
        tails = pending_rows.read_tails(self.using, self.config.name, by_key)
        return {by_key[key]: tail for key, tail in tails.items()}

    def confirm_lost(self, message_ids: Collection[str]) -> dict[str, str]:
        """Given the messages that a shard lacks, return the groups of the lost ones, by id.

        A shard also lacks a message that has finished since its row was read. But it only forgets
        that id after the row has been deleted, so a message that still has a row was lost.
        """
        return self.find_groups(message_ids) if message_ids else {}

    def list_groups(self, groups: Collection[str], limit: int) -> list[Listed]:
        """Return up to `limit` of the groups' rows, in no particular order."""
        group_keys = [queries.get_group_key(group) for group in groups]
        condition, keys = sql.is_in(self.using, "group_key", group_keys)
        rest = f"{condition} AND queue_key = %s ORDER BY group_key LIMIT {limit:d}"
        rows = self._select(
            "joins, id, size, place, message_id", "gq_kept_joins", rest, [*keys, self.queue_key]
        )
        return [Listed(*row) for row in rows]

    def list_group(self, group: str, after: Listed | None, limit: int) -> list[Listed]:
        """Return a group's next rows, in the order in which to restore them."""
        cursor = _GroupCursor(after.joins, after.key) if after else None
        rows = self._select_group_page(group, "size, place, message_id", cursor, limit)
        return [Listed(*row) for row in rows]

    def read(
        self, listed: Sequence[Listed], failures: Mapping[str, GroupFailure]
    ) -> list[KeptEnvelope]:
        """Return the messages of the rows that still exist, in the same order.

        `failures` has the groups that were being dead-lettered. Their messages get the failed
        head's id, so that the shard resumes dead-lettering them.
        """
        keys = [row.key for row in listed]
        table, condition, values = sql.by_keys(self.using, KeptMessage, keys, "gq_kept_message")
        columns = ", ".join(_FullRow._fields)
        # ORDER BY makes the planner use the primary key, rather than another index that has `id`.
        query = f"SELECT {columns} FROM {table} WHERE {condition} ORDER BY id"
        found = {}
        for record in sql.select(self.using, query, values):
            kept = _FullRow(*record)
            envelope = queries.deserialize(bytes(kept.envelope))
            failure = failures.get(envelope.group)
            failed_head = ""
            # A group's failure doesn't affect a message that joined it, or was redriven, later.
            if failure and max(kept.joins, kept.changed_us) <= failure.time_us:
                failed_head = failure.head_id
            found[envelope.id] = KeptEnvelope(
                envelope,
                position=kept.place,
                committed_ms=kept.committed_ms,
                due_ms=kept.due_ms,
                dead=bytes(kept.dead or b""),
                failed_head=failed_head,
                order=_get_order(kept.joins),
            )
        # If a crash of the database has undone a listed row, its key may now be another message's.
        return [found[row.message_id] for row in listed if row.message_id in found]

    # Finding messages -----------------------------------------------------------------------

    def find_pending(self, message_ids: Collection[str]) -> dict[str, int]:
        """Return the primary keys of the messages that are still in the outbox, by id."""
        return dict(queries.find(self.using, message_ids, "message_id, id"))

    def find_groups(self, message_ids: Collection[str]) -> dict[str, str]:
        """Return the groups of the messages that are kept, by id."""
        rows = self.find(message_ids, "message_id, group_name")
        return {message_id: _decode(name) for message_id, name in rows}

    def find_due_ms(self, message_id: str) -> int | None:
        """Return a kept message's due time, unless it has none or is a dead letter."""
        for due_ms, is_live in self.find([message_id], "due_ms, dead IS NULL"):
            if due_ms and is_live:
                return int(due_ms)
        return None

    def find(self, message_ids: Collection[str], columns: str) -> list[Any]:
        """Read rows by the ids of their messages, whatever their queue."""
        condition, values = sql.is_in(self.using, "message_id", message_ids)
        return self._select(columns, "gq_kept_message", condition, values)

    def list_ids(self, group: str) -> list[str]:
        """Return the ids of a group's pending and kept rows."""
        ids: list[str] = []
        group_key = queries.get_group_key(group)
        # Read the pending rows first, so that a row that is kept in the meantime isn't missed.
        for pending_page in pending_rows.iterate_pages(self.using, self.config.name, group_key):
            ids.extend(row.message_id for row in pending_page)
        for kept_page in self._iterate_group(group, "message_id"):
            ids.extend(message_id for _joins, _key, message_id in kept_page)
        return ids

    def iterate_queued_ids(self, group: str, now_ms: int) -> Iterator[list[str]]:
        """Yield pages of a group's ids, without dead letters and messages that join it later."""
        for page in self._iterate_group(group, "message_id, dead IS NULL"):
            yield [
                message_id
                for joins_us, _key, message_id, is_live in page
                if is_live and joins_us // 1000 <= now_ms
            ]

    def list_unchecked(
        self, number: int, after: CheckCursor, limit: int = MAX_BATCH_ROWS
    ) -> list[Unchecked]:
        """Return the next rows whose last check was before the check with this number."""
        columns = "checked, id, message_id, group_name"
        rows = sql.select(self.using, *self.select_unchecked(columns, number, after, limit))
        return [
            Unchecked(checked, key, message_id, _decode(group))
            for checked, key, message_id, group in rows
        ]

    def select_unchecked(
        self, columns: str, number: int, after: CheckCursor, limit: int
    ) -> sql.Fragment:
        """Return a query for the rows of `list_unchecked`."""
        is_after = sql.is_after(self.using, "checked", after.checked, after.key)
        query = (
            f"SELECT {columns} FROM {sql.scan(self.using, KeptMessage, 'gq_kept_checked')}"
            f" WHERE queue_key = %s AND {is_after}"
            f" AND checked < {number:d} ORDER BY checked, id LIMIT {limit:d}"
        )
        return query, [self.queue_key]

    def list_all(self, after: CheckCursor, limit: int = MAX_BATCH_ROWS) -> list[Unchecked]:
        """Return the next rows in the order of checking, whether or not they have been checked."""
        return self.list_unchecked(MAX_KEY, after, limit)  # No check has a number this high.

    def exist(self) -> bool:
        """Return whether the queue has any kept rows."""
        return bool(self.list_all(BEFORE_ALL_ROWS, limit=1))

    # Changing rows --------------------------------------------------------------------------

    def delete(self, message_ids: Collection[str]) -> None:
        """Delete finished rows. The commit is flushed, because Redis then forgets their ids."""
        if message_ids:
            condition, values = sql.is_in(self.using, "message_id", message_ids)
            start = sql.delete_from(self.using, KeptMessage, "gq_kept_message")
            sql.execute(self.using, f"{start} WHERE {condition}", values, _IN_ID_ORDER)

    def delete_superseded(self, survivors: Mapping[str, str]) -> set[str]:
        """Delete the rows of the tasks whose survivors have rows, and return the ids of the others.

        After a loss, two calls can each be reported as the other's survivor. Locking the survivor's
        row ensures that one of the two rows remains.
        """
        if not survivors:
            return set()
        ids = {*survivors, *survivors.values()}
        connection = connections[self.using]
        if connection.vendor == "postgresql":
            arrays = [sql.to_array(column) for column in (ids, survivors, survivors.values())]
            locked = {row[0] for row in sql.select(self.using, _DELETE_SUPERSEDED, arrays)}
        else:
            with query_timeout(connection), transaction.atomic(using=self.using):
                locked = self._lock_portable(ids)
                self.delete([key for key, survivor in survivors.items() if survivor in locked])
        return {key for key in locked & survivors.keys() if survivors[key] not in locked}

    def update(self, message_id: str, time_us: int, **fields: Any) -> None:
        """Change a row, unless a later change has been applied."""
        self._update([message_id], f" AND changed_us < {time_us:d}", changed_us=time_us, **fields)

    def replace_body(self, message_id: str, time_us: int, body: bytes) -> None:
        """Record an edited payload."""
        for (data,) in self.find([message_id], "envelope"):
            envelope = queries.deserialize(bytes(data))
            edited = queries.serialize(envelope._replace(body=body))
            self.update(message_id, time_us, envelope=edited, size=len(edited))

    def reschedule(self, message_id: str, time_us: int, due_ms: int) -> None:
        """Record a new due time."""
        for data, position in self.find([message_id], "envelope, place"):
            options = queries.deserialize(bytes(data)).options
            # A message that is rescheduled into the past joins its group now.
            joins = _get_joins(position, max(due_ms, time_us // 1000), options)
            self.update(message_id, time_us, due_ms=due_ms, joins=joins)

    def mark_checked(self, number: int, message_ids: Collection[str]) -> None:
        """Record that a check has found these rows on their shards."""
        if message_ids:
            self._update(message_ids, "", checked=number)

    def check_access(self) -> None:
        """Raise a database error if the rows can't be changed."""
        if connections[self.using].in_atomic_block:
            # Only read, because a write would hold a lock until the caller's transaction ends.
            query = f"SELECT id FROM {_KEPT} WHERE 1 = 0"
        else:
            query = f"DELETE FROM {_KEPT} WHERE 1 = 0"
        sql.execute(self.using, query, settings={})

    # Helpers --------------------------------------------------------------------------------

    def _lock_portable(self, message_ids: Collection[str]) -> set[str]:
        """Lock rows on MySQL or SQLite, and return the ids of those that exist."""
        condition, values = sql.is_in(self.using, "message_id", message_ids)
        if connections[self.using].vendor == "mysql":
            condition += " FOR UPDATE"
        else:
            queries.check_access(self.using)  # This write takes SQLite's lock.
        rows = self._select("message_id", "gq_kept_message", condition, values)
        return {message_id for (message_id,) in rows}

    def _iterate_group(self, group: str, columns: str) -> Iterator[list[Any]]:
        """Yield pages of a group's rows. Each row has `joins` and `id`, followed by `columns`."""
        after = None
        while page := self._select_group_page(group, columns, after, MAX_BATCH_ROWS):
            yield page
            if len(page) < MAX_BATCH_ROWS:
                return
            last_joins, last_key, *_ = page[-1]
            after = _GroupCursor(last_joins, last_key)

    def _select_group_page(
        self, group: str, columns: str, after: _GroupCursor | None, limit: int
    ) -> list[Any]:
        """Return a group's next rows. Each row has `joins` and `id`, followed by `columns`."""
        start = ""
        if after:
            start = " AND " + sql.is_after(self.using, "joins", after.joins, after.key)
        rest = f"group_key = %s AND queue_key = %s{start} ORDER BY joins, id LIMIT {limit:d}"
        values = [queries.get_group_key(group), self.queue_key]
        return self._select(f"joins, id, {columns}", "gq_kept_joins", rest, values)

    def _select(self, columns: str, index: str, rest: str, values: Sequence[Any]) -> list[Any]:
        table = sql.scan(self.using, KeptMessage, index)
        return sql.select(self.using, f"SELECT {columns} FROM {table} WHERE {rest}", values)

    def _update(self, message_ids: Collection[str], condition: str, **fields: Any) -> None:
        matches, values = sql.is_in(self.using, "message_id", message_ids)
        table = sql.scan(self.using, KeptMessage, "gq_kept_message")
        assignments = ", ".join(f"{name} = %s" for name in fields)
        query = f"UPDATE {table} SET {assignments} WHERE {matches}{condition}"
        sql.execute(self.using, query, [*fields.values(), *values], _IN_ID_ORDER)


def _get_joins(position: int, due_ms: int, options: EnvelopeOptions | None) -> int:
    """Return when a message joins its group. Like a position, this is a time in microseconds."""
    if options and options.hold:  # A holding message joins at once, and waits inside its group.
        return position
    return max(position, due_ms * 1000)


def _get_order(joins: int) -> int:
    """Return a redriven message's order, or 0. Earlier releases stored only a negated time."""
    return joins - REDRIVEN_JOINS if joins < REDRIVEN_JOINS // 2 else 0


def _decode(name: bytes | memoryview) -> str:
    return bytes(name).decode(errors="surrogateescape")
