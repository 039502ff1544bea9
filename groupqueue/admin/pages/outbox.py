"""The outbox page, which lists waiting and rejected rows. It works while Redis is down."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from groupqueue.admin import formatting, payload_display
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
from groupqueue.admin.error_redaction import redact
from groupqueue.admin.group_tables import reason_field
from groupqueue.admin.pagination import get_start, paginate
from groupqueue.admin.request_state import PageContext
from groupqueue.core.codec import Content
from groupqueue.core.display_names import TASK_TOPICS
from groupqueue.core.text_formatting import printable
from groupqueue.outbox.backlog import get_outbox_databases
from groupqueue.outbox.row_inspector import STATES, OutboxRow, OutboxUnavailable, list_rows
from groupqueue.reports.outbox_rows import explain_rows, read_contents

PAGE_SIZE = 25


def get_blocks(context: PageContext) -> list[Block]:
    """Return the rejected and the waiting rows."""
    if not get_outbox_databases(context.queue_name):
        return [Notice(text=_("This queue doesn't use the outbox."), style="quiet")]
    try:
        return list(_list_blocks(context))
    except OutboxUnavailable as error:
        return [Notice(text=printable(str(error)), style="error")]


def _list_blocks(context: PageContext) -> Iterator[Block]:
    group = context.params.get("group", "")
    field = Field(name="group", label=_("Group"), value=group)
    yield Filter(fields=[field], label=_("Filter"), clear_url=context.url("outbox"))
    for state in STATES:
        start = get_start(context, param=state)  # Each state's table has its own offset.
        page = list_rows(context.queue_name, state=state, group=group, start=start, limit=PAGE_SIZE)
        rows = redact(context, page.rows)
        table = _table(state, rows, read_row_contents(rows, context), context)
        if page.total:
            note = _("Total messages: %(count)s.") % {"count": formatting.format_number(page.total)}
            table = replace(table, note=note)
        yield paginate(table, context, "outbox", size=PAGE_SIZE, total=page.total, param=state)
        if len(page.rows) > 1 and context.permissions.act_in_bulk:
            yield Controls(buttons=list(row_buttons(page.rows, context)))


def read_row_contents(rows: Sequence[OutboxRow], context: PageContext) -> dict[OutboxRow, Content]:
    """Return the rows' contents, or placeholders if the user only needs their topics."""
    # A task's name is in its payload.
    needed = [row for row in rows if context.permissions.see_payloads or row.topic in TASK_TOPICS]
    placeholders = {row: Content(row.topic, None, {}) for row in rows}
    return placeholders | read_contents(context.queue_name, needed)


def _table(
    state: str,
    rows: Sequence[OutboxRow],
    contents: Mapping[OutboxRow, Content],
    context: PageContext,
) -> Table:
    reasons = explain_rows(context.queue, rows)
    labels = (_("Call"), _("Message"), _("Group"), _("Published"), _("Reason"))
    return Table(
        id=state,
        caption=_("Rejected by the queue") if state == "rejected" else _("Waiting to be sent"),
        columns=list(map(Column, labels)),
        rows=[_row(row, contents[row], reasons[row], context) for row in rows],
        empty=_("No messages."),
    )


def _row(row: OutboxRow, content: Content, reason: str, context: PageContext) -> Row:
    message_id = context.message_cell(row.id, row.group)
    cells = (
        message_id,
        context.group_cell(row.group, row.id),
        formatting.timestamp(row.published_at),
        formatting.long_text(reason),
    )
    call = payload_display.call_cell(content, context, link=message_id.link)
    return Row(call, cells, list(row_buttons([row], context, call.text)))


def row_buttons(
    rows: Sequence[OutboxRow], context: PageContext, call: str = ""
) -> Iterator[Button]:
    """Yield the buttons that the user may use on rows that have the same state."""
    count = len(rows)
    hidden = {"ids": " ".join(row.id for row in rows), "state": rows[0].state, "back": "outbox"}
    params = {"count": count, "call": call or _("message %s") % rows[0].id}
    if context.permissions.act:
        label = _("Retry %(count)d messages") % params
        yield Button(
            action="outbox-retry",
            label=label if count > 1 else _("Retry"),
            description=label if count > 1 else _("Retry %(call)s") % params,
            hidden=hidden,
        )
    if context.permissions.act_in_bulk:
        label = _("Delete %(count)d messages") % params
        yield Button(
            action="outbox-delete",
            label=label if count > 1 else _("Delete"),
            description=label if count > 1 else _("Delete %(call)s") % params,
            confirmation=ngettext(
                "%(count)d message will be deleted without being delivered. Later messages of its"
                " group will run without it.",
                "%(count)d messages will be deleted without being delivered. Later messages of"
                " their groups will run without them.",
                count,
            )
            % params,
            fields=[reason_field()],
            hidden=hidden,
        )
