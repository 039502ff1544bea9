"""Tell operators what outbox rows contain and why they are unsent. Safe without the app."""

from __future__ import annotations

import contextlib
import datetime
from collections import Counter
from collections.abc import Sequence

from django.db import connections
from django.utils.translation import gettext as _

from groupqueue import conf
from groupqueue.core.codec import Content
from groupqueue.core.display_names import get_name
from groupqueue.core.inspection.partial_reads import read_shards
from groupqueue.core.inspection.snapshot import read_groups
from groupqueue.core.inspection.worker_status import is_unresponsive
from groupqueue.database.query_timeouts import query_timeout
from groupqueue.exceptions import GroupQueueError
from groupqueue.outbox.row_inspector import (
    OutboxRow,
    OutboxUnavailable,
    list_rows,
    translate_errors,
)
from groupqueue.queues import PartialQueue

NORMAL_WAIT = datetime.timedelta(seconds=10)
MAX_CHECKED_ROWS = 200


def read_contents(queue: str, rows: Sequence[OutboxRow]) -> dict[OutboxRow, Content]:
    """Decode the rows' messages. A row that is corrupt or already gone has an empty topic."""
    contents = {row: Content("", None, {}) for row in rows}
    codec = conf.get_config(queue).codec
    for using in {row.database for row in rows}:
        from groupqueue.outbox import queries  # noqa: PLC0415 - imports models

        by_key = {row.key: row for row in rows if row.database == using}
        stored = queries.get_queue_rows(using, queue).filter(pk__in=by_key)
        with translate_errors(using), query_timeout(connections[using]):
            envelopes = list(stored.values_list("pk", "envelope"))
        for key, data in envelopes:
            with contextlib.suppress(Exception):  # A custom codec can raise anything.
                envelope = queries.deserialize(bytes(data))
                contents[by_key[key]] = codec.decode(envelope.body)
    return contents


def has_unsent(queue: str, topic: str) -> bool | None:
    """Return whether a topic or task has rows in the outbox, or None if that is unknown."""
    with contextlib.suppress(OutboxUnavailable):
        page = list_rows(queue, state="waiting", limit=MAX_CHECKED_ROWS)
        names = {row.topic for row in page.rows}
        for content in read_contents(queue, page.rows).values():
            names.add(get_name(content.topic, content.payload))
        if topic in names or page.total <= MAX_CHECKED_ROWS:
            return topic in names
    return None


def describe_unsent(queue: str, topic: str) -> str:
    """Say that cancelling a topic or task misses its rows in the outbox, if it may have any."""
    if has_unsent(queue, topic) is False:
        return ""
    return _(
        "Messages that are still in the outbox aren't cancelled, and will run. To prevent that,"
        " keep the task or topic paused until a worker has emptied the outbox, then cancel again."
    )


def explain_rows(queue: PartialQueue, rows: Sequence[OutboxRow]) -> dict[OutboxRow, str]:
    """Return why each of up to 200 rows is unsent, using at most two calls per shard.

    Senders don't record why they left a row, so a waiting row's reason is inferred.
    """
    waiting = [row for row in rows if not row.rejection]
    try:
        reasons = _explain_waiting(queue, waiting) if waiting else {}
    except GroupQueueError as error:
        reasons = dict.fromkeys(waiting, _describe_outage(error))
    return {row: row.rejection or reasons[row] for row in rows}


def _explain_waiting(queue: PartialQueue, rows: Sequence[OutboxRow]) -> dict[OutboxRow, str]:
    config = conf.get_config(queue.name)
    snapshot = queue.snapshot(limit=1)
    unresponsive_workers = [worker for worker in snapshot.workers if is_unresponsive(worker)]
    has_workers = snapshot.worker_count > len(unresponsive_workers)
    depths = _read_depths(queue, {row.group for row in rows}) if config.max_group_depth else {}
    now = datetime.datetime.now(datetime.UTC)

    def explain(row: OutboxRow) -> str:
        shard = queue.shards.layout.shard_of(row.group)
        outage = queue.skipped.get(shard)
        if outage:
            return _describe_outage(outage)
        if config.max_group_depth and depths[row.group] >= config.max_group_depth:
            return _("The group is full: MAX_GROUP_DEPTH is %d.") % config.max_group_depth
        are_workers_known = 0 not in queue.skipped  # Workers register in shard 0.
        if are_workers_known and not has_workers:
            return _("No worker is running to send it.")
        if now - row.published_at < NORMAL_WAIT:
            return _("It was just published, and a worker will send it shortly.")
        if config.confirm:
            return _("The replicas may not have confirmed it. Retry it to see the error.")
        return _("The workers haven't sent it. Check their logs, or retry it to see the error.")

    return {row: explain(row) for row in rows}


def _read_depths(queue: PartialQueue, groups: set[str]) -> Counter[str]:
    # Ask every shard, because a group can be on either of two during resharding.
    flow = read_shards(queue.shards, lambda prefix: read_groups(prefix, [*groups]), queue.skipped)
    depths = Counter[str]()
    for views in queue.run(flow).values():
        depths.update({view.group: view.depth for view in views})
    return depths


def _describe_outage(error: GroupQueueError) -> str:
    return _("Redis can't accept it: %s") % error
