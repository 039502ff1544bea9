"""Tables of the outbox, scheduled, dead and finished messages that a search finds."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

from django.utils.translation import gettext as _

from groupqueue import conf
from groupqueue.admin import formatting
from groupqueue.admin.components import Column, Row, Table, numeric
from groupqueue.admin.formatting import Cell
from groupqueue.admin.pages.dead_letters import dead_letters_table
from groupqueue.admin.pages.outbox import read_row_contents
from groupqueue.admin.pages.scheduled import scheduled_table
from groupqueue.admin.payload_display import bare_call_cell, call_cell, can_see_arguments
from groupqueue.admin.request_state import PageContext
from groupqueue.core.codec import Content
from groupqueue.core.inspection.declined_runs import read_declined
from groupqueue.core.message_history import History, HistoryEntry
from groupqueue.outbox.row_inspector import OutboxRow, OutboxUnavailable
from groupqueue.reports.glossary import OUTCOMES, STATUSES
from groupqueue.reports.inactive_messages import RelatedMessages
from groupqueue.reports.runs import Run, read_runs


def related_tables(related: RelatedMessages, context: PageContext) -> Iterator[Table]:
    """Yield tables of the matching outbox, scheduled, dead-lettered and finished messages."""
    if related.outbox:
        yield _outbox_table(related.outbox, context)
    if related.scheduled:
        yield scheduled_table(related.scheduled, context)
    if related.dead_letters:
        yield dead_letters_table(related.dead_letters, context)
    if related.history:
        yield history_table(related.history, context)


def describe_incomplete(related: RelatedMessages) -> str:
    """List the message sources that were only partly scanned."""
    labels = {
        "outbox": _("outbox"),
        "scheduled": _("scheduled messages"),
        "dead": _("dead letters"),
        "history": _("history"),
    }
    return ", ".join(labels[source] for source in related.incomplete)


def _outbox_table(rows: Sequence[OutboxRow], context: PageContext) -> Table:
    try:
        contents = read_row_contents(rows, context)
    except OutboxUnavailable:  # The rest of the page doesn't need this database.
        contents = {}
    labels = (_("Call"), _("Message"), _("Group"), _("Published"), _("Status"))
    return Table(
        id="outbox",
        caption=_("Messages in the outbox"),
        columns=list(map(Column, labels)),
        rows=[_outbox_row(row, contents.get(row), context) for row in rows],
    )


def _outbox_row(row: OutboxRow, content: Content | None, context: PageContext) -> Row:
    message_id = context.message_cell(row.id, row.group)
    if content and content.topic:
        call = call_cell(content, context, link=message_id.link)
    else:  # For example, the row has just been sent.
        call = bare_call_cell(row.topic, row.topic, context, link=message_id.link)
    cells = (
        message_id,
        context.group_cell(row.group, row.id),
        formatting.timestamp(row.published_at),
        formatting.long_text(_("rejected: %s") % row.rejection if row.rejection else _("waiting")),
    )
    return Row(call, cells)


def history_table(history: History, context: PageContext) -> Table:
    """Return a table of finished messages."""
    coverage_note = _("The history is empty.")
    if history.since:
        coverage_note = _("The history goes back to %s.") % formatting.timestamp(history.since).text
    missing = (
        _("No record of finished messages with this group or id.")
        if history.is_complete
        else _("No record of this group or id in the part of the history that was scanned.")
    )
    reasons = read_decline_reasons(history.entries, context)
    runs = [Run(entry, None) for entry in history.entries]
    if can_see_arguments(context):
        runs = read_runs(context.queue, history.entries)
    return Table(
        id="history",
        caption=_("Finished messages"),
        columns=(
            Column(_("Call")),
            Column(_("Finished")),
            Column(_("Message")),
            Column(_("Group")),
            Column(_("Outcome")),
            numeric(_("Attempts")),
            numeric(_("Duration")),
            Column(_("Worker")),
        ),
        rows=[_history_row(run, reasons.get(run.entry, ""), context) for run in runs],
        note=coverage_note if history.entries else "",
        empty=f"{missing} {coverage_note}",
    )


def read_decline_reasons(
    entries: Sequence[HistoryEntry], context: PageContext
) -> dict[HistoryEntry, str]:
    """Return the errors of the declined tasks whose results are still stored."""
    declined = [entry for entry in entries if entry.outcome == "declined"]
    if not declined:
        return {}
    codec = conf.get_config(context.queue_name).codec
    found = context.queue.run(read_declined(context.queue.shards, codec, declined))
    return {entry: item.error for entry, item in zip(declined, found, strict=True) if item}


def outcome_cell(entry: HistoryEntry) -> Cell:
    """Return a cell for the outcome of a finished message. Failures are highlighted."""
    badges = {"dead": "badge halted", "skipped": "badge warning", "expired": "badge warning"}
    label = str(OUTCOMES.get(entry.outcome, entry.outcome))
    return Cell(label, badge=badges.get(entry.outcome, ""))


def duration_cell(entry: HistoryEntry) -> Cell:
    """Return a cell for the duration of a finished message's last call."""
    if entry.duration_seconds is None:
        return Cell(formatting.EMPTY_VALUE, style="number quiet")
    return formatting.duration(entry.duration_seconds)


def status_cell(status: str) -> Cell:
    """Return a cell for the status of an unfinished message or a dead letter."""
    return Cell(str(STATUSES[status]))


def _history_row(run: Run, reason: str, context: PageContext) -> Row:
    entry = run.entry
    message_id = context.message_cell(entry.id, entry.group)
    cells = (
        formatting.timestamp(entry.finished_at),
        message_id,
        context.group_cell(entry.group, entry.id),
        outcome_cell(entry),
        formatting.count(entry.attempts),
        duration_cell(entry),
        formatting.plain(entry.worker),
    )
    call = bare_call_cell(entry.topic, entry.name, context, link=message_id.link)
    if run.message and run.message.topic:
        call = call_cell(run.message, context, link=message_id.link)
    remarks = [replace(formatting.long_text(reason), link=message_id.link)] if reason else []
    return Row(call, cells, samples=remarks)
