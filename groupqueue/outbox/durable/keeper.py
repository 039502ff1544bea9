"""The relay's work on kept rows: delete the finished ones, and restore the lost ones."""

from __future__ import annotations

import time
from functools import partial

from django.db import Error

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.calls.durable import KeptIds, Marker
from groupqueue.core.database_errors import ErrorKind, classify
from groupqueue.exceptions import GroupQueueError
from groupqueue.outbox.durable.checking import Checker
from groupqueue.outbox.durable.journal import apply_journal
from groupqueue.outbox.durable.restoring import Restorer
from groupqueue.outbox.durable.rows import KeptRows
from groupqueue.outbox.durable.shard_errors import ShardErrors
from groupqueue.outbox.durable.sweeping import sweep_shard
from groupqueue.outbox.sliced_flows import SlicedFlow
from groupqueue.transport.redis import RedisTransport

SLICE_SECONDS = 0.3
# A purge sweeps its own group within this time, which makes sweeping the whole shard unnecessary.
SWEEP_DELAY_SECONDS = 5.0
# While older workers are running, sweeps take at most about a fifth of the relay's time.
SWEEP_PAUSE_FACTOR = 4


class Keeper:
    """Maintains the kept rows of one queue in one database."""

    def __init__(self, queue: str, using: str) -> None:
        self._rows = rows = KeptRows(queue, using)
        self._shards = rows.config.shards
        self.restorer = Restorer(rows)
        self._may_have_rows = True
        """Whether rows may be left from when DURABLE was on, even if no shard knows of them."""
        self._sweep_at: dict[str, float] = {}
        steps = [self._discard]
        if rows.config.durable:
            checker = Checker(rows, self.restorer)
            steps = [self._apply_journals, checker.run_pass, self._sweep]
        self._flows = [SlicedFlow(step) for step in steps]
        self._is_server_tracking = False

    @property
    def has_more(self) -> bool:
        """Whether the last call to `run` ran out of time."""
        return any(flow.is_suspended for flow in self._flows)

    def run(
        self,
        transport: RedisTransport,
        broken_groups: set[str],
        share: float,
        *,
        is_server_tracking: bool,
    ) -> None:
        """Do each kind of work for `share` times SLICE_SECONDS.

        `broken_groups` are those that a sender found to be incomplete but couldn't restore.
        `is_server_tracking` is whether any shard has the ids of kept rows.
        """
        self.restorer.broken_groups |= broken_groups
        self._is_server_tracking = is_server_tracking
        failure = None
        for flow in self._flows:
            try:
                flow.run(transport, time.monotonic() + SLICE_SECONDS * share)
            except GroupQueueError as error:  # The other flows may still serve other shards.
                failure = failure or error
        if not self.has_more:
            self.restorer.report()
        if failure:
            raise failure

    def _apply_journals(self) -> Flow[None]:
        errors = ShardErrors()
        for shard, prefix in enumerate(self._shards.prefixes):
            with errors.catch(shard):
                if (yield from apply_journal(self._rows, prefix)).needs_sweep:
                    self._sweep_at.setdefault(prefix, time.monotonic() + SWEEP_DELAY_SECONDS)
                else:
                    self._sweep_at.pop(prefix, None)
        errors.raise_first()

    def _sweep(self) -> Flow[None]:
        errors = ShardErrors()
        for shard, prefix in enumerate(self._shards.prefixes):
            started_at = time.monotonic()
            if self._sweep_at.get(prefix, started_at + 1) > started_at:
                continue
            with errors.catch(shard):
                yield from self._shards.at(shard, self._sweep_unless_resharding)
            pause = SWEEP_PAUSE_FACTOR * (time.monotonic() - started_at)
            self._sweep_at[prefix] = time.monotonic() + max(SWEEP_DELAY_SECONDS, pause)
        errors.raise_first()

    def _sweep_unless_resharding(self, prefix: str) -> Flow[bool]:
        self._shards.check_not_resharding("sweeping the kept rows")
        return sweep_shard(prefix, self._rows.database)

    def _discard(self) -> Flow[None]:
        """Delete all rows, and then the ids that have no row, because DURABLE is off."""
        try:
            while (self._may_have_rows or self._is_server_tracking) and self._rows.discard_page():
                yield 0.0
        except Error as error:
            # A project that has never used the setting may lack the table, or access to it.
            if classify(error) not in (ErrorKind.MISSING_SCHEMA, ErrorKind.PERMANENT):
                raise
            self._is_server_tracking = False
        self._may_have_rows = False
        errors = ShardErrors()
        for shard, prefix in enumerate(self._shards.prefixes if self._is_server_tracking else ()):
            with errors.catch(shard):
                yield from apply_journal(self._rows, prefix)
                yield from self._drop_ids(prefix)
        errors.raise_first()

    def _drop_ids(self, prefix: str) -> Flow[None]:
        rows, cursor = self._rows, ""
        scan = partial(calls.durable.scan_kept, prefix, Marker(), rows.database)
        while cursor != "0":
            page: KeptIds = yield scan(cursor=cursor or "0")
            Marker.verify(page.status)
            cursor, ids = page.cursor, [message_id for _, message_id in page.messages]
            for chunk in list(calls.common.chunked(ids, calls.durable.MAX_KEPT_PER_CALL)) or [[]]:
                # A publisher that still has the setting may be about to keep a pending row.
                with_rows = rows.find_pending(chunk).keys() | rows.find_groups(chunk).keys()
                yield calls.durable.drop_kept(prefix, rows.database, set(chunk) - with_rows)
