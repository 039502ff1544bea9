"""Decide in the inbox that a `once` call of a durable queue is superseded or cancelled.

A loss can return calls in another order, and a stalled worker can act on the old order at any time.
The database therefore decides each merge, by one rule: *a call is only superseded by a call that
has no record at that moment*. Calls can't supersede each other in a cycle, because the last one to
get a record would have needed a survivor without one.

Cancelling a survivor would discard the calls that it has superseded. A call therefore has a *role*,
which is written once: either a merge makes it a survivor, or `cancel()` withdraws it from merging.
The role is an extra record, whose id is derived from the call's.

The unique index of the records enforces these rules, whatever the isolation level.
"""

# ruff: noqa: S608 - only table names and placeholders are interpolated

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterator, Mapping
from typing import NamedTuple

from django.db import OperationalError, connections, transaction

from groupqueue.core.database_errors import ErrorKind, classify, is_serialization_failure
from groupqueue.database.query_timeouts import TIMEOUT_SECONDS, query_timeout
from groupqueue.outbox import queries, sql
from groupqueue.outbox.inbox.queries import (
    LOCK_WAIT_MS,
    MAX_ROWS_PER_QUERY,
    SUPERSEDED,
    limit_idle_time,
)
from groupqueue.outbox.inbox.transaction import autocommit
from groupqueue.outbox.models import InboxRecord

SQLITE_WAIT_MS = 3
"""The dispatcher waits this long for each group, and starts no other call meanwhile."""
_RESERVED = "reserved"
"""The ending of a record that only serves as a lock, and is deleted before the commit."""
_CANCELLED = "cancelled"
# The endings of a role.
_SURVIVOR = "survivor"
_WITHDRAWN = "withdrawn"


class Locked(Exception):
    """Another transaction is writing one of the records or, on SQLite, anything at all."""


class Inbox(NamedTuple):
    """Where the records of one group's messages are stored."""

    using: str
    queue: str
    group: str


def supersede(
    inbox: Inbox, survivor_id: str, replaced_ids: Collection[str], earlier_ids: Collection[str] = ()
) -> bool:
    """Record that a call replaces others, and return whether it may.

    It may not if it has a record or has been withdrawn, or if one of the others has ended.
    `earlier_ids` have already been replaced, so they are recorded too, but have no say.

    Raises:
        Locked: If that can't be decided without waiting.
    """
    wanted = dict.fromkeys(replaced_ids, SUPERSEDED)
    wanted |= {survivor_id: _RESERVED, _get_role_id(survivor_id): _SURVIVOR}
    endings = dict.fromkeys(earlier_ids, SUPERSEDED) | wanted
    using = inbox.using
    with autocommit(using), _limit_sqlite_wait(using), _transaction(inbox, endings):
        stored = _insert_missing(inbox, endings, survivor_id.encode())
        if any(stored.get(message_id) != ending for message_id, ending in wanted.items()):
            transaction.set_rollback(True, using=using)
            return False
        condition, values = _has_id(inbox, [survivor_id])
        start = sql.delete_from(using, InboxRecord, "gq_inbox_message")
        sql.execute(using, f"{start} WHERE {condition}", values, settings={})
    return True


def withdraw(inbox: Inbox, message_id: str) -> bool:
    """Keep a call from superseding others, and return False if it already has.

    Raises:
        Locked: If that can't be decided without waiting.
    """
    return _insert_one(inbox, _get_role_id(message_id), _WITHDRAWN) == _WITHDRAWN


def is_withdrawn(inbox: Inbox, message_id: str) -> bool:
    """Return whether `withdraw` has succeeded for a call."""
    rows = sql.select(inbox.using, *_select_endings(inbox, [_get_role_id(message_id)]))
    return any(ending == _WITHDRAWN for _id, ending in rows)


def cancel(inbox: Inbox, message_id: str, error: bytes) -> bool:
    """Keep a call from committing, and return False if it already has.

    `error` is the result of `encode_error`, with which any later delivery ends.

    Raises:
        Locked: If that can't be decided without waiting.
    """
    return _insert_one(inbox, message_id, _CANCELLED, error) is not None


def is_cancellable(inbox: Inbox, message_id: str) -> bool:
    """Return whether a call has so far neither ended in another way nor superseded others."""
    query, values = _select_endings(inbox, [message_id, _get_role_id(message_id)])
    endings = {ending for _id, ending in sql.select(inbox.using, query, values)}
    return endings <= {_CANCELLED, _WITHDRAWN}


def _get_role_id(message_id: str) -> str:
    return queries.get_digest(f"role of {message_id}".encode())


def _insert_one(
    inbox: Inbox, message_id: str, ending: str, error: bytes | None = None
) -> str | None:
    """Insert a record unless it exists, and return its ending, which is None for a commit."""
    with autocommit(inbox.using), _transaction(inbox, [message_id]):
        # If an existing record has just been pruned, it counts as a commit.
        return _insert_missing(inbox, {message_id: ending}, error).get(message_id)


@contextlib.contextmanager
def _transaction(inbox: Inbox, message_ids: Collection[str]) -> Iterator[None]:
    """Run a block that inserts these records. Raise Locked instead of waiting long for one."""
    using = inbox.using
    connection = connections[using]
    is_outermost = not connection.in_atomic_block
    try:
        if connection.vendor == "mysql":  # It has no lock timeout for a single transaction.
            query, values = _select_endings(inbox, message_ids)
            sql.select(using, f"{query} FOR UPDATE NOWAIT", values)
        with query_timeout(connection), transaction.atomic(using=using):
            if connection.vendor == "postgresql" and is_outermost:
                settings = {**sql.INDEXED, "lock_timeout": f"{LOCK_WAIT_MS}ms"}
                calls = [f"set_config('{name}', '{text}', true)" for name, text in settings.items()]
                columns = ", ".join([*calls, limit_idle_time(TIMEOUT_SECONDS)])
                sql.select(using, f"SELECT {columns}", settings={})
            yield
    except OperationalError as error:
        is_locked = classify(error) is ErrorKind.LOCK_TIMEOUT or "database is locked" in str(error)
        # Under REPEATABLE READ, an insert also fails if the other transaction has just committed.
        if is_locked or is_serialization_failure(error):
            raise Locked(str(error)) from error
        raise


@contextlib.contextmanager
def _limit_sqlite_wait(using: str) -> Iterator[None]:
    """Wait only briefly for SQLite's write lock, which a `once` call holds while it runs."""
    if connections[using].vendor != "sqlite":
        yield
        return
    [(usual_ms,)] = sql.select(using, "PRAGMA busy_timeout")
    session = connections[using].connection
    session.execute(f"PRAGMA busy_timeout = {SQLITE_WAIT_MS}")
    try:
        yield
    finally:
        session.execute(f"PRAGMA busy_timeout = {usual_ms}")


def _insert_missing(
    inbox: Inbox, endings: Mapping[str, str], error: bytes | None = None
) -> dict[str, str | None]:
    """Insert the records that don't exist yet, and return the endings of all of them, by id."""
    fields = {
        "queue_key": queries.get_queue_key(inbox.queue),
        "group_name": inbox.group.encode(errors="surrogateescape"),
        "seen_ms": queries.now_ms(),
    }
    # Inserting in order of id keeps two of these transactions from deadlocking.
    records = [
        InboxRecord(message_id=message_id, ending=ending, error=error, **fields)
        for message_id, ending in sorted(endings.items())
    ]
    manager = InboxRecord.objects.using(inbox.using)
    manager.bulk_create(records, batch_size=MAX_ROWS_PER_QUERY, ignore_conflicts=True)
    return dict(sql.select(inbox.using, *_select_endings(inbox, endings), settings={}))


def _select_endings(inbox: Inbox, message_ids: Collection[str]) -> sql.Fragment:
    table = sql.scan(inbox.using, InboxRecord, "gq_inbox_message")
    condition, values = _has_id(inbox, message_ids)
    return f"SELECT message_id, ending FROM {table} WHERE {condition}", values


def _has_id(inbox: Inbox, message_ids: Collection[str]) -> sql.Fragment:
    condition, values = sql.is_in(inbox.using, "message_id", message_ids)
    return f"queue_key = %s AND {condition}", [queries.get_queue_key(inbox.queue), *values]
