"""Tell the outbox rows that are waiting from those that a durable queue has already sent.

On a durable queue, a publisher usually leaves its row in the outbox table after sending it. The row
doesn't record that it was sent, so the shards have to be asked whether they have its message id.
"""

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
"""Once this many waiting rows have been found, all later rows are assumed to be waiting too."""
REDIS_TIMEOUT_SECONDS = 2.0

Rows = QuerySet[OutgoingMessage]


def exclude_sent(rows: Rows, queue: str) -> tuple[Rows, int]:
    """Return the rows that are waiting or rejected, and the number of rows that have been sent.

    A row counts as waiting if its shard doesn't respond.
    """
    if not conf.get_config(queue).durable:
        return rows, 0
    using = rows.db
    page_size = queries.MAX_BATCH_ROWS
    is_rejected = ~Q(refused="")
    pending = rows.filter(refused="").order_by("pk").values_list("message_id", "pk")
    waiting_keys: list[int] = []
    sent_count = 0
    last_key = 0
    unavailable: set[str] = set()
    while len(waiting_keys) < MAX_WAITING_ROWS:
        with query_timeout(connections[using]):
            page = list(pending.filter(pk__gt=last_key)[:page_size])
        keys_by_id = dict(page)  # A repeated insert leaves two rows with the same id.
        waiting_ids = find_missing(queue, using, keys_by_id, unavailable)
        waiting_keys.extend(keys_by_id[message_id] for message_id in waiting_ids)
        sent_count += len(keys_by_id) - len(waiting_ids)
        if len(page) < page_size:
            # That was the last page. Omit any newer rows, which are probably being sent.
            return rows.filter(Q(pk__in=waiting_keys) | is_rejected), sent_count
        last_key = max(keys_by_id.values())
    is_unchecked = Q(pk__gt=last_key)
    return rows.filter(Q(pk__in=waiting_keys) | is_rejected | is_unchecked), sent_count


def find_missing(queue: str, using: str, ids: Collection[str], unavailable: set[str]) -> set[str]:
    """Return the message ids that no shard has.

    The shards whose prefixes are in `unavailable` are skipped, and a shard that fails is added.
    """
    if not ids:
        return set()
    missing = set(ids)
    database = queries.read_database_name(using)
    transport = new_transport(queue, fail_fast=True)
    with contextlib.closing(transport), time_limit(REDIS_TIMEOUT_SECONDS):
        # Ask every shard: a group key doesn't reveal the shard, and the group may be migrating.
        for prefix in conf.get_config(queue).shards.prefixes:
            if missing and prefix not in unavailable:
                try:
                    check = calls.durable.check_kept(prefix, database, missing)
                    missing_here_too = transport.perform(check)
                    missing = missing_here_too or set()
                except GroupQueueError:
                    unavailable.add(prefix)
    return missing
