"""Delete all waiting messages of a queue, without needing a worker.

The messages are listed first, so that the operator confirms exactly the ones that are deleted. They
are then cancelled in batches, which also deletes their rows and records the results of the tasks
that are in Redis.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Literal, NamedTuple

from django.utils.translation import gettext as _

from groupqueue import conf
from groupqueue.actions.base import ActionContext, ActionResult
from groupqueue.common.command_lines import format_short_command
from groupqueue.core.calls.common import chunked
from groupqueue.core.calls.inspection import MessageSource
from groupqueue.core.inspection.partial_reads import run_unless_resharding
from groupqueue.core.inspection.stored_messages import decode_message
from groupqueue.core.messages import get_group_name
from groupqueue.core.operations import cancellation
from groupqueue.exceptions import GroupQueueError, ServerOutOfMemory, WrongKeyType
from groupqueue.outbox.backlog import get_outbox_databases
from groupqueue.outbox.row_inspector import translate_errors
from groupqueue.queues import Queue
from groupqueue.queues.cancellation import CancelStatus, purge_messages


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
    retentions_ms: dict[str, int | None] = field(default_factory=dict)
    """How long to keep the result of each message that is in Redis. None unless it is a task."""
    topics: dict[str, str] = field(default_factory=dict)
    """The topic or task of each message that is in Redis."""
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

    contents = QueueContents(retentions_ms=stored.retentions_ms, topics=stored.topics)
    for using, rows in rows_by_database.items():
        contents.dead_rows += rows.dead_count
        if not conf.get_config(queue.name).durable:
            contents.leftover_rows |= dict.fromkeys(rows.kept, using)
        for message_id, group in (rows.pending | rows.kept).items():
            if message_id in stored.messages:
                continue
            contents.messages[message_id] = Location(group, "database")
            if message_id in rows.kept:
                contents.lost_groups.setdefault(using, set()).add(group)
    contents.messages.update(stored.messages)
    return contents


def purge_all(context: ActionContext, confirmed: QueueContents | None = None) -> ActionResult:
    """Delete the messages that the operator has confirmed, or else all that are waiting now."""
    queue = context.queue
    contents = confirmed or read_contents(queue)
    purge = _Purge(queue, contents)
    deleted = purge.deleted
    try:
        _restore_lost_groups(queue, contents)
        purge.run()
        remaining = _count_remaining(queue, purge)
    except KeyboardInterrupt:
        return _record_interruption(context, deleted)
    except GroupQueueError:
        if deleted:
            _record_interruption(context, deleted)
        raise

    data = {"messages": deleted.total(), "remaining": remaining}
    warnings = _describe_remaining(queue, remaining)
    if purge.unrestored_groups:
        text = _(
            "Groups left because Redis is too full to restore their lost messages: %(count)d. Run"
            " `%(drop_results)s` and try again, or use `%(purge)s`."
        )
        fields = {
            "count": len(purge.unrestored_groups),
            "drop_results": format_short_command(queue.name, "drop-results --older-than 1h"),
            "purge": format_short_command(queue.name, "purge", "GROUP"),
        }
        warnings += (text % fields,)
    if not deleted:
        return ActionResult("none", _("No messages were deleted."), data, warnings)
    result = ActionResult("ok", _("Messages deleted: %d.") % deleted.total(), data, warnings)
    return context.record(result, count=deleted.total(), groups=deleted.keys())


class _Purge:
    """Deletes listed messages. If one fails, its group's earlier messages stay, to avoid a gap."""

    def __init__(self, queue: Queue, contents: QueueContents) -> None:
        self.deleted = Counter[str]()
        """The number of messages by group."""
        self.cancelled_ids: set[str] = set()
        self.running_ids: set[str] = set()
        self.unrestored_groups: set[str] = set()
        self._damaged_groups: dict[str, WrongKeyType] = {}
        self._queue = queue
        self._contents = contents
        self._processed_ids: set[str] = set()

    def run(self) -> None:
        """Delete all that can be deleted, and then raise the error of any damaged group."""
        for ids in chunked(list(self._contents.messages), cancellation.MAX_BATCH_SIZE):
            try:
                self._delete(ids)
            except (ServerOutOfMemory, WrongKeyType):
                for message_id in ids:
                    self._delete_alone(message_id)
        if self._damaged_groups:
            raise next(iter(self._damaged_groups.values()))

    def _delete_alone(self, message_id: str) -> None:
        group = self._contents.messages[message_id].group
        try:
            self._delete([message_id])
        except ServerOutOfMemory:
            self.unrestored_groups.add(group)
        except WrongKeyType as error:
            self._damaged_groups[group] = error

    def _delete(self, ids: Sequence[str]) -> None:
        groups = {}
        for message_id in ids:
            group = self._contents.messages[message_id].group
            has_failed = group in self.unrestored_groups or group in self._damaged_groups
            if group and not has_failed and message_id not in self._processed_ids:
                groups[message_id] = group
        canceller = cancellation.Canceller()
        try:
            purge_messages(
                self._queue, canceller, groups, self._contents.retentions_ms, self._contents.topics
            )
        finally:
            for message_id, status in canceller.statuses.items():
                self._finish(message_id, groups[message_id], CancelStatus(status))

    def _finish(self, message_id: str, group: str, status: CancelStatus) -> None:
        self._processed_ids.add(message_id)
        if status.is_cancelled:
            self.cancelled_ids.add(message_id)
        if status is CancelStatus.CANCELLED:
            self.deleted[group] += 1
        elif status is CancelStatus.LEASED:
            self.running_ids.add(message_id)
        using = self._contents.leftover_rows.get(message_id)
        if using and status.is_cancelled:
            _delete_leftover_row(self._queue, using, message_id)


def _read_shards(queue: Queue) -> QueueContents:
    found = QueueContents()
    codec = conf.get_config(queue.name).codec

    def add(source: MessageSource, name: bytes, element: bytes) -> None:
        message = decode_message(element, codec)
        found.messages[message.id] = Location(get_group_name(name), source)
        found.retentions_ms[message.id] = conf.get_result_ms(message.topic, message.payload)
        found.topics[message.id] = message.name

    scan = partial(cancellation.scan_unfinished, visit=add)
    queue.run(run_unless_resharding(queue.shards, "purge", scan))
    return found


def _restore_lost_groups(queue: Queue, contents: QueueContents) -> None:
    """Restore in bulk. Otherwise, each batch would restore its groups and log a warning."""
    for using, groups in contents.lost_groups.items():
        from groupqueue.outbox.durable.restoring import Restorer  # noqa: PLC0415 - imports models
        from groupqueue.outbox.durable.rows import KeptRows  # noqa: PLC0415

        # A full Redis can still be purged. Some of these messages may only have finished.
        with translate_errors(using), contextlib.suppress(ServerOutOfMemory):
            queue.run(Restorer(KeptRows(queue.name, using)).restore(groups))


def _delete_leftover_row(queue: Queue, using: str, message_id: str) -> None:
    """Without DURABLE, cancelling leaves a kept row, from which the message could be restored."""
    from groupqueue.outbox.durable.rows import KeptRows  # noqa: PLC0415 - imports models

    with translate_errors(using):
        KeptRows(queue.name, using).delete([message_id])


def _count_remaining(queue: Queue, purge: _Purge) -> dict[str, int]:
    contents = read_contents(queue)
    running = len(purge.running_ids.intersection(contents.messages))
    # A message that was claimed during its topic's pause stays in its group until the lease ends.
    leaving = sum(
        location.source == "queued" and message_id in purge.cancelled_ids
        for message_id, location in contents.messages.items()
    )
    return {
        "running": running,
        "other": len(contents.messages) - running - leaving,
        # After a loss, a dead letter may only have its row.
        "dead_letters": max(queue.dead_letters(limit=1).total, contents.dead_rows),
    }


def _describe_remaining(queue: Queue, remaining: dict[str, int]) -> tuple[str, ...]:
    texts = {
        "running": _("Messages left because a worker has claimed them: %d. They may be retried."),
        "other": _("Messages left because they are new, lost or unreadable: %d."),
    }
    warnings = [text % remaining[kind] for kind, text in texts.items() if remaining[kind]]
    if remaining["dead_letters"]:
        text = _("Dead letters left: %(count)d. To delete them, run `%(command)s`.")
        command = format_short_command(queue.name, "drop --all")
        warnings.append(text % {"count": remaining["dead_letters"], "command": command})
    other_queues = [name for name in conf.configured_queues() if name != queue.name]
    if other_queues:
        warnings.append(_("Other queues were not purged: %s.") % ", ".join(other_queues))
    return tuple(warnings)


def _record_interruption(context: ActionContext, deleted: Counter[str]) -> ActionResult:
    count = deleted.total()
    text = _("Interrupted. Messages deleted: %d. Run the same command again to continue.") % count
    result = ActionResult("interrupted", text, {"messages": count})
    return context.record(result, count=count, groups=deleted.keys())
