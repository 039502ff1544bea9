"""Actions on messages in the outbox."""

from __future__ import annotations

from typing import Literal

from django.utils.translation import gettext as _

from groupqueue.actions.base import ActionContext, ActionResult
from groupqueue.core.text import printable
from groupqueue.outbox.backlog import Backlog, get_backlog, get_outbox_databases
from groupqueue.transport.connections import get_transport


def relay(context: ActionContext, rejected: Literal["again", "drop"] | None) -> ActionResult:
    """Send pending outbox messages, and optionally retry or delete rejected ones."""
    name = context.queue.name
    backlog = get_backlog(name)
    if backlog and backlog.trouble:
        text = _("%s. Have you run migrate?") % printable(backlog.trouble)
        return ActionResult("unavailable", text)
    sent = deleted = 0
    for using in get_outbox_databases(name):
        from groupqueue.outbox import queries  # noqa: PLC0415 - needs the outbox app
        from groupqueue.outbox.inbox_transaction import autocommit  # noqa: PLC0415
        from groupqueue.outbox.relay import TableRelay  # noqa: PLC0415
        from groupqueue.outbox.sender import Sender  # noqa: PLC0415

        with autocommit(using):
            if rejected == "again":
                queries.retry_rejected(using, name)
            transport = get_transport(name)
            sent += Sender(name, using, transport).send_all(float("inf"))
            TableRelay(name, using, "group_queues relay", transport).poll()
            if rejected == "drop":
                deleted += queries.delete_rejected(using, name)
    remaining = get_backlog(name) or Backlog()
    text = _("Messages sent: %d.") % sent
    if deleted:
        text += " " + _("Rejected messages deleted: %d.") % deleted
    return context.record(ActionResult("ok", text, {"sent": sent, "outbox": remaining._asdict()}))
