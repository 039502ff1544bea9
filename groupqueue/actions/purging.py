"""Delete all waiting messages of a queue, without needing a worker.

The messages are listed first, so that the operator confirms exactly the ones that are deleted. Each
is then cancelled, which also deletes its row and, if a task is in Redis, records its result.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from dataclasses import dataclass, field
from functools import partial
from typing import Literal, NamedTuple

from django.utils.translation import gettext as _

from groupqueue import conf
from groupqueue.actions.base import ActionContext, ActionResult
from groupqueue.core.calls.inspection import MessageSource
from groupqueue.core.inspection.partial_reads import run_unless_resharding
from groupqueue.core.messages import get_group_name, split_element
from groupqueue.core.operations.cancellation import scan_unfinished
from groupqueue.exceptions import GroupQueueError, ServerOutOfMemory
from groupqueue.outbox.backlog import get_outbox_databases
from groupqueue.outbox.row_inspector import translate_errors
from groupqueue.queues import Queue
from groupqueue.queues.cancellation import CancelStatus, cancel_message


class Location(NamedTuple):
    """Where a message was found."""

    group: str
    """Empty if the message's row is corrupt."""
    source: MessageSource | Literal["database"]
    """The value is "database" if the message has a row, but isn't in Redis."""


@dataclass
class QueueContents:
    """A queue's unfinished messages."""

    messages: dict[str, Location] = field(default_factory=dict)
    """The messages by id. Each group is listed from back to front, so that a worker can't run a
    message after the one before it has been deleted."""
    lost_groups: dict[str, set[str]] = field(default_factory=dict)
    """The groups with kept rows that Redis lacks, by database."""
    leftover_rows: dict[str, str] = field(default_factory=dict)
    """The database of each message that was kept before DURABLE was turned off, by id."""
    dead_rows: int = 0
    """The number of kept rows that are dead letters."""

    def describe(self) -> str:
        """Return the number of messages in each place."""
        labels = {
            "queued": _("%d queued or running"),
            "scheduled": _("%d delayed"),
            "halted": _("%d halted"),
            "database": _("%d only in the database"),
        }
        counts = Counter[str](location.source for location in self.messages.values())
        return ", ".join(text % counts[source] for source, text in labels.items() if counts[source])


def read_contents(queue: Queue) -> QueueContents:
    """List the messages in a queue's databases and shards, without changing anything."""
    # Messages move from the database to Redis, so reading in that order can't miss one.
    rows_by_database = {}
    for using in get_outbox_databases(queue.name):
        from groupqueue.outbox import unfinished_rows  # noqa: PLC0415 - needs the outbox app

        with translate_errors(using):
            rows_by_database[using] = unfinished_rows.read(queue.name, using)
    stored = _read_shards(queue)

    contents = QueueContents()
    for using, rows in rows_by_database.items():
        contents.dead_rows += rows.dead_count
        if not conf.get_config(queue.name).durable:
            contents.leftover_rows |= dict.fromkeys(rows.kept, using)
        for message_id, group in (rows.pending | rows.kept).items():
            if message_id in stored:
                continue
            contents.messages[message_id] = Location(group, "database")
            if message_id in rows.kept:
                contents.lost_groups.setdefault(using, set()).add(group)
    contents.messages.update(stored)
    return contents


def purge_all(context: ActionContext, confirmed: QueueContents | None = None) -> ActionResult:
    """Delete the messages that the operator has confirmed, or else all that are waiting now."""
    queue = context.queue
    contents = confirmed or read_contents(queue)
    deleted = Counter[str]()  # By group.
    running_ids = set()
    unrestored_groups = set()
    try:
        _restore_lost_groups(queue, contents)
        for message_id, location in contents.messages.items():
            if not location.group or location.group in unrestored_groups:
                continue
            try:
                status = _delete_message(queue, contents, message_id)
            except ServerOutOfMemory:  # Leave the group's earlier messages too, to avoid a gap.
                unrestored_groups.add(location.group)
                continue
            if status is CancelStatus.CANCELLED:
                deleted[location.group] += 1
            elif status is CancelStatus.LEASED:
                running_ids.add(message_id)
        remaining = _count_remaining(queue, running_ids)
    except KeyboardInterrupt:
        return _record_interruption(context, deleted)
    except GroupQueueError:
        if deleted:
            _record_interruption(context, deleted)
        raise

    data = {"messages": deleted.total(), "remaining": remaining}
    warnings = _describe_remaining(queue, remaining)
    if unrestored_groups:
        text = _(
            "Groups left because Redis is too full to restore their lost messages: %d. Run"
            " `drop-results` and try again, or use `purge GROUP`."
        )
        warnings += (text % len(unrestored_groups),)
    if not deleted:
        return ActionResult("none", _("No messages were deleted."), data, warnings)
    result = ActionResult("ok", _("Messages deleted: %d.") % deleted.total(), data, warnings)
    return context.record(result, count=deleted.total(), groups=deleted.keys())


def _read_shards(queue: Queue) -> dict[str, Location]:
    found: dict[str, Location] = {}

    def add(source: MessageSource, name: bytes, element: bytes) -> None:
        message_id, *_fields = split_element(element)
        found[message_id] = Location(get_group_name(name), source)

    queue.run(run_unless_resharding(queue.shards, "purge", partial(scan_unfinished, visit=add)))
    return found


def _restore_lost_groups(queue: Queue, contents: QueueContents) -> None:
    """Restore in bulk. Otherwise, each cancellation would restore its group and log a warning."""
    for using, groups in contents.lost_groups.items():
        from groupqueue.outbox.durable.restoring import Restorer  # noqa: PLC0415 - imports models
        from groupqueue.outbox.durable.rows import KeptRows  # noqa: PLC0415

        # A full Redis can still be purged. Some of these messages may only have finished.
        with translate_errors(using), contextlib.suppress(ServerOutOfMemory):
            queue.run(Restorer(KeptRows(queue.name, using)).restore(groups))


def _delete_message(queue: Queue, contents: QueueContents, message_id: str) -> CancelStatus:
    group = contents.messages[message_id].group
    status = cancel_message(queue, message_id, group, is_task=False, is_purge=True)
    if status.is_cancelled and message_id in contents.leftover_rows:
        _delete_leftover_row(queue, contents.leftover_rows[message_id], message_id)
    return status


def _delete_leftover_row(queue: Queue, using: str, message_id: str) -> None:
    """Without DURABLE, cancelling leaves a kept row, from which the message could be restored."""
    from groupqueue.outbox.durable.rows import KeptRows  # noqa: PLC0415 - imports models

    with translate_errors(using):
        KeptRows(queue.name, using).delete([message_id])


def _count_remaining(queue: Queue, running_ids: set[str]) -> dict[str, int]:
    contents = read_contents(queue)
    running = len(running_ids.intersection(contents.messages))
    return {
        "running": running,
        "other": len(contents.messages) - running,
        # After a loss, a dead letter may only have its row.
        "dead_letters": max(queue.dead_letters(limit=1).total, contents.dead_rows),
    }


def _describe_remaining(queue: Queue, remaining: dict[str, int]) -> tuple[str, ...]:
    texts = {
        "running": _("Messages left because a worker has claimed them: %d. They may be retried."),
        "other": _("Messages left because they are new, lost or unreadable: %d."),
        "dead_letters": _("Dead letters left: %d. To delete them, run `drop --all`."),
    }
    warnings = [texts[kind] % count for kind, count in remaining.items() if count]
    other_queues = [name for name in conf.configured_queues() if name != queue.name]
    if other_queues:
        warnings.append(_("Other queues were not purged: %s.") % ", ".join(other_queues))
    return tuple(warnings)


def _record_interruption(context: ActionContext, deleted: Counter[str]) -> ActionResult:
    count = deleted.total()
    text = _("Interrupted. Messages deleted: %d. Run the same command again to continue.") % count
    result = ActionResult("interrupted", text, {"messages": count})
    return context.record(result, count=count, groups=deleted.keys())
