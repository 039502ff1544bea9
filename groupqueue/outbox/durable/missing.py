"""Find kept messages that Redis has lost, without restoring them."""

from __future__ import annotations

from collections import defaultdict

from django.db import Error, connections

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.inspection.partial_reads import SkippedShards, read_shards
from groupqueue.database.query_timeouts import query_timeout
from groupqueue.outbox.durable.rows import KeptRows
from groupqueue.outbox.models import KeptMessage

SAMPLE_ROWS = 250


def count_missing(queue: str, using: str, skipped: SkippedShards) -> Flow[int]:
    """Count the lost messages among the oldest and newest rows, with one call per shard.

    A flush loses the oldest rows, and an old snapshot the newest.
    """
    rows, by_shard = KeptRows(queue, using), defaultdict[int, set[str]](set)
    shards = rows.config.shards
    kept = KeptMessage.objects.using(using).filter(queue_key=rows.queue_key)

    def check(prefix: str) -> calls.ScriptCall[set[str] | None]:
        return calls.durable.check_kept(prefix, rows.database, by_shard[shards.number(prefix)])

    layout, was_open = shards.layout, connections[using].connection is not None
    try:
        with query_timeout(connections[using]):
            for order in ("pk", "-pk"):
                sample = kept.order_by(order).values_list("message_id", "group_name")[:SAMPLE_ROWS]
                for message_id, name in sample:
                    group = bytes(name).decode(errors="surrogateescape")
                    by_shard[layout.shard_of(group)].add(message_id)
        replies = yield from read_shards(shards, check, skipped)
        if layout.is_changing or shards.layout != layout:  # Groups have no fixed shard.
            return 0
        return len(rows.confirm_lost({id_ for ids in replies.values() for id_ in ids or ()}))
    except Error:  # An unreadable database is reported with the outbox's backlog.
        return 0
    finally:
        if not was_open:  # This may be a short-lived thread, which would leak the connection.
            connections[using].close()
