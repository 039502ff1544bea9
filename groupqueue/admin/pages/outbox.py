"""The outbox page, which lists waiting and rejected rows. It works while Redis is down."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from groupqueue.admin import formatting
from groupqueue.admin.components import (
    Block,
    Button,
    Column,
    Controls,
    Field,
    Filter,
    Notice,
    Row,
    Table,
)
from groupqueue.admin.group_tables import reason_field
from groupqueue.admin.pagination import get_start, paginate
from groupqueue.admin.request_state import PageContext
from groupqueue.core.text_formatting import printable
from groupqueue.outbox.backlog import get_outbox_databases
from groupqueue.outbox.listing import STATES, OutboxRow, OutboxUnavailable, list_rows

PAGE_SIZE = 25


def get_blocks(context: PageContext) -> list[Block]:
    """Return a table of rejected rows and a table of waiting rows."""
    if not get_outbox_databases(context.queue_name):
        return [Notice(text=_("This queue doesn't use the outbox."), style="quiet")]
    group = context.params.get("group", "")
    field = Field(name="group", label=_("Group"), value=group)
    form = Filter(fields=[field], label=_("Filter"), clear_url=context.url("outbox"))
    try:
        return [form, *(block for state in STATES for block in _section(state, group, context))]
    except OutboxUnavailable as error:
        return [Notice(text=printable(str(error)), style="error")]


def _section(state: str, group: str, context: PageContext) -> Iterator[Block]:
    start, is_rejected = get_start(context, state), state == "rejected"
    total, rows = list_rows(
        context.queue_name, state=state, group=group, start=start, limit=PAGE_SIZE
    )
    columns = [_("Message"), _("Group"), _("Topic"), _("Published")]
    table = Table(
        id=state,
        caption=_("Rejected by the queue") if is_rejected else _("Waiting to be sent"),
        columns=[Column(text) for text in ([*columns, _("Reason")] if is_rejected else columns)],
        rows=[_row(row, context) for row in rows],
        note=_("Total messages: %(count)s.") % {"count": formatting.format_number(total)}
        if total
        else "",
        empty=_("No messages."),
    )
    yield paginate(table, context, "outbox", size=PAGE_SIZE, total=total, param=state)
    if len(rows) > 1 and context.permissions.act_in_bulk:
        yield Controls(buttons=list(_buttons(rows, context)))


def _row(row: OutboxRow, context: PageContext) -> Row:
    cells = [
        formatting.identifier(row.group, link=context.url("group", group=row.group)),
        formatting.plain(row.topic),
        formatting.timestamp(row.published_at),
    ]
    if row.rejection:
        cells.append(formatting.long_text(row.rejection))
    return Row(formatting.message_id(row.id), cells, list(_buttons([row], context)))


def _buttons(rows: Sequence[OutboxRow], context: PageContext) -> Iterator[Button]:
    count = len(rows)
    hidden = {"ids": " ".join(row.id for row in rows), "state": rows[0].state, "back": "outbox"}
    params = {"count": count, "id": rows[0].id}
    if context.permissions.act:
        label = _("Retry %(count)d messages") % params
        yield Button(
            action="outbox-retry",
            label=label if count > 1 else _("Retry"),
            description=label if count > 1 else _("Retry message %(id)s") % params,
            hidden=hidden,
        )
    if context.permissions.act_in_bulk:
        label = _("Delete %(count)d messages") % params
        yield Button(
            action="outbox-delete",
            label=label if count > 1 else _("Delete"),
            description=label if count > 1 else _("Delete message %(id)s") % params,
            confirmation=ngettext(
                "%(count)d message will be permanently deleted without being delivered.",
                "%(count)d messages will be permanently deleted without being delivered.",
                count,
            )
            % params,
            fields=[reason_field()],
            hidden=hidden,
        )
