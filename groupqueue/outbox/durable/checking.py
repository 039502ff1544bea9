"""Verify that the shards have every kept row, and restore the groups that they don't have."""

from __future__ import annotations

import contextlib
from collections.abc import Collection
from functools import partial

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.identifiers import new_id
from groupqueue.outbox.durable.restoring import Restorer
from groupqueue.outbox.durable.rows import Checkpoint, KeptRows
from groupqueue.outbox.durable.shard_errors import ShardErrors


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

    def run_pass(self) -> Flow[None]:
        """Verify the shards' tokens, and check the rows that are unchecked.

        The groups that senders are waiting for go first. They are restored in this flow, because
        two restores of one group would make it look incomplete to each other.
        """
        self._checkpoint, self._errors = self._rows.get_checkpoint(), ShardErrors()
        with contextlib.suppress(_Outdated):
            yield from self._verify_tokens()
            yield from self._restore_broken()
            yield from self._check_rows()
        self._errors.raise_first()

    def _check_rows(self) -> Flow[None]:
        after, upto = (0, 0), None
        # A migrating group has no fixed shard. The final layout invalidates all tokens.
        while not self._shards.layout.is_changing and (
            page := self._rows.list_unchecked(self._checkpoint.number, after, upto)
        ):
            yield from self._check_page(page)
            yield from self._restore_broken()
            yield 0.0
            if len(page) < calls.durable.MAX_KEPT_PER_CALL:
                return
            # New rows sort first, so without a limit a busy queue would starve its idle groups.
            after, upto = page[-1][:2], upto or self._rows.get_last_key()

    def _restore_broken(self) -> Flow[None]:
        by_shard: dict[int, list[str]] = {}
        for group in self._restorer.broken_groups:
            by_shard.setdefault(self._shards.layout.shard_of(group), []).append(group)
        for shard, groups in by_shard.items():
            if shard not in self._errors:
                with self._errors.catch(shard):
                    yield from self._restorer.restore(groups)

    def _verify_tokens(self) -> Flow[None]:
        tokens = {}
        for shard in range(self._shards.layout.in_use):
            with self._errors.catch(shard):
                known = self._checkpoint.tokens.get(str(shard))
                if not known or (yield from self._call(shard, (), required=known)) is None:
                    yield from self._call(shard, (), token=(token := new_id()))
                    tokens[str(shard)] = token
        if tokens:
            self._save(self._checkpoint.number + 1, tokens)

    def _check_page(self, page: Collection[tuple[int, int, str, str]]) -> Flow[None]:
        by_shard: dict[int, dict[str, str]] = {}
        for _, _, message_id, group in page:
            by_shard.setdefault(self._shards.layout.shard_of(group), {})[message_id] = group
        present, tokens = set[str](), {}
        for shard, groups in by_shard.items():
            if shard not in self._errors:
                with self._errors.catch(shard):
                    tokens[str(shard)], found = yield from self._check_shard(shard, groups)
                    present |= found
        if present:
            self._save(self._checkpoint.number, tokens)
            keys = [key for _, key, message_id, _ in page if message_id in present]
            self._rows.mark_checked(self._checkpoint.number, keys)

    def _check_shard(self, shard: int, groups: dict[str, str]) -> Flow[tuple[str, set[str]]]:
        """Return a new token, and the ids that the shard had when it stored that token."""
        required, missing = self._checkpoint.tokens.get(str(shard)), set[str]()
        for _ in range(2):
            if missing:
                lost = [group for message_id, group in groups.items() if message_id in missing]
                yield from self._restorer.restore(dict.fromkeys(lost))
            token = new_id()
            reply = yield from self._call(shard, groups, required=required or token, token=token)
            if reply is None:
                raise _Outdated
            if not (missing := reply):
                break
        return token, groups.keys() - missing

    def _call(self, shard: int, ids: Collection[str], **tokens: str) -> Flow[set[str] | None]:
        check = partial(calls.durable.check_kept, database=self._rows.database, rows=ids, **tokens)
        return self._shards.at(shard, check)

    def _save(self, number: int, tokens: dict[str, str]) -> None:
        checkpoint = Checkpoint(number, self._checkpoint.tokens | tokens)
        if not self._rows.save_checkpoint(self._checkpoint, checkpoint):
            raise _Outdated
        self._checkpoint = checkpoint
