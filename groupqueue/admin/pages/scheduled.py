"""The page that lists messages scheduled for later delivery."""

from __future__ import annotations

from collections.abc import Sequence

from django.utils.translation import gettext as _

from groupqueue.admin import formatting
from groupqueue.admin.components import Block, Column, Row, Table
from groupqueue.admin.context import PageContext
from groupqueue.admin.formatting import Cell
from groupqueue.core.inspection.details import Scheduled

MESSAGES_PER_PAGE = 50


def get_blocks(context: PageContext) -> list[Block]:
    """Return the scheduled messages, soonest first."""
    start = context.get_int("start", 0, maximum=10**9)
    total, messages = context.queue.scheduled(start=start, limit=MESSAGES_PER_PAGE)
    next_start, next_link = start + len(messages), None
    if next_start < total:
        next_link = Cell(_("Next page"), link=context.url("scheduled", start=str(next_start)))
    note = _("Total messages: %(count)s.") % {"count": formatting.format_number(total)}
    return [scheduled_table(messages, context, note=note, next_link=next_link)]


def scheduled_table(
    messages: Sequence[Scheduled],
    context: PageContext,
    *,
    note: str = "",
    next_link: Cell | None = None,
) -> Table:
    """Return a table of scheduled messages."""
    return Table(
        id="scheduled",
        caption=_("Scheduled messages, soonest first"),
        columns=(Column(_("Due")), Column(_("Message")), Column(_("Topic")), Column(_("Group"))),
        rows=[_row(message, context) for message in messages],
        note=note,
        next_link=next_link,
        empty=_("No scheduled messages."),
    )


def _row(scheduled: Scheduled, context: PageContext) -> Row:
    group = formatting.identifier(scheduled.group, link=context.url("group", group=scheduled.group))
    topic = formatting.plain(scheduled.message.name if scheduled.message else "")
    return Row(
        formatting.timestamp(scheduled.due_at), (formatting.identifier(scheduled.id), topic, group)
    )
