"""Verify that the shards have every kept row, and restore the groups that they don't have."""

from __future__ import annotations

import contextlib
import itertools
import logging
import time
from collections import deque
from collections.abc import Collection, Sequence
from functools import partial
from typing import Any

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.identifiers import new_id
from groupqueue.outbox import queries
from groupqueue.outbox.durable import checkpoints, origins, state
from groupqueue.outbox.durable.checkpoints import Checkpoint
from groupqueue.outbox.durable.restoring import Restorer
from groupqueue.outbox.durable.rows import MAX_KEY, KeptRows, Unchecked
from groupqueue.outbox.durable.shard_errors import ShardErrors
from groupqueue.outbox.failures import Failures

log = logging.getLogger("groupqueue")

REFRESH_SECONDS = 10.0
"""How often to ask the database for its identity."""
HEARTBEAT_MS = 30_000
# One foreign checkpoint token can be due to a change of leader, followed by a loss.
MIN_CONFLICTS, CONFLICT_WINDOW_SECONDS = 3, 60.0


class _Outdated(Exception):
    """A shard has lost data, or another relay has taken over. The next pass starts afresh."""


class Checker:
    """Checks each row once, and again after a loss."""

    def __init__(self, rows: KeptRows, restorer: Restorer) -> None:
        self._rows = rows
        self._restorer = restorer
        self._shards = rows.config.shards
        self._checkpoint = Checkpoint(0, {})
        self._errors = ShardErrors()
        self._failures = Failures(rows.config.name, rows.using, "check message", rows.check_access)
        self._inherited: origins.Inherited | None = None
        self._own_checkpoint_tokens: dict[str, str] = {}
        self._conflicts: deque[float] = deque(maxlen=MIN_CONFLICTS)
        self._refresh_at = 0.0
        self._watch, self._is_waiting = origins.Watch(rows), False

    def run_pass(self) -> Flow[None]:
        """Verify the shards' checkpoint tokens, and check the rows that are unchecked.

        The groups that senders are waiting for go first. They are restored in this flow, because
        two restores of one group would make it look incomplete to each other.
        """
        rows, self._errors = self._rows, ShardErrors()
        # Adopting rows changes the checkpoint, so reading it first invalidates an outdated pass.
        checkpoint = checkpoints.read(rows)
        stored = state.read(rows.using, rows.config.name, [state.ORIGIN, state.RELAYED_AT])
        origin = stored.get(state.ORIGIN)
        was_waiting, self._is_waiting = self._is_waiting, self._watch.is_loading(origin)
        if self._is_waiting:
            if not was_waiting:
                log.warning(
                    "Not restoring queue %r while database %r is being replaced. If it was only"
                    " emptied, restart the workers",
                    rows.config.name,
                    rows.using,
                    extra={"action": "relay_failed", "queue": rows.config.name},
                )
            return
        self._checkpoint = checkpoint or checkpoints.create(rows)
        self._inherited = yield from origins.check(rows, origin)
        if self._inherited:
            origins.report(rows, self._inherited)
        with contextlib.suppress(_Outdated):
            yield from self._verify_checkpoint_tokens()
            self._record_presence(origin, stored.get(state.RELAYED_AT, 0))
            yield from self._restore_broken()
            yield from self._check_rows()
        self._errors.raise_first()

    def _record_presence(self, origin: Any, relayed_ms: int) -> None:
        if time.monotonic() >= self._refresh_at and not self._errors:
            self._refresh_at = time.monotonic() + REFRESH_SECONDS
            origins.refresh(self._rows, origin)
        if abs(queries.now_ms() - relayed_ms) > HEARTBEAT_MS:
            self._write_time(state.RELAYED_AT)

    def _check_rows(self) -> Flow[None]:
        rows, number, covered = self._rows, self._checkpoint.number, self._checkpoint.covered
        # If the keys' sequence has been reset, new rows would otherwise count as checked.
        if covered and (last_key := checkpoints.get_last_key(rows.using)) < covered:
            self._save(self._checkpoint.with_covered(covered := last_key))
        after = 0, covered
        # A migrating group has no fixed shard. The final layout invalidates all tokens.
        if self._shards.layout.is_changing or not rows.list_unchecked(number, after, 1):
            return
        final_key = checkpoints.get_final_key(rows.using)
        can_cover, last_key = bool(final_key), final_key or checkpoints.get_last_key(rows.using)
        while not self._shards.layout.is_changing and (page := rows.list_unchecked(number, after)):
            is_last = len(page) < queries.MAX_BATCH_ROWS
            # New rows sort first, so without a limit a busy queue would starve its idle groups.
            # They aren't final yet either, so leaving them to the next pass saves marking them.
            after = (page[-1].checked, MAX_KEY) if page[-1].key > last_key else page[-1][:2]
            page = [row for row in page if row.key <= last_key]
            can_cover = yield from self._check_page(page, can_cover=can_cover)
            yield from self._restore_broken()
            yield 0.0
            if is_last:
                return

    def _restore_broken(self) -> Flow[None]:
        by_shard: dict[int, list[str]] = {}
        for group in self._restorer.broken_groups:
            by_shard.setdefault(self._shards.layout.shard_of(group), []).append(group)
        for shard, groups in by_shard.items():
            if shard not in self._errors:
                with self._errors.catch(shard):
                    skipped = yield from self._restorer.restore(groups)
                    self._restorer.broken_groups.difference_update(groups)
                    self._restorer.repaired_groups.update(set(groups) - skipped)

    def _verify_checkpoint_tokens(self) -> Flow[None]:
        tokens = {}
        for shard in range(self._shards.layout.in_use):
            with self._errors.catch(shard):
                known = self._checkpoint.tokens.get(str(shard))
                if not known or (yield from self._call(shard, (), required=known)) is None:
                    yield from self._detect_conflict(shard)
                    yield from self._call(shard, (), new_token=(token := new_id()))
                    tokens[str(shard)] = token
        if tokens:
            self._save(self._checkpoint._replace(number=self._checkpoint.number + 1), tokens)

    def _detect_conflict(self, shard: int) -> Flow[None]:
        """Report another relay whose tokens keep replacing the ones that this shard still has."""
        own = self._own_checkpoint_tokens.get(str(shard))
        if not own or (yield from self._call(shard, (), required=own)) is None:
            return
        self._conflicts.append(now := time.monotonic())
        count = sum(now - other < CONFLICT_WINDOW_SECONDS for other in self._conflicts)
        if count >= MIN_CONFLICTS:
            self._conflicts.clear()
            self._write_time(state.CONFLICT_AT)
            queue, using = self._rows.config.name, self._rows.using
            log.error(
                "Workers that use another Redis server also relay queue %r from database %r, so"
                " messages are handled on both. Stop the workers of one of the servers",
                queue,
                using,
                extra={"action": "relays_conflict", "queue": queue, "database": using},
            )

    def _check_page(self, page: Sequence[Unchecked], *, can_cover: bool) -> Flow[bool]:
        """Check rows and record the result. Return whether the checkpoint covers all of them."""
        by_shard: dict[int, dict[str, str]] = {}
        done, tokens = set[str](), {}
        for _, key, message_id, group in page:
            if self._inherited and key <= self._inherited.kept:
                done.add(message_id)
            else:
                by_shard.setdefault(self._shards.layout.shard_of(group), {})[message_id] = group
        for shard, groups in by_shard.items():
            if shard not in self._errors:
                with self._errors.catch(shard):
                    tokens[str(shard)], found = yield from self._check_shard(shard, groups)
                    done |= found
        # Advancing a key is much cheaper than updating the rows, but it can't skip any.
        covered = list(
            itertools.takewhile(
                lambda row: not row.checked and row.message_id in done, page if can_cover else ()
            )
        )
        if done:
            checkpoint = self._checkpoint
            self._save(checkpoint.with_covered(covered[-1].key) if covered else checkpoint, tokens)
            rest = (row.message_id for row in page[len(covered) :] if row.message_id in done)
            for attempt in self._failures.isolate(rest, set()):
                with attempt.catch(), attempt.limit():
                    self._rows.mark_checked(checkpoint.number, attempt.keys)
        return can_cover and len(covered) == len(page)

    def _check_shard(self, shard: int, groups: dict[str, str]) -> Flow[tuple[str, set[str]]]:
        """Return a new token, and the ids that had finished or were there when it was stored."""
        required, lost = self._checkpoint.tokens.get(str(shard)), dict[str, str]()
        for _ in range(2):
            if lost:
                yield from self._restorer.restore(dict.fromkeys(lost.values()))
            token = new_id()
            missing = yield from self._call(
                shard, groups, required=required or token, new_token=token
            )
            if missing is None:
                raise _Outdated
            if not (lost := self._rows.confirm_lost(missing)):
                break
        return token, groups.keys() - lost.keys()

    def _call(self, shard: int, ids: Collection[str], **tokens: str) -> Flow[set[str] | None]:
        check = partial(calls.durable.check_kept, database=self._rows.database, rows=ids, **tokens)
        return self._shards.at(shard, check)

    def _save(self, checkpoint: Checkpoint, tokens: dict[str, str] | None = None) -> None:
        checkpoint = checkpoint._replace(tokens=checkpoint.tokens | (tokens or {}))
        if not checkpoints.save(self._rows, self._checkpoint, checkpoint):
            raise _Outdated
        self._checkpoint = checkpoint
        self._own_checkpoint_tokens |= tokens or {}

    def _write_time(self, name: bytes) -> None:
        state.write(self._rows.using, self._rows.config.name, {name: queries.now_ms()})
