"""Delete inbox rows that have expired and whose messages can no longer be delivered."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any, NamedTuple

from django.db import connections
from django.db.models import BigIntegerField, ExpressionWrapper, F, Q, QuerySet
from django.db.models.functions import Substr

from groupqueue import conf
from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.inspection.message_existence import find_stored
from groupqueue.core.messages import get_group_name
from groupqueue.database.query_timeouts import query_timeout
from groupqueue.exceptions import ServerUnavailable
from groupqueue.outbox import queries, sql
from groupqueue.outbox.backlog import get_outbox_databases, has_kept_rows
from groupqueue.outbox.durable.rows import KeptRows
from groupqueue.outbox.models import HandledMessages, InboxRecord
from groupqueue.outbox.sliced_flows import SlicedFlow
from groupqueue.transport.redis import RedisTransport

INTERVAL_SECONDS = 300.0
# Pruning shares a thread with the outbox relay, so it must not block for long.
MAX_SLICE_SECONDS = 0.5
# Every scan reads all dead letters, so checking many messages at once is more efficient.
MESSAGES_PER_SCAN = 20_000
ROWS_PER_QUERY = 500


class _Row(NamedTuple):
    pk: int
    group: str
    message_ids: list[str]


class InboxPruner:
    """Incrementally prunes a queue's inbox in one database. Each call has a time limit."""

    def __init__(self, queue: str, using: str) -> None:
        self._config = conf.get_config(queue)
        self._using = using
        # Keep the records for as long as a worker could still consider its lease valid.
        self._retention_seconds = max(self._config.inbox_retention, self._config.visibility_timeout)
        self._next_pass_at = 0.0
        self._flow = SlicedFlow(self.full_pass)

    @property
    def is_suspended(self) -> bool:
        """Whether the last call ran out of time before it had finished pruning."""
        return self._flow.is_suspended

    def prune(self, transport: RedisTransport, deadline: float) -> None:
        """Continue the current pass, or start one if it is due. `deadline` is a monotonic time."""
        now = time.monotonic()
        if self.is_suspended or now >= self._next_pass_at:
            self._next_pass_at = now + min(INTERVAL_SECONDS, self._retention_seconds / 2)
            self._flow.run(transport, min(deadline, now + MAX_SLICE_SECONDS))

    def full_pass(self) -> Flow[None]:
        """Check every expired inbox row, and delete those that are no longer needed."""
        queue = self._config.name
        records = InboxRecord.objects.filter(queue_key=queries.get_queue_key(queue))
        yield from self._prune_table(records, "seen_ms", "group_name", "message_id")
        # Given the plain column, SQLite picks its index and visits all rows in every query.
        is_sqlite = connections[self._using].vendor == "sqlite"
        fences = HandledMessages.objects.alias(name=Substr("queue", 1) if is_sqlite else F("queue"))
        name = self._config.stored_name
        # On MySQL, equality ignores case but `startswith` does not.
        fences = fences.filter(name=name, name__startswith=name)
        yield from self._prune_table(fences, "handled_ms", "place", "message_ids")

    def _prune_table(
        self, table: QuerySet[Any], time_field: str, group_field: str, ids_field: str
    ) -> Flow[None]:
        cutoff_ms = queries.now_ms() - round(self._retention_seconds * 1000)
        expired = table.using(self._using).filter(**{f"{time_field}__lt": cutoff_ms})
        # In this form, the time can't be looked up in its index, so the primary key is used. Django
        # would take the sum for a 32-bit integer, and omit the comparison as always true.
        time_ms = ExpressionWrapper(F(time_field) + 0, BigIntegerField())
        unchanged = table.using(self._using).alias(time=time_ms).filter(time__lt=cutoff_ms)
        ordered = expired.order_by(time_field, "pk")
        columns = ordered.values_list(time_field, "pk", group_field, ids_field)
        unread, has_more = Q(), True
        # Start with a small batch, so that even a short-lived burst worker deletes some rows.
        scan_size = ROWS_PER_QUERY
        while has_more:
            batch: list[_Row] = []
            while has_more and sum(len(row.message_ids) for row in batch) < scan_size:
                query = columns.filter(unread)[:ROWS_PER_QUERY].query.get_compiler(self._using)
                page = sql.select(self._using, *query.as_sql())
                for _, pk, name, ids in page:
                    batch.append(_Row(pk, get_group_name(bytes(name)), ids.split()))
                if has_more := len(page) == ROWS_PER_QUERY:
                    last_ms, last_pk, *_ = page[-1]
                    unread = Q((f"{time_field}__gte", last_ms))
                    unread &= ~Q((time_field, last_ms), pk__lte=last_pk)
                yield 0.0
            if not batch or (yield from self._config.shards.refresh_layout()).is_changing:
                return
            scan_size = min(4 * scan_size, MESSAGES_PER_SCAN)
            is_stored = yield from self._check(batch)
            for chunk in calls.common.chunked(batch, ROWS_PER_QUERY):
                # Keep the rows that a worker has updated in the meantime.
                to_delete = [row.pk for row in chunk if is_stored[row.pk] is False]
                to_keep = [row.pk for row in chunk if is_stored[row.pk]]
                with query_timeout(connections[self._using]):
                    unchanged.filter(pk__in=to_delete)._raw_delete(self._using)
                    unchanged.filter(pk__in=to_keep).update(**{time_field: queries.now_ms()})
                yield 0.0

    def _check(self, batch: Sequence[_Row]) -> Flow[dict[int, bool | None]]:
        """Return whether each inbox row refers to a message that still exists.

        The result maps each row's primary key to True, False, or None if the answer is unknown.
        """
        shards = self._config.shards
        # A row that is still in an outbox is sent again if Redis loses its data.
        in_outbox: set[str] = set()
        ids = [message_id for row in batch for message_id in row.message_ids]
        for using in get_outbox_databases(self._config.name):
            has_kept = has_kept_rows(self._config.name, using)
            for chunk in calls.common.chunked(ids, ROWS_PER_QUERY):
                in_outbox |= queries.existing_ids(using, chunk)
                if has_kept:  # Second, because a row moves there from the outbox.
                    in_outbox |= KeptRows(self._config.name, using).find_groups(chunk).keys()
                yield 0.0

        def check_shard(prefix: str, indexes: list[int]) -> Flow[Sequence[bool | None]]:
            local = [batch[index] for index in indexes]
            messages = [(row.group, message_id) for row in local for message_id in row.message_ids]
            try:
                shards.check_not_resharding("pruning the inbox")
                stored_ids = yield from find_stored(prefix, messages, include_dead=True)
            except ServerUnavailable:
                stored_ids = None
            if stored_ids is None:
                return [None] * len(local)
            stored_ids |= in_outbox
            return [not stored_ids.isdisjoint(row.message_ids) for row in local]

        results = yield from shards.run_for_groups([row.group for row in batch], check_shard)
        return {row.pk: result for row, result in zip(batch, results, strict=True)}
