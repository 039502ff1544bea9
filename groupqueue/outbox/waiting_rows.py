"""Tell the outbox rows that are waiting from those that a durable queue has already sent."""

from __future__ import annotations

import contextlib
from collections.abc import Collection

from django.db import connections
from django.db.models import Q, QuerySet

from groupqueue import conf
from groupqueue.core import calls
from groupqueue.database.query_timeouts import query_timeout
from groupqueue.exceptions import GroupQueueError
from groupqueue.outbox import queries
from groupqueue.outbox.models import OutgoingMessage
from groupqueue.transport.connections import new_transport
from groupqueue.transport.deadlines import time_limit

MAX_WAITING_ROWS = 2000
"""Behind this many waiting rows, the others are taken to be waiting too."""
REDIS_TIMEOUT_SECONDS = 2.0

Rows = QuerySet[OutgoingMessage]


def exclude_sent(rows: Rows, queue: str) -> tuple[Rows, int]:
    """Return the rows that are waiting or rejected, and the number of the others.

    A row counts as waiting if its shard doesn't respond.
    """
    if not conf.get_config(queue).durable:
        return rows, 0
    using, limit = rows.db, queries.MAX_BATCH_ROWS
    pending = rows.filter(refused="").order_by("pk").values_list("message_id", "pk")
    waiting, sent, after, unavailable = list[int](), 0, 0, set[str]()
    while len(waiting) < MAX_WAITING_ROWS:
        with query_timeout(connections[using]):
            keys = dict(pending.filter(pk__gt=after)[:limit])
        missing = _find_missing(queue, using, keys, unavailable) if keys else ()
        waiting += (keys[message_id] for message_id in missing)
        sent += len(keys) - len(missing)
        if len(keys) < limit:  # Rows that have appeared since are probably being sent.
            return rows.filter(Q(pk__in=waiting) | ~Q(refused="")), sent
        after = max(keys.values())
    return rows.filter(Q(pk__in=waiting) | ~Q(refused="") | Q(pk__gt=after)), sent


def _find_missing(queue: str, using: str, ids: Collection[str], unavailable: set[str]) -> set[str]:
    """Ask every shard, because a row doesn't name its group, which may also be migrating."""
    missing, database = set(ids), queries.read_database_name(using)
    transport = new_transport(queue, fail_fast=True)
    with contextlib.closing(transport), time_limit(REDIS_TIMEOUT_SECONDS):
        for prefix in conf.get_config(queue).shards.prefixes:
            if missing and prefix not in unavailable:
                try:
                    check = calls.durable.check_kept(prefix, database, missing)
                    reply = transport.perform(check)
                    missing = reply or set()
                except GroupQueueError:
                    unavailable.add(prefix)
    return missing
