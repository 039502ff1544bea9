"""Count the messages waiting in the outbox. Safe to import when the app is not installed."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from django.db import Error, connections, transaction
from django.db.models import Count, Min, Q

from groupqueue import conf
from groupqueue.core.database_errors import ErrorKind, classify, describe
from groupqueue.core.messages import Envelope
from groupqueue.database.connection_recovery import discard_if_broken
from groupqueue.database.query_timeouts import query_timeout
from groupqueue.registry import get_once_databases

if TYPE_CHECKING:
    from groupqueue.outbox.durable.status import KeptStatus


class Backlog(NamedTuple):
    """Outbox statistics for a queue, summed over its databases."""

    waiting: int = 0
    longest_wait_seconds: float = 0.0
    refused: int = 0
    """The number of messages that the queue rejected."""
    trouble: str = ""
    """The error message if a database could not be queried."""
    statuses: tuple[KeptStatus, ...] = ()
    """The state of the kept rows in each database."""

    @property
    def kept(self) -> int:
        """The number of sent rows that a durable queue keeps."""
        return sum(status.rows for status in self.statuses)

    def to_dict(self) -> dict[str, Any]:
        """Return the fields that appear in JSON output."""
        return {name: value for name, value in self._asdict().items() if name != "statuses"}

    @property
    def text(self) -> str:
        """A human-readable summary, or an empty string if there is nothing to report."""
        parts = []
        if self.waiting:
            parts.append(f"messages waiting in the outbox: {self.waiting:,}")
        if self.refused:
            parts.append(f"outbox messages rejected by the queue: {self.refused:,}")
        if self.trouble:
            parts.append(self.trouble)
        return ", ".join(parts)


class FoundRow(NamedTuple):
    """A message in the outbox table, or among a durable queue's kept rows."""

    envelope: Envelope
    is_dead: bool = False
    rejection: str = ""
    """Why the queue rejected the message, if it did."""

    @property
    def is_waiting(self) -> bool:
        """Whether the row says that the message has yet to finish."""
        return not self.is_dead and not self.rejection


def get_outbox_databases(queue: str) -> Sequence[str]:
    """Return the aliases of the databases that may hold outbox rows for a queue."""
    # A `once` handler publishes through its own database's outbox, even without the setting.
    aliases = [*conf.get_config(queue).outbox, *get_once_databases()]
    return tuple(dict.fromkeys(aliases))


def get_backlog(queue: str, group: str | None = None) -> Backlog | None:
    """Return the outbox backlog of a queue or of one group.

    Return None if the queue has no outbox. Kept rows are only counted for a whole queue.
    """
    databases = get_outbox_databases(queue)
    if not databases:
        return None
    backlogs = [_query_backlog(using, queue, group) for using in databases]
    return Backlog(
        waiting=sum(backlog.waiting for backlog in backlogs),
        longest_wait_seconds=max(backlog.longest_wait_seconds for backlog in backlogs),
        refused=sum(backlog.refused for backlog in backlogs),
        trouble="; ".join(backlog.trouble for backlog in backlogs if backlog.trouble),
        statuses=tuple(status for backlog in backlogs for status in backlog.statuses),
    )


def find_row(queue: str, message_id: str, databases: Sequence[str] = ()) -> FoundRow | None:
    """Return a message's row. By default, search all of the queue's databases."""
    # No id has other characters, and databases reject some of them.
    if not (message_id.isascii() and message_id.isalnum()):
        return None
    for using in databases or get_outbox_databases(queue):
        from groupqueue.outbox import queries  # noqa: PLC0415 - imports models
        from groupqueue.outbox.durable.rows import KeptRows  # noqa: PLC0415 - likewise

        # Rows move from the outbox table to the kept rows, so the opposite order could miss one.
        for data, name, reason in queries.find(using, [message_id], "envelope, queue, refused"):
            if name == queries.get_stored_name(queue):
                return FoundRow(queries.deserialize(bytes(data)), rejection=reason)
        if not conf.get_config(queue).durable:
            continue
        rows = KeptRows(queue, using)
        for data, key, is_live in rows.find([message_id], "envelope, queue_key, dead IS NULL"):
            if key == rows.queue_key:
                return FoundRow(queries.deserialize(bytes(data)), is_dead=not is_live)
    return None


def find_unfinished(queue: str, message_id: str, databases: Sequence[str] = ()) -> FoundRow | None:
    """Return the row of a durable queue's message or dead letter, unless it was rejected."""
    if not conf.get_config(queue).durable:
        return None
    row = find_row(queue, message_id, databases)
    if row is None or row.rejection:
        return None
    return row


def has_kept_rows(queue: str, using: str) -> bool:
    """Return whether a queue is durable, or still has rows that a process with DURABLE has kept."""
    if conf.get_config(queue).durable:
        return True
    from groupqueue.outbox.durable.rows import KeptRows  # noqa: PLC0415 - imports models

    # Inside a transaction, a savepoint keeps a failed query from aborting the transaction.
    is_atomic = connections[using].in_atomic_block
    savepoint = transaction.atomic(using=using) if is_atomic else contextlib.nullcontext()
    try:
        with savepoint:
            return KeptRows(queue, using).exist()
    except Error as error:
        # A project that has never used the setting may lack the table, or access to it.
        if classify(error) not in (ErrorKind.MISSING_SCHEMA, ErrorKind.PERMANENT):
            raise
        return False


def _query_backlog(using: str, queue: str, group: str | None) -> Backlog:
    """Return the backlog in one database. A database error is reported in `trouble`."""
    connection = connections[using]
    was_open = connection.connection is not None
    try:
        return _count_rows(using, queue, group)
    except Error as error:
        if connection.autocommit:
            discard_if_broken(using, error)
        return Backlog(
            trouble=f"could not query the outbox in database {using!r}: {describe(error)}"
        )
    finally:
        if not was_open:  # This may be a short-lived thread, which would leak the connection.
            connection.close()


def _count_rows(using: str, queue: str, group: str | None) -> Backlog:
    from groupqueue.outbox.durable.status import get_status  # noqa: PLC0415 - imports models
    from groupqueue.outbox.queries import get_group_key, get_queue_rows  # noqa: PLC0415 - likewise
    from groupqueue.outbox.waiting_rows import exclude_sent  # noqa: PLC0415 - likewise

    rows = get_queue_rows(using, queue)
    if group is not None:
        rows = rows.filter(group_key=get_group_key(group))
    unsent_rows, sent_count = exclude_sent(rows, queue)

    is_waiting = Q(refused="")
    statuses = []
    with query_timeout(connections[using]):
        totals = unsent_rows.aggregate(
            waiting=Count("pk", filter=is_waiting),
            rejected=Count("pk", filter=~is_waiting),
            since_ms=Min("published_ms", filter=is_waiting),
        )
        if group is None and has_kept_rows(queue, using):
            status = get_status(queue, using)
            # A sent row counts as kept, even while it is still in the outbox table.
            statuses.append(status._replace(rows=status.rows + sent_count))

    longest_wait_seconds = 0.0
    if totals["waiting"]:
        # The publisher's clock may be ahead of this one.
        longest_wait_seconds = max(0.0, time.time() - totals["since_ms"] / 1000)
    return Backlog(
        waiting=totals["waiting"],
        longest_wait_seconds=round(longest_wait_seconds, 3),
        refused=totals["rejected"],
        statuses=tuple(statuses),
    )
