"""The page that lists messages scheduled for later delivery."""

from __future__ import annotations

from collections.abc import Sequence

from django.utils.translation import gettext as _

from groupqueue.admin import formatting
from groupqueue.admin.components import Block, Column, Row, Table
from groupqueue.admin.pagination import get_start, paginate
from groupqueue.admin.request_state import PageContext
from groupqueue.core.inspection.stored_messages import Scheduled

MESSAGES_PER_PAGE = 50


def get_blocks(context: PageContext) -> list[Block]:
    """Return the scheduled messages, soonest first."""
    total, messages = context.queue.scheduled(start=get_start(context), limit=MESSAGES_PER_PAGE)
    note = _("Total messages: %(count)s.") % {"count": formatting.format_number(total)}
    table = scheduled_table(messages, context, note=note)
    return [paginate(table, context, "scheduled", size=MESSAGES_PER_PAGE, total=total)]


def scheduled_table(
    messages: Sequence[Scheduled], context: PageContext, *, note: str = ""
) -> Table:
    """Return a table of scheduled messages."""
    return Table(
        id="scheduled",
        caption=_("Scheduled messages, soonest first"),
        columns=(Column(_("Due")), Column(_("Message")), Column(_("Topic")), Column(_("Group"))),
        rows=[_row(message, context) for message in messages],
        note=note,
        empty=_("No scheduled messages."),
    )


def _row(scheduled: Scheduled, context: PageContext) -> Row:
    group = formatting.identifier(scheduled.group, link=context.url("group", group=scheduled.group))
    topic = formatting.plain(scheduled.message.name if scheduled.message else "")
    return Row(
        formatting.timestamp(scheduled.due_at),
        (formatting.message_id(scheduled.id), topic, group),
    )
