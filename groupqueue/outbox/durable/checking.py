"""Verify that the shards have every kept row, and restore the groups that they don't have.

Asking about every row on every poll would be too slow, so each row is only checked once:

- The call that checks rows also stores a random *checkpoint token* on the shard, and the relay
  saves that token in the database's checkpoint. A loss returns a shard to an earlier state, so a
  shard that still has the token still has the rows that were found with it.
- The rows that were found are *marked*: their `checked` column gets the checkpoint's number. On
  PostgreSQL, where that update is expensive, the checkpoint can instead *cover* all new rows up to
  a primary key.
- If a shard lacks its token, the number is incremented, which makes all rows unchecked again.

The database's *provenance* says which database and Redis its rows belong to. Rows that came with
a copy of another environment's database are *inherited*, and aren't restored; see provenances.py.
"""

from __future__ import annotations

import contextlib
import logging
import time
from collections import deque
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from groupqueue.core import calls
from groupqueue.core.calls import Flow, ScriptCall
from groupqueue.core.identifiers import new_id
from groupqueue.outbox import queries
from groupqueue.outbox.durable import checkpoints, provenances, state
from groupqueue.outbox.durable.checkpoints import Checkpoint
from groupqueue.outbox.durable.restoring import Restorer
from groupqueue.outbox.durable.rows import MAX_KEY, NEVER_CHECKED, CheckCursor, KeptRows, Unchecked
from groupqueue.outbox.durable.shard_errors import ShardErrors
from groupqueue.outbox.failures import Failures

log = logging.getLogger("groupqueue")

REFRESH_SECONDS = 10.0
"""How often to ask the database for its identity."""
HEARTBEAT_MS = 30_000
"""How often to record that the queue has a relay."""
# A single conflict can be harmless: another relay was the leader for a while, and the shard has
# then lost that relay's token.
MIN_CONFLICTS = 3
CONFLICT_WINDOW_SECONDS = 60.0


class _Outdated(Exception):
    """A shard has lost data, or another relay has taken over. The next pass starts afresh."""


class _ShardCheck(NamedTuple):
    """The result of looking for some rows on their shard."""

    token: str
    """The new checkpoint token that was stored on the shard."""
    lost: dict[str, str]
    """The groups of the unfinished messages that the shard lacked at that moment, by id."""


class Checker:
    """Checks each row once, and again after a loss."""

    def __init__(self, rows: KeptRows, restorer: Restorer) -> None:
        self._rows = rows
        self._restorer = restorer
        self._shards = rows.config.shards
        self._checkpoint = Checkpoint(number=0, tokens={})
        """The checkpoint as this relay last read or saved it."""
        self.errors = ShardErrors()
        """The shards that have failed in this pass. The rest of the pass skips them."""
        self._failures = Failures(rows.config.name, rows.using, "check message", rows.check_access)
        self._inherited: provenances.Inherited | None = None
        self._own_tokens: dict[int, str] = {}
        """The last checkpoint token that this relay has saved, by shard."""
        self._conflict_times: deque[float] = deque(maxlen=MIN_CONFLICTS)
        self._refresh_provenance_at = 0.0
        self._watch = provenances.Watch(rows)
        self._has_warned_of_dump = False

    def run_pass(self) -> Flow[None]:
        """Verify the shards' checkpoint tokens, and check the rows that are unchecked.

        The groups that senders are waiting for go first. They are restored in this flow, because
        two restores of one group would make it look incomplete to each other.
        """
        rows = self._rows
        self.errors = ShardErrors()
        # Read the checkpoint before the provenance. Adopting inherited rows changes both, so a pass
        # that has read the old provenance also has the old checkpoint, and fails to save it.
        checkpoint = checkpoints.read(rows)
        stored = state.read(rows.using, rows.config.name, [state.PROVENANCE, state.RELAYED_AT])
        provenance = stored.get(state.PROVENANCE)
        if self._watch.is_loading(provenance):  # It has vanished, as while a dump is loaded.
            self._warn_of_dump()
            return
        self._has_warned_of_dump = False

        self._checkpoint = checkpoint or checkpoints.create(rows)
        self._inherited = yield from provenances.establish(rows, provenance)
        if self._inherited:
            provenances.report(rows, self._inherited)
        with contextlib.suppress(_Outdated):
            yield from self._verify_tokens()
            self._refresh_provenance(provenance)
            self._record_heartbeat(stored.get(state.RELAYED_AT, 0))
            yield from self._restore_broken_groups()
            yield from self._check_rows()
        self.errors.raise_first()

    def _warn_of_dump(self) -> None:
        if self._has_warned_of_dump:
            return
        self._has_warned_of_dump = True
        queue = self._rows.config.name
        log.warning(
            "Not restoring queue %r while database %r is being replaced. If it was only"
            " emptied, restart the workers",
            queue,
            self._rows.using,
            extra={"action": "relay_failed", "queue": queue},
        )

    def _refresh_provenance(self, provenance: state.Provenance | None) -> None:
        if self.errors:  # The provenance may only name a Redis whose shards all have their tokens.
            return
        if time.monotonic() >= self._refresh_provenance_at:
            self._refresh_provenance_at = time.monotonic() + REFRESH_SECONDS
            provenances.refresh(self._rows, provenance)

    def _record_heartbeat(self, last_heartbeat_ms: int) -> None:
        # The last heartbeat is in the future if another host's clock is ahead.
        if abs(queries.now_ms() - last_heartbeat_ms) > HEARTBEAT_MS:
            self._write_time(state.RELAYED_AT)

    def _restore_broken_groups(self) -> Flow[None]:
        """Restore the groups that senders can't append to, because earlier messages are lost."""
        by_shard: dict[int, list[str]] = {}
        for group in self._restorer.broken_groups:
            shard = self._shards.layout.shard_of(group)
            by_shard.setdefault(shard, []).append(group)
        for shard, groups in by_shard.items():
            if shard in self.errors:
                continue
            with self.errors.catch(shard):
                skipped = yield from self._restorer.restore(groups)
                self._restorer.broken_groups.difference_update(groups)
                self._restorer.repaired_groups.update(set(groups) - skipped)

    # Verifying tokens -----------------------------------------------------------------------

    def _verify_tokens(self) -> Flow[None]:
        """If any shard lacks its token, give it a new one and start a new check of all rows."""
        new_tokens: dict[int, str] = {}
        for shard in range(self._shards.layout.in_use):
            with self.errors.catch(shard):
                is_intact = yield from self._has_token(shard, self._checkpoint.get_token(shard))
                if is_intact:
                    continue
                yield from self._detect_conflict(shard)
                new_tokens[shard] = yield from self._store_new_token(shard)
        if new_tokens:
            next_check = self._checkpoint._replace(number=self._checkpoint.number + 1)
            self._save(next_check, new_tokens)

    def _store_new_token(self, shard: int) -> Flow[str]:
        token = new_id()
        yield from self._call_check_kept(shard, new_token=token)
        return token

    def _has_token(self, shard: int, token: str | None) -> Flow[bool]:
        if not token:
            return False
        reply = yield from self._call_check_kept(shard, required=token)
        return reply is not None

    def _detect_conflict(self, shard: int) -> Flow[None]:
        """Report a relay that uses the same database with another Redis or prefix.

        The shard lacks the checkpoint's token. If it still has the last token that this relay
        saved, another relay has saved a token since, and has probably stored it elsewhere.
        """
        has_own_token = yield from self._has_token(shard, self._own_tokens.get(shard))
        if not has_own_token:
            return
        now = time.monotonic()
        self._conflict_times.append(now)
        recent = [at for at in self._conflict_times if now - at < CONFLICT_WINDOW_SECONDS]
        if len(recent) < MIN_CONFLICTS:
            return
        self._conflict_times.clear()
        self._write_time(state.CONFLICT_AT)
        queue = self._rows.config.name
        using = self._rows.using
        log.error(
            "Workers that use another Redis server or PREFIX also relay queue %r from database"
            " %r, so messages are handled twice. Stop any workers that have outdated settings."
            " Sites that share a database need different queue names: stop one site's workers, and"
            " rename its queue, so that the old name is no longer in its GROUPQUEUE. The other"
            " site's workers then run its unfinished calls, so they need its code",
            queue,
            using,
            extra={"action": "relays_conflict", "queue": queue, "database": using},
        )

    # Checking rows --------------------------------------------------------------------------

    def _check_rows(self) -> Flow[None]:
        """Check the unchecked rows that exist at this moment.

        Later rows wait for the next pass. New rows are listed first, so a busy queue would
        otherwise never reach its older rows. The next pass may also be able to cover them.
        """
        rows = self._rows
        self._limit_coverage()
        # A migrating group has no fixed shard. All rows are checked when resharding has ended,
        # because the new layout invalidates the tokens.
        if self._shards.layout.is_changing:
            return
        if not rows.list_unchecked(self._checkpoint.number, self._checkpoint.cursor, 1):
            return
        # The key up to which no more rows can be committed, or 0 if the database can't tell.
        final_key = checkpoints.get_final_key(rows)
        if final_key:
            yield from self._check_rows_up_to(final_key, can_cover=True)
        else:  # A row with a lower key may yet appear, and mustn't count as checked.
            last_key = checkpoints.get_last_key(rows.using)
            yield from self._check_rows_up_to(last_key, can_cover=False)

    def _limit_coverage(self) -> None:
        """Stop covering the keys above that of the table's last row.

        If the key sequence has been reset, new rows get these keys, and would count as checked.
        """
        if not self._checkpoint.covered:
            return
        last_key = checkpoints.get_last_key(self._rows.using)
        if last_key < self._checkpoint.covered:
            self._save(self._checkpoint.with_covered(last_key), new_tokens={})

    def _check_rows_up_to(self, last_key: int, *, can_cover: bool) -> Flow[None]:
        """Check the unchecked rows whose keys are at most `last_key`, a page at a time."""
        after = self._checkpoint.cursor
        while not self._shards.layout.is_changing:
            listed = self._rows.list_unchecked(self._checkpoint.number, after)
            if not listed:
                return
            page = [row for row in listed if row.key <= last_key]
            can_cover = yield from self._check_page(page, can_cover=can_cover)
            yield from self._restore_broken_groups()  # Senders may have found more meanwhile.
            yield 0.0  # Let the relay do other work.
            if len(listed) < queries.MAX_BATCH_ROWS:
                return
            after = listed[-1].cursor
            if after.key > last_key:
                # Rows are listed by `checked` and then by key, so the remaining rows with this
                # `checked` value are too new as well. Skip to the next value.
                after = CheckCursor(after.checked, MAX_KEY)

    def _check_page(self, page: Sequence[Unchecked], *, can_cover: bool) -> Flow[bool]:
        """Check rows and record the result. Return whether the next page can be covered too."""
        checked_ids, new_tokens = yield from self._check_on_shards(page)
        covered = _get_coverable_rows(page, checked_ids) if can_cover else []
        uncovered = page[len(covered) :]
        if checked_ids:
            checkpoint = self._checkpoint
            if covered:
                checkpoint = checkpoint.with_covered(covered[-1].key)
            # Save the tokens before marking rows. Only the new tokens reveal a loss of these rows.
            self._save(checkpoint, new_tokens)
            self._mark([row.message_id for row in uncovered if row.message_id in checked_ids])
        return can_cover and not uncovered

    def _check_on_shards(self, page: Sequence[Unchecked]) -> Flow[tuple[set[str], dict[int, str]]]:
        """Return the ids of the rows that need no further check, and each shard's new token."""
        checked_ids: set[str] = set()
        ids_by_shard: dict[int, set[str]] = {}
        for row in page:
            if self._inherited and row.key <= self._inherited.kept:
                checked_ids.add(row.message_id)  # The rows of a copied database aren't restored.
            else:
                shard = self._shards.layout.shard_of(row.group)
                ids_by_shard.setdefault(shard, set()).add(row.message_id)

        new_tokens: dict[int, str] = {}
        for shard, ids in ids_by_shard.items():
            if shard in self.errors:
                continue
            with self.errors.catch(shard):
                check = yield from self._check_and_restore(shard, ids)
                new_tokens[shard] = check.token
                checked_ids |= ids.difference(check.lost)
        return checked_ids, new_tokens

    def _check_and_restore(self, shard: int, ids: Collection[str]) -> Flow[_ShardCheck]:
        """Check rows on a shard. If any are lost, restore their groups and check once more."""
        check = yield from self._check_shard(shard, ids)
        if not check.lost:
            return check
        distinct_groups = list(dict.fromkeys(check.lost.values()))
        yield from self._restorer.restore(distinct_groups)
        return (yield from self._check_shard(shard, ids))

    def _check_shard(self, shard: int, ids: Collection[str]) -> Flow[_ShardCheck]:
        """Look for rows on a shard and store a new token, provided that it has its saved token."""
        token = new_id()
        # A shard that was added during this pass has no saved token. It can't have the new token
        # either, so requiring that one ends the pass.
        required = self._checkpoint.get_token(shard) or token
        missing = yield from self._call_check_kept(shard, ids, required=required, new_token=token)
        if missing is None:
            raise _Outdated
        return _ShardCheck(token, lost=self._rows.confirm_lost(missing))

    def _mark(self, message_ids: Sequence[str]) -> None:
        """Mark rows as checked. A row that can't be written is checked again in a later pass."""
        # Try all rows at once, and after an error smaller parts, to leave out only those that fail.
        for attempt in self._failures.isolate(message_ids, skipped=set()):
            with attempt.catch(), attempt.limit():
                self._rows.mark_checked(self._checkpoint.number, attempt.keys)

    # Helpers --------------------------------------------------------------------------------

    def _call_check_kept(
        self, shard: int, ids: Collection[str] = (), *, required: str = "", new_token: str = ""
    ) -> Flow[set[str] | None]:
        """Return the ids that a shard lacks, or None if it lacks the `required` token.

        Unless the result is None, the shard also stores `new_token`, if one is given.
        """
        database = self._rows.database

        def build_call(prefix: str) -> ScriptCall[set[str] | None]:
            return calls.durable.check_kept(
                prefix, database, ids, required=required, new_token=new_token
            )

        return self._shards.at(shard, build_call)

    def _save(self, checkpoint: Checkpoint, new_tokens: Mapping[int, str]) -> None:
        """Replace the stored checkpoint, or end the pass if it has changed since it was read."""
        checkpoint = checkpoint.with_tokens(new_tokens)
        if not checkpoints.save(self._rows, old=self._checkpoint, new=checkpoint):
            raise _Outdated
        self._checkpoint = checkpoint
        self._own_tokens.update(new_tokens)

    def _write_time(self, name: bytes) -> None:
        state.write(self._rows.using, self._rows.config.name, {name: queries.now_ms()})


def _get_coverable_rows(page: Sequence[Unchecked], checked_ids: set[str]) -> list[Unchecked]:
    """Return the rows at the start of a page that the checkpoint can cover.

    Covering a key covers all new rows below it, so it can't skip a row that is still unchecked.
    It also has no effect on a row that an earlier check has marked.
    """
    coverable = []
    for row in page:
        if row.checked != NEVER_CHECKED or row.message_id not in checked_ids:
            break
        coverable.append(row)
    return coverable
