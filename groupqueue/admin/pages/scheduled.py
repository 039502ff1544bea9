"""Which messages are to be handled later?"""

from __future__ import annotations

from django.utils.translation import gettext as _

from groupqueue.admin import formatting
from groupqueue.admin.components import Block, Column, Row, Table
from groupqueue.admin.context import Visit
from groupqueue.admin.formatting import Cell
from groupqueue.core.inspection.details import Scheduled

MESSAGES_PER_PAGE = 50


def blocks(visit: Visit) -> list[Block]:
    """Return the scheduled messages, soonest first."""
    start = visit.number("start", 0, most=10**9)
    total, messages = visit.source.scheduled(start=start, limit=MESSAGES_PER_PAGE)
    following, more = start + len(messages), None
    if following < total:
        more = Cell(_("Later ones"), link=visit.address("scheduled", start=str(following)))
    table = Table(
        id="scheduled",
        caption=_("Scheduled messages, soonest first"),
        columns=(Column(_("Due")), Column(_("Message")), Column(_("Topic")), Column(_("Group"))),
        rows=[_row(message, visit) for message in messages],
        note=_("Messages in all: %(count)s.") % {"count": formatting.grouped(total)},
        more=more,
        empty=_("No message is scheduled."),
    )
    return [table]


def _row(scheduled: Scheduled, visit: Visit) -> Row:
    group = formatting.identifier(
        scheduled.group, link=visit.address("group", group=scheduled.group)
    )
    topic = formatting.plain(scheduled.message.topic if scheduled.message else "")
    return Row(
        formatting.clock_time(scheduled.due_at), (formatting.identifier(scheduled.id), topic, group)
    )
