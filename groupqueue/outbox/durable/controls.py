"""Mirror a durable queue's stops, pauses and rate limits in its first database, and restore them.

These *controls* are set in Redis, and the relay copies them to the *mirror*. If a shard lacks a
mirrored control, either an operator has removed it or Redis has lost it. To tell which, the relay
stores a new *mirror token* on the shard whenever it updates the mirror, and saves the token too:

- A shard that has the saved token has lost nothing, so the mirror is updated from the shard.
- A shard that lacks the token has lost data, so its controls are restored from the mirror.

A group's control has the same name in the mirror and in scripts, such as "P<group>" for a pause.
Every shard has its own copy of a queue-wide control, so the mirror's name includes the shard: the
stop is "S" in scripts, but "S3" in the mirror of shard 3.

A `Marker` numbers a sequence of calls, so that the shard notices if it has lost an earlier one.
`Marker.verify()` then raises ServerUnavailable.
"""

from __future__ import annotations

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
from groupqueue.core.shard_layout import MAX_SHARDS, Layout
from groupqueue.database.query_timeouts import query_timeout
from groupqueue.outbox import queries
from groupqueue.outbox.durable import provenances, state
from groupqueue.outbox.durable.rows import KeptRows
from groupqueue.outbox.durable.shard_errors import ShardErrors

# Pauses share a hash with halts, of which there can be very many. Waiting this long for each extra
# page keeps scans to about 2% of the relay's time.
PAUSE_PER_PAGE_SECONDS = 0.05

_TOKEN_TIME_DIGITS = 12  # Also in `has_controls` in lua/durable/_controls.lua.
_TOKEN_RANDOM_DIGITS = 12


class _Saved(NamedTuple):
    """The mirror token of a shard, and what was mirrored with it. The defaults mean no mirror."""

    token: str = ""
    mirrored_ms: int = 0
    """The server time at which the scan of the controls began."""
    digest: str = ""


class _Scan(NamedTuple):
    """All controls that a shard has."""

    controls: dict[bytes, str]
    """The values, by the names that scripts use."""
    digest: str
    """Changes whenever the controls or the shard layout do."""


def get_mirror_rows(rows: KeptRows) -> KeptRows:
    """Return the same queue's rows in its first database, which has the mirror."""
    first_database = next(iter(rows.config.outbox), rows.using)
    return KeptRows(rows.config.name, first_database)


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
    names = [state.get_name(kind, group) for kind in state.GROUP_KINDS for group in groups]
    for number in {0, shard}:
        names += [state.get_name(kind, number) for kind in state.SHARD_KINDS]
    stored = state.read(mirror.using, mirror.config.name, names)
    # A shard that has been added since the last pass gets the queue-wide controls of shard 0.
    source = shard if _get_token_name(shard) in stored else 0
    saved = _get_saved(stored, source)
    items = _to_script_names(stored, source)
    if not saved.token or not items:
        return None
    return Controls(mirror.database, saved.token, saved.mirrored_ms, items)


class Mirror:
    """Keeps the database and the shards in agreement about a queue's controls."""

    def __init__(self, rows: KeptRows) -> None:
        self._rows = rows
        self._queue = rows.config.name
        self._shards = rows.config.shards
        self._watch = provenances.Watch(rows)
        self._next_scan_at: dict[int, float] = {}
        """By shard, the monotonic time before which not to look for changes again."""
        self.errors = ShardErrors()
        """The shards that have failed in the last pass."""

    def run_pass(self) -> Flow[None]:
        """Restore the controls that shards have lost, and mirror those that have changed."""
        self.errors = ShardErrors()
        shard_count = self._shards.layout.in_use
        # Read one token too many. If it exists, the queue had more shards when it was mirrored.
        token_names = [_get_token_name(shard) for shard in range(shard_count + 1)]
        stored = state.read(self._rows.using, self._queue, [state.PROVENANCE, *token_names])
        provenance = stored.get(state.PROVENANCE)
        # The provenance says which environment the database belongs to. It vanishes while a dump is
        # being loaded, and the mirror may then be that of any environment.
        if self._watch.is_loading(provenance):
            return
        inherited = yield from provenances.establish(self._rows, provenance)
        if inherited:  # The mirror has the controls of another environment.
            return
        if _get_token_name(shard_count) in stored:
            yield from self._forget_retired_shards(shard_count)
        for shard in range(shard_count):
            with self.errors.catch(shard):
                yield from self._shards.at(shard, partial(self._synchronize, stored))
        self.errors.raise_first()

    def _forget_retired_shards(self, shard_count: int) -> Flow[None]:
        """Delete the tokens and queue-wide controls of the shards that resharding has removed."""
        layout = yield from self._shards.refresh_layout()
        if layout.in_use != shard_count:  # This process had an outdated layout.
            return
        state.write(self._rows.using, self._queue, dict.fromkeys(_list_retired_names(layout)))

    def _synchronize(self, stored: Mapping[bytes, Any], prefix: str) -> Flow[None]:
        """Restore a shard's controls if it may have lost any, and then mirror what it has."""
        shard = self._shards.number(prefix)
        # The calls below are routed with this layout, even if the process learns of a newer one.
        layout = self._shards.layout
        if shard >= layout.in_use:  # Resharding has retired the shard since the pass began.
            return
        saved = _get_saved(stored, shard)
        # The marker ensures that the shard only gets a new token if it still has everything that
        # was restored and read.
        marker = Marker()
        # Each step of a marker is a write, which an idle shard should be spared.
        preview = yield self._read_page(prefix, marker=None, saved=saved)
        if _may_have_lost_controls(saved, preview):
            # Start the marker before reading the mirror. Otherwise, a pass that was suspended
            # for a long time could restore outdated controls after a later loss.
            marker = yield calls.durable.start_marker(prefix)
            provenance = stored.get(state.PROVENANCE)
            names = [state.PROVENANCE, _get_token_name(shard)]
            stored = state.read(self._rows.using, self._queue, names)
            if provenances.suggests_dump(self._rows, provenance, stored.get(state.PROVENANCE)):
                return
            saved = _get_saved(stored, shard)
            yield from self._restore(prefix, layout, marker, saved)
        else:
            has_changes = yield from self._look_for_changes(prefix, saved, preview)
            if not has_changes:
                return
        yield from self._update_mirror(prefix, layout, marker, stored, preview)

    def _update_mirror(
        self,
        prefix: str,
        layout: Layout,
        marker: Marker,
        stored: Mapping[bytes, Any],
        preview: ControlPage | None,
    ) -> Flow[None]:
        """Scan a shard's controls under the marker, give the shard a new token, and save both.

        `preview` is the page that the caller has read without the marker. If the scan can't be
        trusted, the mirror is left as it is until the next pass.
        """
        shard = self._shards.number(prefix)
        saved = _get_saved(stored, shard)
        first_page = yield self._read_page(prefix, marker, saved)
        if first_page is None:  # The shard lacks the saved token, so controls may be missing.
            return
        # Whether to restore was decided from `preview`, which is outdated under another layout.
        if preview and preview.mirror_token_suffix != first_page.mirror_token_suffix:
            return
        scan = yield from self._scan(prefix, marker, saved, first_page)
        if scan is None:
            return
        token = _build_token(saved.token, first_page)
        yield from self._store_token(prefix, marker, saved, token)
        old = stored.get(_get_token_name(shard))
        new = _Saved(token, mirrored_ms=first_page.now_ms, digest=scan.digest)
        changes = self._compare_with_mirror(shard, layout, scan.controls)
        self._save(shard, old, new, changes)

    def _look_for_changes(self, prefix: str, saved: _Saved, first_page: ControlPage) -> Flow[bool]:
        """If a scan is due, return whether the shard's controls differ from the mirror."""
        if time.monotonic() < self._next_scan_at.get(self._shards.number(prefix), 0.0):
            return False
        scan = yield from self._scan(prefix, marker=None, saved=saved, first_page=first_page)
        return scan is None or scan.digest != saved.digest

    def _scan(
        self, prefix: str, marker: Marker | None, saved: _Saved, first_page: ControlPage
    ) -> Flow[_Scan | None]:
        """Read the remaining pages of controls. Return None if the shard lacks the saved token."""
        controls = dict(first_page.items)
        cursor = first_page.cursor
        pause_seconds = 0.0
        while cursor:
            page = yield self._read_page(prefix, marker, saved, cursor)
            if page is None:
                return None
            controls.update(page.items)
            cursor = page.cursor
            pause_seconds += PAUSE_PER_PAGE_SECONDS
        self._next_scan_at[self._shards.number(prefix)] = time.monotonic() + pause_seconds
        contents = repr((self._shards.layout.stored, sorted(controls.items())))
        return _Scan(controls, queries.get_digest(contents.encode()))

    def _restore(self, prefix: str, layout: Layout, marker: Marker, saved: _Saved) -> Flow[None]:
        """Send a shard its mirrored controls, and then the token that says it has them all."""
        shard = self._shards.number(prefix)
        database = self._rows.database
        # A shard that has never been mirrored gets the queue-wide controls of shard 0.
        source = shard if saved.token else 0
        for page in state.read_pages(self._rows.using, self._queue):
            items = {}
            for name, value in _to_script_names(page, source).items():
                group = state.get_subject(name)  # Empty for a queue-wide control.
                if not group or _is_group_on_shard(group, shard, layout):
                    items[name] = value
            controls = Controls(database, saved.token, saved.mirrored_ms, items)
            status = yield calls.durable.write_controls(prefix, marker, database, controls)
            Marker.verify(status)
        # During resharding, the groups' controls were left out. While the token is missing, they
        # are restored along with the groups' messages.
        if not layout.is_changing:
            yield from self._store_token(prefix, marker, saved, saved.token)

    def _store_token(self, prefix: str, marker: Marker, saved: _Saved, token: str) -> Flow[None]:
        status = yield calls.durable.write_controls(
            prefix, marker, self._rows.database, saved=saved.token, new_token=token
        )
        Marker.verify(status)

    def _save(
        self, shard: int, old: object, new: _Saved, changes: Mapping[bytes, str | None]
    ) -> None:
        """Save a shard's token and controls, unless another relay has replaced the `old` token."""
        using = self._rows.using
        with query_timeout(connections[using]), transaction.atomic(using=using):
            is_replaced = state.replace(using, self._queue, _get_token_name(shard), old, list(new))
            if is_replaced:
                state.write(using, self._queue, changes)

    def _compare_with_mirror(
        self, shard: int, layout: Layout, controls: Mapping[bytes, str]
    ) -> dict[bytes, str | None]:
        """Return the writes that make the mirror match a shard's controls. None deletes a name."""
        queue_wide_names = _get_queue_wide_names(shard)
        # A loss can bring back a retired shard, which must then get the controls of shard 0.
        retired_names = set(_list_retired_names(layout)) if shard == 0 else set()

        def belongs_to_shard(name: bytes) -> bool:
            if state.get_kind(name) in state.GROUP_KINDS:
                return _is_group_on_shard(state.get_subject(name), shard, layout)
            return name in queue_wide_names

        # During resharding, a scan can miss a moving group on both shards. No group then belongs to
        # a shard, and the controls of groups are added to the mirror but never deleted.
        changes: dict[bytes, str | None] = {}
        for name, value in _to_mirror_names(controls, shard).items():
            # While a shard had lost its layout, it may have been given other shards' controls.
            if layout.is_changing or belongs_to_shard(name):
                changes[name] = value

        for page in state.read_pages(self._rows.using, self._queue):
            for name, mirrored_value in page.items():
                if changes.get(name) == mirrored_value:
                    del changes[name]  # The mirror is already up to date.
                elif name not in changes and belongs_to_shard(name):
                    changes[name] = None  # An operator has removed the control.
                elif name in retired_names:
                    changes[name] = None
        return changes

    def _read_page(
        self, prefix: str, marker: Marker | None, saved: _Saved, cursor: str = ""
    ) -> calls.ScriptCall[ControlPage | None]:
        """Build a call whose result is None if the shard lacks the saved token."""
        return calls.durable.read_controls(prefix, marker, self._rows.database, saved.token, cursor)


def _may_have_lost_controls(saved: _Saved, page: ControlPage | None) -> bool:
    """Return whether a shard's reply to `read_controls` fails to prove that it has lost nothing."""
    if page is None:  # The shard lacks the saved token.
        return True
    if not saved.token:  # The shard has never been mirrored, so a loss would go unnoticed.
        return True
    # Resharding can lose a group's control between two shards that both keep their tokens. A token
    # therefore ends with the layout for which it is valid. Until resharding has ended, the suffix
    # is empty, and matches any token.
    return not saved.token.endswith(page.mirror_token_suffix)


def _build_token(previous_token: str, page: ControlPage) -> str:
    """Return a new mirror token: "<time in hex><random digits><suffix of the layout>"."""
    previous_ms = int(previous_token[:_TOKEN_TIME_DIGITS], 16) if previous_token else 0
    # Tokens must sort in the order in which they were saved, even if the clock moves backwards.
    time_ms = max(page.now_ms, previous_ms + 1)
    random_digits = new_id()[-_TOKEN_RANDOM_DIGITS:]
    return f"{time_ms:0{_TOKEN_TIME_DIGITS}x}{random_digits}{page.mirror_token_suffix}"


def _is_group_on_shard(group: str, shard: int, layout: Layout) -> bool:
    """Return whether a group is known to be on a shard. During resharding, no group is."""
    return not layout.is_changing and layout.shard_of(group) == shard


def _get_token_name(shard: int) -> bytes:
    return state.get_name(state.MIRROR_TOKEN, shard)


def _list_retired_names(layout: Layout) -> list[bytes]:
    """Return the names of the tokens and queue-wide controls of the shards that aren't in use."""
    shards = range(layout.in_use, MAX_SHARDS)
    return [state.get_name(kind, shard) for kind in state.SHARD_KINDS for shard in shards]


def _get_saved(stored: Mapping[bytes, Any], shard: int) -> _Saved:
    return _Saved(*stored.get(_get_token_name(shard), ()))


def _get_queue_wide_names(shard: int) -> dict[bytes, bytes]:
    """Map the mirror's names of a shard's queue-wide controls to the names that scripts use."""
    return {
        state.get_name(state.STOP, shard): state.STOP,
        state.get_name(state.TOPIC_PAUSES, shard): state.TOPIC_PAUSES,
        state.get_name(state.QUEUE_RATE, shard): state.GROUP_RATE,  # With an empty group.
    }


def _to_script_names(stored: Mapping[bytes, Any], shard: int) -> dict[bytes, str]:
    """Select a shard's queue-wide controls and all groups' controls, as scripts name them."""
    script_names = _get_queue_wide_names(shard)
    controls = {}
    for name, value in stored.items():
        if name in script_names:
            controls[script_names[name]] = value
        elif state.get_kind(name) in state.GROUP_KINDS:
            controls[name] = value
    return controls


def _to_mirror_names(controls: Mapping[bytes, str], shard: int) -> dict[bytes, str]:
    """Return the controls that a script has read from a shard, as the mirror names them."""
    mirror_names = {script: mirror for mirror, script in _get_queue_wide_names(shard).items()}
    return {mirror_names.get(name, name): value for name, value in controls.items()}
