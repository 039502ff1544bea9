"""The page that finds a queue's messages by text in their payloads."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from django.utils.translation import gettext as _

from groupqueue.admin import payload_display
from groupqueue.admin.components import Block, Column, Field, Filter, Notice, Row, Table
from groupqueue.admin.formatting import Cell
from groupqueue.admin.pages.related_messages import status_cell
from groupqueue.admin.pages.runs import runs_page_table
from groupqueue.admin.request_state import PageContext
from groupqueue.core.inspection.history_scan import HistoryFilter
from groupqueue.core.text_formatting import printable
from groupqueue.exceptions import InvalidArgument
from groupqueue.reports.payload_finder import Match, get_source_labels, search_payloads
from groupqueue.reports.runs import find_runs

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
        return [form, *_result_tables(text, context, source=source, cursor=cursor)]
    except InvalidArgument as error:
        return [form, Notice(text=printable(str(error)), style="error")]


def matches_table(matches: Sequence[Match], context: PageContext) -> Table:
    """Return a table of the messages that a payload search has found."""
    return Table(
        id="payloads",
        caption=_("Unfinished messages and dead letters"),
        columns=list(map(Column, (_("Call"), _("Status"), _("Group"), _("Message")))),
        rows=[_row(match, context) for match in matches],
    )


def _result_tables(text: str, context: PageContext, *, source: str, cursor: str) -> list[Table]:
    result = search_payloads(context.queue, text, source=source, cursor=cursor, limit=PAGE_SIZE)
    url = context.url("payloads", text=text, source=source, cursor=result.cursor)
    if cursor or result.cursor:
        empty = _("No matches in this part of the search.")
    else:
        empty = _("No matches among these messages.")
    table = replace(
        matches_table(result.matches, context),
        note=result.summary,
        next_link=Cell(_("Continue searching"), link=url) if result.cursor else None,
        empty=empty,
    )
    # Finished runs are only searched on the first page. Links from a search of the runs set runs=0.
    has_searched_runs = bool(cursor) or context.params.get("runs") == "0"
    if source or has_searched_runs:
        return [table]
    page = find_runs(context.queue, HistoryFilter(), text=text, limit=PAGE_SIZE)
    runs = runs_page_table(page, context, partial(context.url, "runs", arguments=text))
    if runs.rows and not table.rows:
        return [runs, table]
    return [table, runs]


def _row(match: Match, context: PageContext) -> Row:
    message_id = context.message_cell(match.message.id, match.group, match.entry)
    call = payload_display.call_cell(match.message, context, link=message_id.link)
    is_shortened = call.text != call.title  # The text that matched may have been cut off.
    excerpts = [Cell(printable(match.excerpt), link=call.link)] if is_shortened else []
    group = context.group_cell(match.group, match.message.id)
    return Row(call, (status_cell(match.status), group, message_id), samples=excerpts)
