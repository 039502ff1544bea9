"""The page that finds a queue's messages by text in their payloads."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from django.utils.translation import gettext as _

from groupqueue import conf
from groupqueue.actions.runs import find_runs
from groupqueue.admin import payload_display
from groupqueue.admin.components import Block, Column, Field, Filter, Notice, Row, Table
from groupqueue.admin.formatting import Cell
from groupqueue.admin.pages.related_messages import status_cell
from groupqueue.admin.pages.runs import runs_table
from groupqueue.admin.request_state import PageContext
from groupqueue.core.display_names import TASK_TOPICS
from groupqueue.core.inspection.history_scan import HistoryFilter
from groupqueue.core.text_formatting import printable
from groupqueue.exceptions import InvalidArgument
from groupqueue.payloads.search import Match, get_source_labels, search_payloads

PAGE_SIZE = 50


def get_blocks(context: PageContext) -> list[Block]:
    """Return the search form and the matches that one scan finds."""
    if not context.permissions.see_payloads:
        return [Notice(text=_("You don't have permission to view payloads."))]
    text = context.params.get("text", "")
    source = context.params.get("source", "")
    cursor = context.params.get("cursor", "")
    choices = [("", _("all messages")), *get_source_labels().items()]
    form = Filter(
        fields=[
            Field(name="text", label=_("Payload contains"), kind="search", value=text),
            Field(name="source", label=_("Search in"), value=source, choices=choices),
        ],
        label=_("Search payloads"),
        clear_url=context.url("payloads", text=text),
    )
    try:
        result = search_payloads(context.queue, text, source=source, cursor=cursor, limit=PAGE_SIZE)
    except InvalidArgument as error:
        return [form, Notice(text=printable(str(error)), style="error")]
    url = context.url("payloads", text=text, source=source, cursor=result.cursor)
    if cursor or result.cursor:
        empty = _("No matches in this part of the search.")
    else:
        empty = _("No matches among these messages.")
    table = Table(
        id="payloads",
        caption=_("Unfinished messages and dead letters"),
        columns=list(
            map(Column, (_("Message"), _("Status"), _("Topic"), _("Group"), _("Payload")))
        ),
        rows=[_row(match, context) for match in result.matches],
        note=result.summary,
        next_link=Cell(_("Continue searching"), link=url) if result.cursor else None,
        empty=empty,
    )
    # Finished runs are only searched on the first page. Links from a search of the runs set runs=0.
    has_searched_runs = bool(cursor) or context.params.get("runs") == "0"
    if source or has_searched_runs:
        return [form, table]
    page = find_runs(context.queue, HistoryFilter(), text=text, limit=PAGE_SIZE)
    runs = runs_table(page, context, partial(context.url, "runs", arguments=text))
    if runs.rows and not table.rows:
        return [form, runs, table]
    return [form, table, runs]


def search_links(text: str, context: PageContext) -> list[Cell]:
    """Return links to this page for each queue whose payloads the user can see."""
    queues = conf.configured_queues()
    label = _("Search payloads in %(queue)s") if len(queues) > 1 else _("Search payloads")
    return [
        Cell(label % {"queue": name}, link=context.for_queue(name).url("payloads", text=text))
        for name in queues
        if context.permissions.see_payloads and conf.get_config(name).show_payloads
    ]


def _row(match: Match, context: PageContext) -> Row:
    preview = payload_display.payload_preview(match.message, context)
    # Show a task's call if all of it fits in the cell. Otherwise, show the text around the match.
    is_whole_call = match.message.topic in TASK_TOPICS and preview.text == preview.title
    if not is_whole_call:
        preview = replace(preview, text=printable(match.excerpt))
    cells = (
        status_cell(match.status),
        context.topic_cell(match.message.name),
        context.group_cell(match.group, match.message.id),
        preview,
    )
    return Row(context.message_cell(match.message.id, match.group, match.entry), cells)
