"""Mirror a durable queue's stops, pauses and rate limits in its first database, and restore them.

Redis is the authority. A *mirror token*, which is saved with the mirror, tells a control that an
operator has removed from one that Redis has lost.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Collection, Mapping
from functools import partial
from typing import Any, NamedTuple

from django.db import Error, connections, transaction

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.calls.durable import ControlPage, Controls, Marker
from groupqueue.core.database_errors import ErrorKind, classify
from groupqueue.core.identifiers import new_id
from groupqueue.core.shard_layout import MAX_SHARDS
from groupqueue.database.query_timeouts import query_timeout
from groupqueue.outbox import queries
from groupqueue.outbox.durable import origins, state
from groupqueue.outbox.durable.rows import KeptRows
from groupqueue.outbox.durable.shard_errors import ShardErrors

# A scan reads the halts too. With very many, scans take at most about 2% of the relay's time.
PAUSE_PER_PAGE_SECONDS = 0.05


class _Saved(NamedTuple):
    """The mirror token of a shard, and what was mirrored with it."""

    token: str = ""
    mirrored_ms: int = 0
    digest: str = ""


def get_mirror_rows(rows: KeptRows) -> KeptRows:
    """Return the same queue's rows in the database that has the mirror."""
    return KeptRows(rows.config.name, next(iter(rows.config.outbox), rows.using))


def has_mirror(rows: KeptRows) -> bool:
    """Return whether any controls have been mirrored. Without DURABLE, the table is optional."""
    try:
        return bool(state.read(rows.using, rows.config.name, [_get_token_name(0)]))
    except Error as error:
        if classify(error) not in (ErrorKind.MISSING_SCHEMA, ErrorKind.PERMANENT):
            raise
        return False


def read_for_groups(mirror: KeptRows, shard: int, groups: Collection[str]) -> Controls | None:
    """Return the controls that must be in force before messages of these groups are restored."""
    names = [
        state.get_name(kind, subject)
        for kinds, subjects in (
            (state.GROUP_KINDS, groups),
            (state.SHARD_KINDS, {0, shard}),
        )
        for kind in kinds
        for subject in subjects
    ]
    stored = state.read(mirror.using, mirror.config.name, names)
    # A shard that has been added since the last pass takes after shard 0.
    source = shard if _get_token_name(shard) in stored else 0
    saved = _get_saved(stored, source)
    items = _to_redis(stored, source)
    return (
        Controls(mirror.database, saved.token, saved.mirrored_ms, items)
        if saved.token and items
        else None
    )


class Mirror:
    """Keeps the database and the shards in agreement about a queue's controls."""

    def __init__(self, rows: KeptRows) -> None:
        self._rows = rows
        self._queue, self._shards = rows.config.name, rows.config.shards
        self._watch = origins.Watch(rows)
        self._next_scan_at: dict[int, float] = {}

    def run_pass(self) -> Flow[None]:
        """Restore the controls that shards have lost, and mirror those that have changed."""
        count, errors = self._shards.layout.in_use, ShardErrors()
        names = [_get_token_name(shard) for shard in range(count + 1)]
        stored = state.read(self._rows.using, self._queue, [state.ORIGIN, *names])
        origin = stored.get(state.ORIGIN)
        if self._watch.is_loading(origin) or (yield from origins.establish(self._rows, origin)):
            return
        if names[-1] in stored and (yield from self._shards.refresh_layout()).in_use == count:
            retired = itertools.product(state.SHARD_KINDS, range(count, MAX_SHARDS))
            names_of_retired = itertools.starmap(state.get_name, retired)
            state.write(self._rows.using, self._queue, dict.fromkeys(names_of_retired))
        for shard in range(count):
            with errors.catch(shard):
                yield from self._shards.at(shard, partial(self._synchronize, stored))
        errors.raise_first()

    def _synchronize(self, stored: Mapping[bytes, Any], prefix: str) -> Flow[None]:
        shard = self._shards.number(prefix)
        saved = _get_saved(stored, shard)
        page = yield self._read_page(prefix, None, saved)
        # The new token must only exist in a state of the shard that has what was restored and read.
        marker = Marker()
        if not (page and saved.token and saved.token.endswith(page.mirror_token_suffix)):
            yield from self._restore(prefix, marker, saved)
        elif time.monotonic() < self._next_scan_at.get(shard, 0.0):
            return
        else:  # Look for changes without a marker, so that an idle shard isn't written to.
            _, current = yield from self._scan(prefix, None, saved, page)
            if current.digest == saved.digest:
                return
        first = yield self._read_page(prefix, marker, saved)
        if page and first and page.mirror_token_suffix != first.mirror_token_suffix:
            return
        items, new = yield from self._scan(prefix, marker, saved, first)
        if new.token:
            write = calls.durable.write_controls(
                prefix, marker, self._rows.database, saved=saved.token, new_token=new.token
            )
            Marker.verify((yield write))
            self._save(shard, stored.get(_get_token_name(shard)), new, items)

    def _scan(
        self, prefix: str, marker: Marker | None, saved: _Saved, page: ControlPage | None
    ) -> Flow[tuple[dict[bytes, str], _Saved]]:
        """Continue from the first page. The result has no token if the shard lacks `saved`."""
        items, pause = dict[bytes, str](), 0.0
        started_ms, suffix = (page.now_ms, page.mirror_token_suffix) if page else (0, "")
        while page and page.cursor:
            items.update(page.items)
            page = yield self._read_page(prefix, marker, saved, page.cursor)
            pause += PAUSE_PER_PAGE_SECONDS
        if page is None:
            return {}, _Saved()
        items.update(page.items)
        self._next_scan_at[self._shards.number(prefix)] = time.monotonic() + pause
        contents = repr((self._shards.layout.stored, sorted(items.items())))
        # Tokens sort in the order in which they were saved, even if the clock moves backwards.
        token = f"{max(started_ms, int(saved.token[:12] or '0', 16) + 1):012x}{new_id()[-12:]}"
        return items, _Saved(token + suffix, started_ms, queries.get_digest(contents.encode()))

    def _restore(self, prefix: str, marker: Marker, saved: _Saved) -> Flow[None]:
        layout, shard = self._shards.layout, self._shards.number(prefix)
        # A shard without a token may have lost data too. It takes after shard 0.
        source = shard if saved.token else 0
        write = partial(calls.durable.write_controls, prefix, marker, self._rows.database)
        for page in state.read_pages(self._rows.using, self._queue):
            # A migrating group has no fixed shard. Restoring its messages restores its controls.
            items = {
                name: value
                for name, value in _to_redis(page, source).items()
                if not name[1:]
                or (not layout.is_changing and layout.shard_of(state.get_subject(name)) == shard)
            }
            controls = Controls(self._rows.database, saved.token, saved.mirrored_ms, items)
            Marker.verify((yield write(controls)))
        if not layout.is_changing:
            Marker.verify((yield write(saved=saved.token, new_token=saved.token)))

    def _save(self, shard: int, old: Any, new: _Saved, items: Mapping[bytes, str]) -> None:
        using, layout = self._rows.using, self._shards.layout
        renamed = {name: stored for stored, name in _get_shard_names(shard).items()}

        def is_here(name: bytes) -> bool:
            return name in renamed.values() or (
                name[:1] in state.GROUP_KINDS
                and not layout.is_changing
                and layout.shard_of(state.get_subject(name)) == shard
            )

        # While a shard had lost its layout, it may have been given the controls of other shards.
        found = {renamed.get(name, name): value for name, value in items.items()}
        changes: dict[bytes, str | None] = {
            name: value for name, value in found.items() if layout.is_changing or is_here(name)
        }
        for page in state.read_pages(using, self._queue):
            for name, value in page.items():
                if changes.get(name) == value:
                    del changes[name]
                elif is_here(name):  # During resharding, a scan can miss a group on both shards.
                    changes.setdefault(name, None)
        with query_timeout(connections[using]), transaction.atomic(using=using):
            if state.replace(using, self._queue, _get_token_name(shard), old, list(new)):
                state.write(using, self._queue, changes)

    def _read_page(
        self, prefix: str, marker: Marker | None, saved: _Saved, cursor: str = ""
    ) -> calls.ScriptCall[ControlPage | None]:
        return calls.durable.read_controls(prefix, marker, self._rows.database, saved.token, cursor)


def _get_token_name(shard: int) -> bytes:
    return state.get_name(state.MIRROR_TOKEN, shard)


def _get_saved(stored: Mapping[bytes, Any], shard: int) -> _Saved:
    return _Saved(*stored.get(_get_token_name(shard), ()))


def _get_shard_names(shard: int) -> dict[bytes, bytes]:
    """Map the stored names of a shard's queue-wide controls to the names that scripts use."""
    return {
        state.get_name(state.STOP, shard): state.STOP,
        state.get_name(state.TOPIC_PAUSES, shard): state.TOPIC_PAUSES,
        state.get_name(state.QUEUE_RATE, shard): state.GROUP_RATE,
    }


def _to_redis(stored: Mapping[bytes, Any], shard: int) -> dict[bytes, str]:
    """Return the controls of groups, and the queue-wide ones of a shard, as scripts name them."""
    renamed = _get_shard_names(shard)
    return {
        renamed.get(name, name): value
        for name, value in stored.items()
        if name in renamed or name[:1] in state.GROUP_KINDS
    }
