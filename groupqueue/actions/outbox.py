"""Actions on messages in the outbox."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection
from functools import partial
from typing import Literal

from django.db import connections
from django.utils.translation import gettext as _

from groupqueue.actions.base import ActionContext, ActionResult
from groupqueue.core.text_formatting import printable
from groupqueue.exceptions import GroupQueueError
from groupqueue.outbox import own_connections
from groupqueue.outbox.backlog import Backlog, get_backlog, get_outbox_databases
from groupqueue.outbox.inbox.transaction import autocommit
from groupqueue.outbox.row_inspector import OutboxRow, list_rows, translate_errors


def relay(context: ActionContext, rejected: Literal["retry", "drop"] | None) -> ActionResult:
    """Send pending outbox messages, and optionally retry or delete rejected ones."""
    name = context.queue.name
    backlog = get_backlog(name)
    if backlog and backlog.trouble:
        text = _("%s. Have you run migrate?") % printable(backlog.trouble)
        return ActionResult("unavailable", text)
    sent = 0
    deleted = 0
    for using in get_outbox_databases(name):
        from groupqueue.actions import outbox_tables  # noqa: PLC0415 - needs the outbox app

        sent_here, deleted_here = outbox_tables.relay(name, using, rejected)
        sent += sent_here
        deleted += deleted_here
    remaining = get_backlog(name) or Backlog()
    text = _("Messages sent: %d.") % sent
    if deleted:
        text += " " + _("Rejected messages deleted: %d.") % deleted
    result = ActionResult("ok", text, {"sent": sent, "outbox": remaining.to_dict()})
    return context.record(result, count=sent + deleted)


def send_rows(queue: str, should_send: Callable[[], bool]) -> None:
    """Bring unsent and lost messages to Redis, as far as that is possible.

    This never commits the caller's transaction, or sends its rows, which may yet be rolled back.
    `should_send` also runs outside that transaction, because the first read of an outbox writes
    the database's name.
    """

    def send(using: str) -> None:
        from groupqueue.actions import outbox_tables  # noqa: PLC0415 - needs the outbox app

        with autocommit(using):
            if should_send():
                outbox_tables.relay(queue, using, None)

    for using in get_outbox_databases(queue):
        connection = connections[using]
        if connection.in_atomic_block:
            continue
        with contextlib.suppress(GroupQueueError), translate_errors(using):
            if not own_connections.has_manual_commits(using):
                send(using)
            elif own_connections.are_supported(using):
                own_connections.run(partial(send, using), [using])
            elif connection.vendor == "sqlite" and not _has_sqlite_transaction(using):
                send(using)


def retry(context: ActionContext, ids: Collection[str]) -> ActionResult:
    """Try to send the given outbox messages.

    Other pending rows are sent too, so that the messages stay in order.
    """
    name = context.queue.name
    rows = list_rows(name, ids=ids).rows
    if not rows:
        return _not_found(sent=0, rejected=0, waiting=0)
    from groupqueue.actions import outbox_tables  # noqa: PLC0415 - needs the outbox app

    for using in dict.fromkeys(row.database for row in rows):
        keys = [row.key for row in rows if row.database == using]
        outbox_tables.retry_rows(name, using, keys)
    # A row that has been sent is no longer listed.
    unsent_states = [row.state for row in list_rows(name, ids=ids).rows]
    data = {
        "sent": len(rows) - len(unsent_states),
        "rejected": unsent_states.count("rejected"),
        "waiting": unsent_states.count("waiting"),
    }
    text = _("Messages sent: %(sent)d, rejected: %(rejected)d, still waiting: %(waiting)d.") % data
    has_changed = unsent_states != [row.state for row in rows]
    result = ActionResult("ok" if has_changed else "not sent", text, data)
    return context.record(
        result,
        _get_target(rows),
        count=data["sent"],
        groups={row.group for row in rows},
        message_ids=[row.id for row in rows],
    )


def delete(context: ActionContext, ids: Collection[str], state: str | None = None) -> ActionResult:
    """Delete unsent outbox messages. If `state` is given, only delete messages in that state."""
    deleted: list[OutboxRow] = []
    failure = ""
    try:
        for row in list_rows(context.queue.name, ids=ids, state=state).rows:
            from groupqueue.actions import outbox_tables  # noqa: PLC0415 - needs the outbox app

            with translate_errors(row.database), autocommit(row.database):
                if outbox_tables.delete_row(context.queue, row):
                    deleted.append(row)
    except GroupQueueError as error:
        if not deleted:
            raise
        failure = str(error)  # The rows that were already deleted must still be logged.
    if not deleted:
        return _not_found(messages=0)
    text = _("Deleted from the outbox: %s.") % ", ".join(row.id for row in deleted)
    result = ActionResult("interrupted" if failure else "ok", text, {"messages": len(deleted)})
    skipped = set(ids).difference(row.id for row in deleted)
    if skipped and failure:
        result = result.with_warning(failure)
    elif skipped:
        warning = _("Messages skipped because they were already sent or their state changed: %d.")
        result = result.with_warning(warning % len(skipped))
    return context.record(
        result,
        _get_target(deleted),
        count=len(deleted),
        groups={row.group for row in deleted},
        message_ids=[row.id for row in deleted],
    )


def adopt_kept_rows(context: ActionContext, databases: Collection[str]) -> ActionResult:
    """Have the relay restore every kept row that Redis lacks.

    That includes inherited rows, which were published with another database and another Redis.
    """
    from groupqueue.outbox.durable import provenances, rows  # noqa: PLC0415 - optional app

    for using in databases:
        with translate_errors(using), autocommit(using):
            provenances.adopt(rows.KeptRows(context.queue.name, using))
    text = _("The kept rows were adopted. Workers will restore the messages that Redis lacks.")
    return context.record(ActionResult("ok", text))


def discard_kept_rows(
    context: ActionContext, databases: Collection[str], *, is_all: bool
) -> ActionResult:
    """Delete the rows that a copy of a database has inherited or, if DURABLE is off, the kept rows.

    With `is_all`, delete all of the queue's rows. Redis keeps its messages.
    """
    from groupqueue.outbox.durable import provenances, rows  # noqa: PLC0415 - optional app

    deleted = 0
    may_discard = False
    for using in databases:
        with translate_errors(using), autocommit(using):
            kept = rows.KeptRows(context.queue.name, using)
            discardable = context.queue.run(provenances.find_discardable(kept, is_all=is_all))
            if discardable:
                may_discard = True
                deleted += provenances.discard(kept, discardable)
    if not may_discard:
        text = _("The database isn't known to be a copy. To delete all rows anyway, pass --all.")
        return ActionResult("none", text, {"messages": 0})
    result = ActionResult("ok", _("Rows deleted: %d.") % deleted, {"messages": deleted})
    return context.record(result, count=deleted)


def _has_sqlite_transaction(using: str) -> bool:
    """Return whether a transaction is open. With autocommit off, only a write opens one."""
    session = connections[using].connection
    return session is not None and session.in_transaction


def _not_found(**counts: int) -> ActionResult:
    return ActionResult(
        "none", _("No matching messages in the outbox. They may already have been sent."), counts
    )


def _get_target(rows: Collection[OutboxRow]) -> str:
    """Return the target for the audit log: the rows' group, if they all have the same group."""
    groups = {row.group for row in rows}
    return groups.pop() if len(groups) == 1 else ""
