"""Store the facts about a durable queue that aren't messages.

Each has a name, which starts with a letter for its kind, and a JSON value.
"""

# ruff: noqa: S608 - only internal names, integers and placeholders are interpolated

from __future__ import annotations

import json
from collections.abc import Collection, Iterator, Mapping
from typing import Any, NotRequired, TypedDict

from django.db import connections, transaction

from groupqueue.core.calls.common import chunked
from groupqueue.database.query_timeouts import query_timeout
from groupqueue.outbox import queries, sql
from groupqueue.outbox.models import QueueState

# These kinds are followed by a group. The scripts use the same letters.
PAUSE = b"P"
GROUP_RATE = b"R"
GROUP_FAILURE = b"G"
# These kinds are followed by a shard number.
STOP = b"S"
TOPIC_PAUSES = b"N"
QUEUE_RATE = b"Q"
MIRROR_TOKEN = b"T"
# These are complete names.
PROVENANCE = b"O"
RELAYED_AT = b"H"  # The time of a relay's last heartbeat, in epoch milliseconds.
CONFLICT_AT = b"C"  # When relays were last found to use different Redis servers or prefixes.

# The kinds that mirror a queue's controls; see controls.py.
GROUP_KINDS = (PAUSE, GROUP_RATE)
SHARD_KINDS = (STOP, TOPIC_PAUSES, QUEUE_RATE, MIRROR_TOKEN)
CONTROLS = (*GROUP_KINDS, STOP, TOPIC_PAUSES, QUEUE_RATE)

_INDEX = "gq_state_name"


class Provenance(TypedDict):
    """The value of PROVENANCE; see provenances.py. A dict, because `replace` compares its JSON."""

    redis: str
    """A digest of the configured Redis and key prefix."""
    database: str
    """A digest of what the database server says about itself."""
    inherited: NotRequired[list[int]]
    """The fields of `provenances.Inherited`, if the database has been found to be a copy."""


def get_name(kind: bytes, subject: str | int) -> bytes:
    """Return the name of a fact about a group or shard."""
    return kind + str(subject).encode(errors="surrogateescape")


def get_kind(name: bytes) -> bytes:
    """Return the letter that says what kind of fact a name refers to."""
    return name[:1]


def get_subject(name: bytes) -> str:
    """Return the group that a name refers to."""
    return name[1:].decode(errors="surrogateescape")


def read(using: str, queue: str, names: Collection[bytes]) -> dict[bytes, Any]:
    """Return the values of those names that exist, as of one moment."""
    rows = sql.select(using, *select_names(using, queue, names, "name, value"))
    return {bytes(name): json.loads(value) for name, value in rows}


def read_pages(using: str, queue: str) -> Iterator[dict[bytes, Any]]:
    """Yield all of a queue's names and values, a page at a time."""
    queue_key = queries.get_queue_key(queue)
    limit = queries.MAX_BATCH_ROWS
    # No index starts with the queue, so scan all queues' rows. A page may therefore be empty.
    query = (
        f"SELECT id, queue_key, name, value FROM {sql.scan(using, QueueState, sql.PRIMARY)}"
        f" WHERE id > %s ORDER BY id LIMIT {limit:d}"
    )
    last_id = 0
    while True:
        rows = sql.select(using, query, [last_id])
        page = {}
        for row_id, row_queue_key, name, value in rows:
            last_id = row_id
            if row_queue_key == queue_key:
                page[bytes(name)] = json.loads(value)
        yield page
        if len(rows) < limit:
            return


def write(using: str, queue: str, values: Mapping[bytes, Any]) -> None:
    """Set values, and delete the names whose value is None."""
    for names in chunked(list(values), queries.MAX_BATCH_ROWS):
        with query_timeout(connections[using]), transaction.atomic(using=using):
            condition, keys = _is_named(using, queue, names)
            delete = sql.delete_from(using, QueueState, _INDEX)
            sql.execute(using, f"{delete} WHERE {condition}", keys)
            new_values = {name: values[name] for name in names if values[name] is not None}
            add(using, queue, new_values)


def clear(using: str, queue: str, keep: Collection[bytes] = ()) -> None:
    """Delete all of a queue's names, except those in `keep`."""
    for page in read_pages(using, queue):
        write(using, queue, {name: None for name in page if name not in keep})


def add(using: str, queue: str, values: Mapping[bytes, Any]) -> None:
    """Set the values of those names that don't exist yet."""
    queries.track_test_rows(using, queue)
    queue_key = queries.get_queue_key(queue)
    rows = [
        QueueState(
            queue_key=queue_key,
            name_key=queries.get_digest(name),
            name=name,
            value=json.dumps(value),
        )
        for name, value in values.items()
    ]
    with query_timeout(connections[using]):
        QueueState.objects.using(using).bulk_create(rows, ignore_conflicts=True)


def replace(using: str, queue: str, name: bytes, old: Any, new: Any) -> bool:
    """Change a value from `old`, and return whether that worked. None means a missing name."""
    if old is None:
        add(using, queue, {name: new})
        return bool(read(using, queue, [name]).get(name) == new)
    condition, keys = _is_named(using, queue, [name])
    if new is None:
        query = f"{sql.delete_from(using, QueueState, _INDEX)} WHERE {condition} AND value = %s"
        return sql.execute(using, query, [*keys, json.dumps(old)]) > 0
    table = sql.scan(using, QueueState, _INDEX)
    query = f"UPDATE {table} SET value = %s WHERE {condition} AND value = %s"
    return sql.execute(using, query, [json.dumps(new), *keys, json.dumps(old)]) > 0


def select_names(using: str, queue: str, names: Collection[bytes], columns: str) -> sql.Fragment:
    """Return a query for the rows with these names."""
    condition, values = _is_named(using, queue, names)
    return f"SELECT {columns} FROM {sql.scan(using, QueueState, _INDEX)} WHERE {condition}", values


def _is_named(using: str, queue: str, names: Collection[bytes]) -> sql.Fragment:
    condition, keys = sql.is_in(using, "name_key", [queries.get_digest(name) for name in names])
    return f"{condition} AND queue_key = %s", [*keys, queries.get_queue_key(queue)]
