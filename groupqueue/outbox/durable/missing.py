"""Find kept messages that Redis has lost, without restoring them.

The relay looks for every kept row in Redis, and starts a new *check* of all rows after a loss. The
*checkpoint* records its progress, and a random *token* that it has stored on each shard. A shard
that still has its token has lost nothing since. See checking.py.
"""

from __future__ import annotations

import datetime
from collections import defaultdict
from typing import NamedTuple

from django.db import Error, connections

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.identifiers import get_timestamp_ms
from groupqueue.core.inspection.partial_reads import SkippedShards, read_shards
from groupqueue.core.messages import from_epoch_ms
from groupqueue.database.query_timeouts import query_timeout
from groupqueue.outbox.durable import checkpoints
from groupqueue.outbox.durable.rows import MAX_KEY, NEVER_CHECKED, CheckCursor, KeptRows
from groupqueue.outbox.models import KeptMessage

SAMPLE_ROWS = 250


class Missing(NamedTuple):
    """The result of comparing one database's kept rows with Redis."""

    messages: int
    """How many of the sampled rows Redis lacks."""
    is_restored: bool
    """Whether Redis is known to have every row from before the loss."""


_UNKNOWN = Missing(0, is_restored=False)


def find_missing(
    queue: str, using: str, lost_at: datetime.datetime | None, skipped: SkippedShards
) -> Flow[Missing]:
    """Compare the kept rows with Redis, with at most two calls per shard.

    `lost_at` is the time of a known loss, if any. `skipped` collects the shards that can't be read.
    """
    was_open = connections[using].connection is not None
    try:
        return (yield from _compare(KeptRows(queue, using), lost_at, skipped))
    except Error:  # An unreadable database is reported with the outbox's backlog.
        return _UNKNOWN
    finally:
        if not was_open:  # This may be a short-lived thread, which would leak the connection.
            connections[using].close()


def _compare(
    rows: KeptRows, lost_at: datetime.datetime | None, skipped: SkippedShards
) -> Flow[Missing]:
    """Look for a sample of the rows in Redis. For the other rows, rely on the relay's checks."""
    # A flush loses the oldest rows, and an old snapshot the newest.
    oldest = _read_sample(rows, "pk")
    newest = _read_sample(rows, "-pk")
    lost = yield from _find_lost(rows, oldest | newest, skipped)
    if lost is None:
        return _UNKNOWN
    if lost or skipped:
        return Missing(len(lost), is_restored=False)
    has_sampled_all = len(newest) < SAMPLE_ROWS
    if lost_at is None or has_sampled_all:
        return Missing(0, is_restored=True)

    # All rows are back if the relay has checked them, and no shard has lost data since.
    checkpoint = checkpoints.read(rows)
    if checkpoint is None or _has_unchecked_rows(rows, checkpoint, lost_at, newest):
        return _UNKNOWN
    is_current = yield from _is_current(rows, checkpoint, skipped)
    return Missing(0, is_restored=is_current)


def _find_lost(
    rows: KeptRows, groups_by_id: dict[str, str], skipped: SkippedShards
) -> Flow[set[str] | None]:
    """Return the ids of the messages that their shards have lost, or None during resharding."""
    shards = rows.config.shards
    layout = shards.layout
    by_shard = defaultdict(list)
    for message_id, group in groups_by_id.items():
        by_shard[layout.shard_of(group)].append(message_id)

    def check(prefix: str) -> calls.ScriptCall[set[str] | None]:
        return calls.durable.check_kept(prefix, rows.database, by_shard[shards.number(prefix)])

    replies = yield from read_shards(shards, check, skipped)
    if layout.is_changing or shards.layout != layout:  # Groups have no fixed shard.
        return None
    missing_ids: set[str] = set()
    for ids in replies.values():
        missing_ids.update(ids or ())
    # A missing message may just have finished. It was only lost if its row still exists.
    return set(rows.confirm_lost(missing_ids))


def _read_sample(rows: KeptRows, order: str) -> dict[str, str]:
    """Return the groups of the first rows in an order, by message id."""
    kept = KeptMessage.objects.using(rows.using).filter(queue_key=rows.queue_key)
    with query_timeout(connections[rows.using]):
        sample = list(kept.order_by(order).values_list("message_id", "group_name")[:SAMPLE_ROWS])
    return {message_id: bytes(name).decode(errors="surrogateescape") for message_id, name in sample}


def _has_unchecked_rows(
    rows: KeptRows,
    checkpoint: checkpoints.Checkpoint,
    lost_at: datetime.datetime,
    newest: dict[str, str],
) -> bool:
    """Return whether the relay has yet to check rows from before the loss.

    `list_unchecked` returns the rows that were never checked, oldest first, followed by the rows
    that only an earlier check has found. `newest` is the sample of the newest rows, by message id.
    """
    # A row that only an earlier check has found is older than the loss that began this check.
    after_never_checked = CheckCursor(NEVER_CHECKED, MAX_KEY)
    checked_earlier = rows.list_unchecked(checkpoint.number, after_never_checked, limit=1)
    if checked_earlier:
        return True
    # Any remaining row was never checked. If the oldest of them is recent, so are the others.
    never_checked = rows.list_unchecked(checkpoint.number, checkpoint.cursor, limit=1)
    if not never_checked:
        return False
    # A busy queue always has such rows, so only count old ones that weren't in the sample.
    first_id = never_checked[0].message_id
    return first_id not in newest and from_epoch_ms(get_timestamp_ms(first_id)) < lost_at


def _is_current(
    rows: KeptRows, checkpoint: checkpoints.Checkpoint, skipped: SkippedShards
) -> Flow[bool]:
    """Return whether every shard still has its checkpoint token, which a loss removes."""
    shards = rows.config.shards

    def has_token(prefix: str) -> Flow[bool]:
        token = checkpoint.get_token(shards.number(prefix))
        if not token:
            return False
        reply = yield calls.durable.check_kept(prefix, rows.database, (), required=token)
        return reply is not None

    replies = yield from read_shards(shards, has_token, skipped)
    return all(replies.values()) and not skipped
