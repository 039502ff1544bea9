"""Tell a copy of the database from a loss in Redis.

The origin says which database and which configured Redis the rows belong to. If both have changed,
and Redis has no token from the checkpoint, the rows that exist at that moment are *inherited*. They
are neither sent nor deleted until an operator adopts or discards them.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Collection
from functools import partial
from typing import Any, NamedTuple

from django.db import connections, transaction

from groupqueue import conf
from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.outbox import pending_rows, queries, sql
from groupqueue.outbox.durable import checkpoints, state
from groupqueue.outbox.durable.rows import BEFORE_ALL_ROWS, MAX_KEY, KeptRows
from groupqueue.outbox.models import KeptMessage, OutgoingMessage
from groupqueue.transport.connections import get_identity

log = logging.getLogger("groupqueue")

_accepted: set[tuple[str, str, str, str]] = set()
"""The stored origins that name another Redis, but turned out not to be a copy's."""
conf.on_reset(_accepted.clear)
_seen: set[tuple[str, str]] = set()
"""The queues and databases for which this process has seen an origin."""
conf.on_reset(_seen.clear)
_reported: set[tuple[str, str, Inherited]] = set()
conf.on_reset(_reported.clear)


class Inherited(NamedTuple):
    """The primary keys up to which rows came from another database."""

    kept: int
    pending: int


class Watch:
    """Notices that a dump is being loaded under a running relay. Its origin follows its rows."""

    def __init__(self, rows: KeptRows) -> None:
        self._rows, self._had_origin = rows, False

    def is_loading(self, stored: Any) -> bool:
        """Return whether the origin has vanished since an earlier call."""
        has_vanished = _has_vanished(self._rows, stored)
        self._had_origin |= not has_vanished
        return has_vanished and self._had_origin


def read(rows: KeptRows) -> Any:
    """Return the stored origin, or None."""
    return state.read(rows.using, rows.config.name, [state.ORIGIN]).get(state.ORIGIN)


def check(rows: KeptRows, stored: Any, own_ids: Collection[str] = ()) -> Flow[Inherited | None]:
    """Return which rows are inherited, if any. `own_ids` are messages that the caller published."""
    if _has_vanished(rows, stored):  # A dump may be about to insert its own.
        return None
    _seen.add((rows.config.name, rows.using))
    while stored is None or (yield from is_new_copy(rows, stored)):
        origin: dict[str, Any] = _describe(rows)
        if stored:
            keys = [key - 1 for key in rows.find_pending(own_ids).values()]
            pending = min([checkpoints.get_last_key(rows.using, OutgoingMessage), *keys])
            if has_rows(rows, pending):
                origin["inherited"] = [checkpoints.get_last_key(rows.using), pending]
        if state.replace(rows.using, rows.config.name, state.ORIGIN, stored, origin):
            stored = origin
            if inherited := get_inherited(origin):
                report(rows, inherited)
            break
        stored = read(rows)
    return get_inherited(stored)


def get_inherited(stored: Any) -> Inherited | None:
    """Return the rows that have already been found to be inherited."""
    return Inherited(*stored["inherited"]) if stored and "inherited" in stored else None


def has_other_redis(rows: KeptRows, stored: Any) -> bool:
    """Return whether the stored origin names another Redis or prefix than this process uses."""
    return bool(stored["redis"] != _get_redis(rows))


def is_new_copy(rows: KeptRows, stored: Any) -> Flow[bool]:
    """Return whether the stored origin is that of another environment. Nothing is written."""
    key = rows.config.name, rows.using, stored["redis"], stored["database"]
    if not has_other_redis(rows, stored) or key in _accepted:
        return False
    is_same = stored["database"] == _get_database(rows.using)
    # The relay of a copy replaces the tokens, but only after it has replaced the origin.
    if not (is_same or ((yield from _has_checkpoint_token(rows)) and read(rows) == stored)):
        return True
    _accepted.add(key)
    return False


def refresh(rows: KeptRows, stored: Any) -> None:
    """Record the current servers, once `check` has passed and Redis has the checkpoint's tokens."""
    if stored and (origin := stored | _describe(rows)) != stored:
        state.replace(rows.using, rows.config.name, state.ORIGIN, stored, origin)


def describe_problem(rows: KeptRows) -> str:
    """Explain that there are inherited rows, and what to do."""
    return (
        f"database {rows.using!r} has messages of queue {rows.config.name!r} that were published"
        " with another database and another Redis, so their groups are waiting. Run `manage.py"
        f" group_queues kept-rows discard --queue {rows.config.name}` if it is a copy, or"
        " `kept-rows adopt` if it replaces the original"
    )


def report(rows: KeptRows, inherited: Inherited) -> None:
    """Log that there are inherited rows, unless this process already has."""
    if (key := (rows.config.name, rows.using, inherited)) in _reported:
        return
    _reported.add(key)
    fields = {"action": "rows_inherited", "queue": rows.config.name, "database": rows.using}
    log.error("Not restoring any messages: %s", describe_problem(rows), extra=fields)


def adopt(rows: KeptRows) -> None:
    """Make all rows this environment's own, and have the relay restore those that Redis lacks."""
    with transaction.atomic(using=rows.using):
        checkpoints.restart(rows)
        state.write(rows.using, rows.config.name, {state.ORIGIN: _describe(rows)})


def find_discardable(rows: KeptRows, *, is_all: bool) -> Flow[Inherited | None]:
    """Return the inherited rows or, if DURABLE is off, the kept ones. Some copies need `is_all`."""
    if not is_all and ((inherited := (yield from check(rows, read(rows)))) or rows.config.durable):
        return inherited
    pending = checkpoints.get_last_key(rows.using, OutgoingMessage) if is_all else 0
    return Inherited(checkpoints.get_last_key(rows.using), pending)


def discard(rows: KeptRows, inherited: Inherited) -> int:
    """Delete rows and the mirrored controls, and return the number of messages."""
    using = rows.using
    queue = rows.config.name
    pending = queries.get_queue_rows(using, queue).filter(pk__lte=inherited.pending)
    count = pending._raw_delete(using)  # Unlike delete(), this sends no model signals.
    after = BEFORE_ALL_ROWS
    while page := rows.list_all(after):
        ids = [row.message_id for row in page if row.key <= inherited.kept]
        rows.delete(ids)
        count += len(ids)
        after = page[-1].cursor
    state.clear(using, queue, keep=[state.ORIGIN])
    adopt(rows)
    return count


def has_rows(rows: KeptRows, last_pending: int = MAX_KEY) -> bool:
    """Return whether there is anything to inherit."""
    using, queue = rows.using, rows.config.name
    pending = pending_rows.list_queue(using, queue, 1).rows
    return (
        any(row.key <= last_pending for row in pending)
        or rows.exist()
        or any(
            name[:1] in state.CONTROLS for page in state.read_pages(using, queue) for name in page
        )
    )


def _has_vanished(rows: KeptRows, stored: Any) -> bool:
    return stored is None and (rows.config.name, rows.using) in _seen


def _has_checkpoint_token(rows: KeptRows) -> Flow[bool]:
    checkpoint, shards = checkpoints.read(rows), rows.config.shards
    for shard in range(shards.layout.in_use):
        if checkpoint and (token := checkpoint.tokens.get(str(shard))):
            call = partial(
                calls.durable.check_kept, database=rows.database, rows=(), required=token
            )
            if (yield from shards.at(shard, call)) is not None:
                return True
    return False


def _describe(rows: KeptRows) -> dict[str, str]:
    return {"redis": _get_redis(rows), "database": _get_database(rows.using)}


def _get_redis(rows: KeptRows) -> str:
    return queries.get_digest(get_identity(rows.config.name).encode(errors="replace"))


def _get_database(using: str) -> str:
    """Return what the server says about itself, which doesn't depend on how it is reached."""
    vendor = connections[using].vendor
    if vendor == "postgresql":
        query = (
            f"SELECT '{KeptMessage._meta.db_table}'::regclass::oid, current_database(),"
            " has_function_privilege('pg_control_system()', 'execute')"
        )
        [(*parts, is_allowed)] = sql.select(using, query, settings={})
        if is_allowed:
            parts += sql.select(
                using, "SELECT system_identifier FROM pg_control_system()", settings={}
            )[0]
    elif vendor == "mysql":
        parts = list(sql.select(using, "SELECT DATABASE(), @@hostname, @@port, @@datadir")[0])
    else:
        path = sql.select(using, "PRAGMA database_list")[0][2]
        parts = [os.path.realpath(path), os.stat(path).st_ino] if os.path.exists(path) else []
    return queries.get_digest(" ".join(map(str, parts)).encode(errors="replace"))
