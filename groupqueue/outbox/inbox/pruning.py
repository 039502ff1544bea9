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
    """An inbox record, which has one message id, or a fence row, which may have several."""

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
        queue_key = queries.get_queue_key(self._config.name)
        records = _ExpiredRows(
            InboxRecord.objects.using(self._using).filter(queue_key=queue_key),
            self._retention_seconds,
            time_field="seen_ms",
            group_field="group_name",
            ids_field="message_id",
        )
        yield from self._prune_rows(records)
        fences = _ExpiredRows(
            self._get_fence_rows(),
            self._retention_seconds,
            time_field="handled_ms",
            group_field="place",
            ids_field="message_ids",
        )
        yield from self._prune_rows(fences)

    def _get_fence_rows(self) -> QuerySet[HandledMessages]:
        # Substr() hides the column from SQLite, which would otherwise pick the index of `queue`
        # rather than that of the time, and visit all of the queue's rows in every query.
        is_sqlite = connections[self._using].vendor == "sqlite"
        queue_column = Substr("queue", 1) if is_sqlite else F("queue")
        fences = HandledMessages.objects.using(self._using).alias(name=queue_column)
        name = self._config.stored_name
        # On MySQL, equality ignores case but `startswith` does not.
        return fences.filter(name=name, name__startswith=name)

    def _prune_rows(self, expired: _ExpiredRows) -> Flow[None]:
        """Delete the expired rows whose messages are gone, and renew those whose messages exist."""
        # Start with a small batch, so that even a short-lived burst worker deletes some rows.
        batch_size = ROWS_PER_QUERY
        while expired.has_more:
            batch = yield from expired.read_batch(batch_size)
            if not batch:
                return
            layout = yield from self._config.shards.refresh_layout()
            if layout.is_changing:  # A scan could miss a message that is moving to another shard.
                return
            is_stored = yield from self._check(batch)
            for chunk in calls.common.chunked(batch, ROWS_PER_QUERY):
                # A row for which the answer is None is left for the next pass.
                to_delete = [row.pk for row in chunk if is_stored[row.pk] is False]
                to_renew = [row.pk for row in chunk if is_stored[row.pk] is True]
                expired.delete_and_renew(to_delete, to_renew)
                yield 0.0  # Let the relay do other work.
            batch_size = min(4 * batch_size, MESSAGES_PER_SCAN)

    def _check(self, batch: Sequence[_Row]) -> Flow[dict[int, bool | None]]:
        """Return whether each inbox row refers to a message that still exists.

        The result maps each row's primary key to True, False, or None if the answer is unknown.
        """
        shards = self._config.shards
        ids = [message_id for row in batch for message_id in row.message_ids]
        in_outbox = yield from self._find_in_outboxes(ids)

        def check_shard(prefix: str, indexes: list[int]) -> Flow[Sequence[bool | None]]:
            rows = [batch[index] for index in indexes]
            messages = [(row.group, message_id) for row in rows for message_id in row.message_ids]
            try:
                shards.check_not_resharding("pruning the inbox")
                stored_ids = yield from find_stored(prefix, messages, include_dead=True)
            except ServerUnavailable:
                stored_ids = None
            if stored_ids is None:
                return [None] * len(rows)
            stored_ids |= in_outbox
            return [not stored_ids.isdisjoint(row.message_ids) for row in rows]

        results = yield from shards.run_for_groups([row.group for row in batch], check_shard)
        return {row.pk: result for row, result in zip(batch, results, strict=True)}

    def _find_in_outboxes(self, message_ids: Sequence[str]) -> Flow[set[str]]:
        """Return the ids that have a pending or kept row, and so can be sent again after a loss."""
        queue = self._config.name
        found: set[str] = set()
        for using in get_outbox_databases(queue):
            for chunk in calls.common.chunked(message_ids, ROWS_PER_QUERY):
                # Read the pending rows first, so that a row that is kept meanwhile isn't missed. It
                # may be the queue's first kept row, if only other processes have DURABLE.
                found |= queries.existing_ids(using, chunk)
                if has_kept_rows(queue, using):
                    found |= KeptRows(queue, using).find_groups(chunk).keys()
                yield 0.0  # Let the relay do other work.
        return found


class _ExpiredRows:
    """Pages through the expired rows of one of the inbox's two tables, oldest first."""

    def __init__(
        self,
        rows: QuerySet[Any],
        retention_seconds: float,
        *,
        time_field: str,
        group_field: str,
        ids_field: str,
    ) -> None:
        self._rows = rows
        self._using = rows.db
        self._time_field = time_field
        self._columns = (time_field, "pk", group_field, ids_field)
        self._cutoff_ms = queries.now_ms() - round(retention_seconds * 1000)
        self._unread = Q()
        """Matches the rows after the last page."""
        self.has_more = True

    def read_batch(self, min_messages: int) -> Flow[list[_Row]]:
        """Read pages until their rows have this many message ids, or no rows are left."""
        batch: list[_Row] = []
        message_count = 0
        while self.has_more and message_count < min_messages:
            page = self._read_page()
            batch += page
            message_count += sum(len(row.message_ids) for row in page)
            yield 0.0  # Let the relay do other work.
        return batch

    def delete_and_renew(self, to_delete: Sequence[int], to_renew: Sequence[int]) -> None:
        """Delete or renew rows by primary key, unless a worker has renewed them meanwhile."""
        # Adding 0 makes the database use the primary key rather than the index of the time. Without
        # the wrapper, Django takes the sum for a 32-bit integer, and omits the comparison.
        time_ms = ExpressionWrapper(F(self._time_field) + 0, BigIntegerField())
        still_expired = self._rows.alias(time=time_ms).filter(time__lt=self._cutoff_ms)
        with query_timeout(connections[self._using]):
            still_expired.filter(pk__in=to_delete)._raw_delete(self._using)
            still_expired.filter(pk__in=to_renew).update(**{self._time_field: queries.now_ms()})

    def _read_page(self) -> list[_Row]:
        time_field = self._time_field
        expired = self._rows.filter(**{f"{time_field}__lt": self._cutoff_ms}).filter(self._unread)
        queryset = expired.order_by(time_field, "pk").values_list(*self._columns)[:ROWS_PER_QUERY]
        # Unlike the ORM, sql.select() applies the query timeout and the planner settings.
        query, values = queryset.query.get_compiler(self._using).as_sql()
        page = sql.select(self._using, query, values)
        self.has_more = len(page) == ROWS_PER_QUERY
        if self.has_more:
            last_ms, last_pk, _group, _ids = page[-1]
            not_earlier = Q((f"{time_field}__gte", last_ms))
            already_read = Q((time_field, last_ms), pk__lte=last_pk)
            self._unread = not_earlier & ~already_read
        return [_Row(pk, get_group_name(bytes(group)), ids.split()) for _ms, pk, group, ids in page]
