"""Store how far a durable queue's rows have been checked, and the checkpoint tokens.

A *check* looks for each kept row on its shard. It stores a random *token* there, whose absence
later reveals a loss. A row that was found either gets the check's number in its `checked` column,
or is *covered*: the checkpoint names a primary key up to which all new rows count as checked. See
checking.py.
"""

# ruff: noqa: S608 - only internal names and placeholders are interpolated

from __future__ import annotations

import json
import time
from collections.abc import Mapping
from typing import NamedTuple

from django.db import connections
from django.db.models import Model

from groupqueue.database.query_timeouts import query_timeout
from groupqueue.outbox import sql
from groupqueue.outbox.durable.rows import NEVER_CHECKED, CheckCursor, KeptRows
from groupqueue.outbox.models import KeptCheckpoint, KeptMessage

MAX_WRITER_POLLS = 10
WRITER_POLL_SECONDS = 0.01

_TABLE = KeptCheckpoint._meta.db_table
_KEPT = KeptMessage._meta.db_table
# The other sessions' open transactions that have written to the table of kept rows.
_WRITERS = (
    f"ARRAY(SELECT virtualtransaction FROM pg_locks WHERE relation = '{_KEPT}'::regclass"
    " AND mode = 'RowExclusiveLock' AND pid IS DISTINCT FROM pg_backend_pid())"
)
# If sessions cache values of the sequence, a later transaction can draw a lower key.
_ARE_KEYS_ORDERED = (
    "(SELECT seqcache = 1 FROM pg_sequence"
    f" WHERE seqrelid = pg_get_serial_sequence('{_KEPT}', 'id')::regclass)"
)


class Checkpoint(NamedTuple):
    """The progress of checking a queue's kept rows."""

    number: int
    """The number of the current check. Incrementing it makes all rows unchecked."""
    tokens: dict[str, str]
    """The stored JSON object, such as `{"0": <token of shard 0>, "covered": "<number> <key>"}`."""

    @property
    def covered(self) -> int:
        """The key up to which rows count as checked, although they are marked NEVER_CHECKED."""
        # The entry names its check, so that incrementing `number` is enough to invalidate it.
        # Older releases increment `number` without knowing about the entry.
        number, _, key = self.tokens.get("covered", "").partition(" ")
        return int(key) if number == str(self.number) else 0

    @property
    def cursor(self) -> CheckCursor:
        """The place from which to list the unchecked rows. It skips the covered rows."""
        return CheckCursor(NEVER_CHECKED, self.covered)

    def get_token(self, shard: int) -> str | None:
        """Return the token that a shard must have, or None if it hasn't been given one."""
        return self.tokens.get(str(shard))

    def with_tokens(self, new_tokens: Mapping[int, str]) -> Checkpoint:
        """Return a copy in which some shards have new tokens."""
        entries = {str(shard): token for shard, token in new_tokens.items()}
        return self._replace(tokens=self.tokens | entries)

    def with_covered(self, key: int) -> Checkpoint:
        """Return a copy that covers the rows up to `key`."""
        return self._replace(tokens=self.tokens | {"covered": f"{self.number} {key}"})


def read(rows: KeptRows) -> Checkpoint | None:
    """Return a queue's checkpoint, or None if no relay has run yet."""
    query, values = select(rows, "number, tokens")
    found = sql.select(rows.using, query, values)
    if not found:
        return None
    number, tokens = found[0]
    return Checkpoint(number, json.loads(tokens))


def select(rows: KeptRows, columns: str) -> sql.Fragment:
    """Return a query for a queue's checkpoint row."""
    return f"SELECT {columns} FROM {_TABLE} WHERE queue_key = %s", [rows.queue_key]


def create(rows: KeptRows) -> Checkpoint:
    """Create a queue's first checkpoint, unless another relay has just done so."""
    with query_timeout(connections[rows.using]):
        first = KeptCheckpoint(queue_key=rows.queue_key, number=0, tokens="{}")
        KeptCheckpoint.objects.using(rows.using).bulk_create([first], ignore_conflicts=True)
    return Checkpoint(number=0, tokens={})


def save(rows: KeptRows, old: Checkpoint, new: Checkpoint) -> bool:
    """Replace the checkpoint. Return False if another relay has changed it."""
    query = (
        f"UPDATE {_TABLE} SET number = %s, tokens = %s"
        " WHERE queue_key = %s AND number = %s AND tokens = %s"
    )
    values = new.number, json.dumps(new.tokens), rows.queue_key, old.number, json.dumps(old.tokens)
    return sql.execute(rows.using, query, values) > 0


def restart(rows: KeptRows) -> None:
    """Make the relay check all rows again."""
    query = f"UPDATE {_TABLE} SET number = number + 1 WHERE queue_key = %s"
    sql.execute(rows.using, query, [rows.queue_key])


def get_last_key(using: str, model: type[Model] = KeptMessage) -> int:
    """Return the highest primary key of any queue's rows, or 0."""
    rows = sql.select(using, select_last_key(using, model))
    return rows[0][0] if rows else 0


def get_final_key(rows: KeptRows) -> int:
    """Return a key up to which no more kept rows can appear, or 0 if that is unknown.

    Rows don't become visible in order of key. But a transaction locks the table before it draws a
    key, so the lower keys are final once the transactions that hold that lock have ended.

    Rows are kept without a flush, so a crash can undo them, and the sequence then hands out their
    keys again. The statement that reads the key therefore also writes. Its commit flushes the log,
    including the sequence's progress up to that key.
    """
    using = rows.using
    if connections[using].vendor != "postgresql":
        return 0  # The other databases update a row's `checked` column far more cheaply.
    query = (
        f"WITH flushed AS (UPDATE {_TABLE} SET number = number WHERE queue_key = %s)"
        f" SELECT ({select_last_key(using, KeptMessage)}), {_ARE_KEYS_ORDERED}, {_WRITERS}"
    )
    [(last_key, are_keys_ordered, writers)] = sql.select(using, query, [rows.queue_key])
    have_writers_ended = _wait_for_writers(using, set(writers))
    if last_key and are_keys_ordered and have_writers_ended:
        return int(last_key)
    return 0


def select_last_key(using: str, model: type[Model]) -> str:
    """Return a query for the highest primary key of any queue's rows."""
    return f"SELECT id FROM {sql.scan(using, model, sql.PRIMARY)} ORDER BY id DESC LIMIT 1"


def _wait_for_writers(using: str, writers: set[str]) -> bool:
    """Wait briefly for these PostgreSQL transactions, and return whether all have ended."""
    for _ in range(MAX_WRITER_POLLS):
        if not writers:
            break
        time.sleep(WRITER_POLL_SECONDS)
        [(current_writers,)] = sql.select(using, f"SELECT {_WRITERS}")
        writers = writers.intersection(current_writers)
    return not writers
