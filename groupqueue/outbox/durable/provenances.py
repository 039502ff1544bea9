"""Tell a copy of the database from a loss in Redis.

If production's database is copied to staging, staging's Redis lacks the messages of all rows. That
looks like a loss, but restoring the rows would run production's messages in staging.

So the database stores a *provenance*, which says which database and which configured Redis the rows
belong to. If both have changed, and Redis has no token from the checkpoint, the database is a copy.
The rows that exist at that moment are *inherited*. They are neither sent nor deleted until an
operator adopts or discards them.

The checkpoint's *tokens* are random values that the relay stores both in the database and on the
shards (see checking.py), so a Redis that has one has been used with this data.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Collection
from functools import partial
from typing import NamedTuple

from django.db import connections, transaction

from groupqueue import conf
from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.outbox import pending_rows, queries, sql
from groupqueue.outbox.durable import checkpoints, state
from groupqueue.outbox.durable.rows import BEFORE_ALL_ROWS, MAX_KEY, KeptRows
from groupqueue.outbox.durable.state import Provenance
from groupqueue.outbox.models import KeptMessage, OutgoingMessage
from groupqueue.transport.connections import get_identity

log = logging.getLogger("groupqueue")

_accepted: set[tuple[str, str, str, str]] = set()
"""Caches the provenances that name another Redis, but that `is_new_copy` has found harmless."""
conf.on_reset(_accepted.clear)
_seen: set[tuple[str, str]] = set()
"""The queues and databases for which this process has seen a provenance."""
conf.on_reset(_seen.clear)
_reported: set[tuple[str, str, Inherited]] = set()
"""The inherited rows that this process has logged, with their queue and database."""
conf.on_reset(_reported.clear)


class Inherited(NamedTuple):
    """The primary keys up to which rows came from another database."""

    kept: int
    """The last inherited key in the table of kept rows."""
    pending: int
    """The last inherited key in the outbox table."""


class Watch:
    """Notices that a dump is being loaded under a running relay.

    A dump inserts its rows before its provenance. Until then, nothing shows that they are a copy.
    """

    def __init__(self, rows: KeptRows) -> None:
        self._rows = rows
        self._has_run_normally = False

    def is_loading(self, stored: Provenance | None) -> bool:
        """Return whether the provenance has vanished since an earlier call."""
        if _has_vanished(self._rows, stored):
            # A relay that was started after the database had been emptied has nothing to wait for.
            return self._has_run_normally
        self._has_run_normally = True
        return False


def read(rows: KeptRows) -> Provenance | None:
    """Return the stored provenance, or None."""
    return state.read(rows.using, rows.config.name, [state.PROVENANCE]).get(state.PROVENANCE)


def establish(
    rows: KeptRows, stored: Provenance | None, own_ids: Collection[str] = ()
) -> Flow[Inherited | None]:
    """Store this environment's provenance if the database has none, or if it is a new copy.

    Args:
        rows: The queue's rows in the database.
        stored: The provenance as the caller has just read it.
        own_ids: The messages that the caller has just published, which aren't inherited.

    Returns:
        The inherited rows, whether this call or an earlier one has found them, or None.
    """
    if _has_vanished(rows, stored):  # A dump may be about to insert its own provenance.
        return None
    key = (rows.config.name, rows.using)
    while True:
        if stored is None:
            provenance = _build_provenance(rows)
        else:
            _seen.add(key)
            is_copy = yield from is_new_copy(rows, stored)
            if not is_copy:
                return get_inherited(stored)
            provenance = _build_provenance_of_copy(rows, own_ids)
        is_replaced = state.replace(
            rows.using, rows.config.name, state.PROVENANCE, stored, provenance
        )
        if is_replaced:
            _seen.add(key)  # Any earlier, a failed write would look like a vanished provenance.
            break
        stored = read(rows)  # Another process has written a provenance first.
    inherited = get_inherited(provenance)
    if inherited:
        report(rows, inherited)
    return inherited


def get_inherited(stored: Provenance | None) -> Inherited | None:
    """Return the rows that have already been found to be inherited."""
    if stored is None or "inherited" not in stored:
        return None
    return Inherited(*stored["inherited"])


def has_other_redis(rows: KeptRows, stored: Provenance) -> bool:
    """Return whether the stored provenance names another Redis or prefix than this process uses."""
    return stored["redis"] != _identify_redis(rows)


def suggests_dump(rows: KeptRows, old: Provenance | None, new: Provenance | None) -> bool:
    """Return whether a dump may have been loaded between two readings of the provenance."""
    if new == old:
        return False
    # The provenance also changes when this environment stores or refreshes its own.
    return new is None or has_other_redis(rows, new) or get_inherited(new) != get_inherited(old)


def is_new_copy(rows: KeptRows, stored: Provenance) -> Flow[bool]:
    """Return whether the stored provenance is that of another environment. Nothing is written."""
    if not has_other_redis(rows, stored):
        return False
    cache_key = (rows.config.name, rows.using, stored["redis"], stored["database"])
    if cache_key in _accepted:
        return False
    if stored["database"] != _identify_database(rows.using):
        # Both servers look different. A token shows that Redis has the original's data anyway, as
        # when a whole environment has moved.
        has_token = yield from _has_checkpoint_token(rows)
        if not has_token:
            return True
        # The relay of a copy stores tokens too, but only after it has replaced the provenance.
        if read(rows) != stored:
            return True
    _accepted.add(cache_key)
    return False


def refresh(rows: KeptRows, stored: Provenance | None) -> None:
    """Record the current servers, so that replacing one after the other doesn't look like a copy.

    Call this only after `establish`, and once Redis has the checkpoint's tokens.
    """
    if stored is None:
        return
    provenance = stored.copy()  # Any inherited rows stay inherited.
    provenance.update(_build_provenance(rows))
    if provenance != stored:
        state.replace(rows.using, rows.config.name, state.PROVENANCE, stored, provenance)


def describe_problem(rows: KeptRows) -> str:
    """Explain that there are inherited rows, and what to do."""
    from groupqueue.common.command_lines import format_short_command  # noqa: PLC0415 - start-up

    discard = format_short_command(rows.config.name, "kept-rows discard")
    adopt = format_short_command(rows.config.name, "kept-rows adopt")
    return (
        f"database {rows.using!r} has messages of queue {rows.config.name!r} that were published"
        " with another database and another Redis, so their groups are waiting. Run `manage.py"
        f" {discard}` if it is a copy, or `manage.py {adopt}` if it replaces the original."
        " Adopting runs those messages, even if the original has already done so"
    )


def report(rows: KeptRows, inherited: Inherited) -> None:
    """Log that there are inherited rows, unless this process already has."""
    key = (rows.config.name, rows.using, inherited)
    if key in _reported:
        return
    _reported.add(key)
    fields = {"action": "rows_inherited", "queue": rows.config.name, "database": rows.using}
    log.error("Not restoring any messages: %s", describe_problem(rows), extra=fields)


def adopt(rows: KeptRows) -> None:
    """Make all rows this environment's own, and have the relay restore those that Redis lacks."""
    with transaction.atomic(using=rows.using):
        checkpoints.restart(rows)
        state.write(rows.using, rows.config.name, {state.PROVENANCE: _build_provenance(rows)})


def find_discardable(rows: KeptRows, *, is_all: bool) -> Flow[Inherited | None]:
    """Return the rows that an operator may discard, or None.

    `is_all` selects every row. It is for copies that can't be told from their original.
    """
    if is_all:
        last_pending = checkpoints.get_last_key(rows.using, OutgoingMessage)
        return Inherited(kept=checkpoints.get_last_key(rows.using), pending=last_pending)
    inherited = yield from establish(rows, read(rows))
    if inherited:
        return inherited
    if rows.config.durable:
        return None
    # Without DURABLE, the kept rows are leftovers, but the pending rows must still be sent.
    return Inherited(kept=checkpoints.get_last_key(rows.using), pending=0)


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
    state.clear(using, queue, keep=[state.PROVENANCE])
    adopt(rows)  # The remaining rows were published in this environment.
    return count


def has_rows(rows: KeptRows, last_pending: int = MAX_KEY) -> bool:
    """Return whether there is anything to inherit: a pending row, a kept row or a control."""
    queue = rows.config.name
    oldest_pending = pending_rows.list_queue(rows.using, queue, 1).rows
    if any(row.key <= last_pending for row in oldest_pending):
        return True
    if rows.exist():
        return True
    for page in state.read_pages(rows.using, queue):
        if any(state.get_kind(name) in state.CONTROLS for name in page):
            return True
    return False


def _has_vanished(rows: KeptRows, stored: Provenance | None) -> bool:
    return stored is None and (rows.config.name, rows.using) in _seen


def _has_checkpoint_token(rows: KeptRows) -> Flow[bool]:
    """Return whether any shard has the token that the database's checkpoint lists for it."""
    checkpoint = checkpoints.read(rows)
    if checkpoint is None:
        return False
    shards = rows.config.shards
    for shard in range(shards.layout.in_use):
        token = checkpoint.get_token(shard)
        if not token:
            continue
        check = partial(calls.durable.check_kept, database=rows.database, rows=(), required=token)
        reply = yield from shards.at(shard, check)
        if reply is not None:  # None means that the shard lacks the required token.
            return True
    return False


def _build_provenance(rows: KeptRows) -> Provenance:
    return Provenance(redis=_identify_redis(rows), database=_identify_database(rows.using))


def _build_provenance_of_copy(rows: KeptRows, own_ids: Collection[str]) -> Provenance:
    """Return a provenance that marks the existing rows as inherited, up to the caller's own."""
    provenance = _build_provenance(rows)
    own_keys = rows.find_pending(own_ids).values()
    last_pending = checkpoints.get_last_key(rows.using, OutgoingMessage)
    if own_keys:
        last_pending = min(last_pending, min(own_keys) - 1)
    if has_rows(rows, last_pending):
        inherited = Inherited(kept=checkpoints.get_last_key(rows.using), pending=last_pending)
        provenance["inherited"] = list(inherited)
    return provenance


def _identify_redis(rows: KeptRows) -> str:
    return queries.get_digest(get_identity(rows.config.name).encode(errors="replace"))


def _identify_database(using: str) -> str:
    """Return a digest of what the server says about itself, however it is reached."""
    vendor = connections[using].vendor
    if vendor == "postgresql":
        facts = _describe_postgresql(using)
    elif vendor == "mysql":
        [facts] = sql.select(using, "SELECT DATABASE(), @@hostname, @@port, @@datadir")
    else:
        facts = _describe_sqlite(using)
    text = " ".join(str(fact) for fact in facts)
    return queries.get_digest(text.encode(errors="replace"))


def _describe_postgresql(using: str) -> list[object]:
    # Loading a dump creates the table again, with a new OID.
    query = (
        f"SELECT '{KeptMessage._meta.db_table}'::regclass::oid, current_database(),"
        " has_function_privilege('pg_control_system()', 'execute')"
    )
    [(table_oid, name, may_read_cluster_id)] = sql.select(using, query, settings={})
    if not may_read_cluster_id:
        return [table_oid, name]
    query = "SELECT system_identifier FROM pg_control_system()"
    [(cluster_id,)] = sql.select(using, query, settings={})
    return [table_oid, name, cluster_id]


def _describe_sqlite(using: str) -> list[object]:
    main_database = sql.select(using, "PRAGMA database_list")[0]
    _number, _name, path = main_database
    if not os.path.exists(path):  # The database is in memory.
        return []
    return [os.path.realpath(path), os.stat(path).st_ino]
