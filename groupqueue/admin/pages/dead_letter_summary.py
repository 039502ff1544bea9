"""The Errors page's table of dead letters, by task and exception."""

from __future__ import annotations

from dataclasses import replace

from django.utils.translation import gettext as _

from groupqueue import conf
from groupqueue.admin import formatting
from groupqueue.admin.components import Button, Column, Row, Table, numeric
from groupqueue.admin.error_redaction import should_redact
from groupqueue.admin.pages.dead_letters import job_buttons
from groupqueue.admin.pagination import get_start, paginate
from groupqueue.admin.request_state import PageContext
from groupqueue.core.inspection.dead_letter_errors import (
    DeadLetterKind,
    DeadLetterSummary,
    summarize_dead_letters,
)
from groupqueue.core.inspection.dead_letters import DeadLetterFilter
from groupqueue.core.text_formatting import printable

PAGE_SIZE = 25


def summary_table(selection: DeadLetterFilter, context: PageContext) -> Table:
    """Return a row for each kind of dead letter, with a button that redrives it."""
    queue = context.queue
    codec = conf.get_config(queue.name).codec
    start = get_start(context, "dead")
    summary = queue.run(
        summarize_dead_letters(
            queue.shards, codec, queue.skipped, selection, start=start, limit=PAGE_SIZE
        )
    )
    counts = {
        "scanned": formatting.format_number(summary.scanned),
        "total": formatting.format_number(summary.total),
    }
    if not summary.is_complete:
        note = _("Scanned the newest %(scanned)s of %(total)s dead letters.") % counts
        if summary.kinds:
            note += " " + _("Follow a count to find or redrive older ones too.")
        empty = _("No matches among the scanned dead letters.")
    elif summary.total:
        note = _("Scanned all dead letters (%(total)s).") % counts
        empty = _("No matching dead letters.")
    else:
        note = ""
        empty = _("There are no dead letters.")
    table = Table(
        id="failures",
        caption=_("Dead letters, most frequent error first"),
        columns=(
            Column(_("Error")),
            Column(_("Task or topic")),
            numeric(_("Dead letters")),
            numeric(_("First seen")),
            numeric(_("Last seen")),
        ),
        rows=[_row(kind, summary, context) for kind in summary.kinds],
        note=note,
        empty=empty,
    )
    total = summary.kind_count
    return paginate(table, context, "errors", size=PAGE_SIZE, total=total, param="dead")


def _row(kind: DeadLetterKind, summary: DeadLetterSummary, context: PageContext) -> Row:
    latest = kind.latest
    link = context.message_cell(latest.message.id, latest.group, latest.entry).link
    params = {"topic": latest.message.name}
    can_filter_errors = not should_redact(context.queue_name, context.permissions)
    if kind.selection and kind.selection.error and can_filter_errors:
        params["error"] = kind.selection.error
    cells = (
        context.topic_cell(latest.message.name),
        formatting.count(len(kind.entries), warn=True, link=context.url("dead", **params)),
        formatting.ago(kind.first_at),
        formatting.ago(latest.died_at),
    )
    buttons = []
    if context.permissions.act_in_bulk and not context.queue.skipped:  # A job needs all shards.
        buttons.append(_redrive_button(kind, summary, params))
    header = formatting.long_text(kind.exception or _("Other errors"))
    sample = formatting.long_text(latest.error or formatting.reason(latest.reason).text)
    return Row(replace(header, link=link), cells, buttons, samples=[replace(sample, link=link)])


def _redrive_button(
    kind: DeadLetterKind, summary: DeadLetterSummary, params: dict[str, str]
) -> Button:
    """Select the dead letters that the row counts, by filter or else by their ids."""
    count = len(kind.entries)
    # Beyond the scan, the filter's text could also match other kinds.
    if "error" not in params or not summary.is_complete:
        redrive, _drop = job_buttons({"entry": ",".join(kind.entries)}, count)
        return redrive
    redrive, _drop = job_buttons(params | {"upto": summary.cutoff}, count)
    description = _("Redrive the dead letters of %(topic)s whose error contains “%(error)s”")
    return replace(redrive, description=printable(description % params))
