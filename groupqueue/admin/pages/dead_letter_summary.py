"""The Errors page's table of dead letters, by task and kind of error."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from groupqueue import conf
from groupqueue.admin import formatting
from groupqueue.admin.components import Column, Row, Table, numeric
from groupqueue.admin.error_redaction import should_redact
from groupqueue.admin.filter_params import KIND_PARAMS
from groupqueue.admin.formatting import Cell
from groupqueue.admin.pages.dead_letters import redrive_button, select_entries, warn_about_skipped
from groupqueue.admin.pagination import get_start, paginate
from groupqueue.admin.request_state import PageContext
from groupqueue.core.inspection.dead_letter_errors import (
    DeadLetterKind,
    DeadLetterSummary,
    summarize_dead_letters,
)
from groupqueue.core.inspection.dead_letters import DeadLetterFilter
from groupqueue.core.operations.dead_steps import DeadSteps

PAGE_SIZE = 25


def read_summary(selection: DeadLetterFilter, context: PageContext) -> DeadLetterSummary:
    """Read the requested page of the kinds of dead letter."""
    queue = context.queue
    return queue.run(
        summarize_dead_letters(
            queue.shards,
            conf.get_config(queue.name).codec,
            queue.skipped,
            selection,
            start=get_start(context, "dead"),
            limit=PAGE_SIZE,
            hide_text=should_redact(context.queue_name, context.permissions),
        )
    )


def summary_table(summary: DeadLetterSummary, context: PageContext) -> Table:
    """Return a row for each kind of dead letter, with a button that redrives it."""
    counts = {
        "scanned": formatting.format_number(len(summary.scanned)),
        "total": formatting.format_number(summary.total),
    }
    if not summary.is_complete:
        note = _("Scanned the newest %(scanned)s of %(total)s dead letters.") % counts
        if summary.has_gap:
            note = _("Scanned %(scanned)s of %(total)s dead letters.") % counts
        if any(not kind.selects_others for kind in summary.kinds):
            note += " " + _("Follow a count to find or redrive older ones too.")
        if count := summary.unlisted_followers:
            text = _("Steps that waited behind other failures are only under Dead letters: %s.")
            note += " " + text % formatting.format_number(count)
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


def error_cells(title: str, samples: Sequence[tuple[str, str]]) -> tuple[Cell, list[Cell]]:
    """Return the header and the examples for a kind of error, given (error, URL) pairs."""
    _error, first_link = samples[0]
    header = replace(formatting.long_text(title or _("Other errors")), link=first_link)
    cells_by_text: dict[str, Cell] = {}  # Different errors can have the same text after redaction.
    for error, link in samples:
        if error and error != title:
            cell = replace(formatting.long_text(error), link=link)
            cells_by_text.setdefault(cell.text, cell)
    return header, list(cells_by_text.values())


def _get_followers_url(
    kind: DeadLetterKind, summary: DeadLetterSummary, context: PageContext
) -> str:
    """Return the URL that lists exactly a kind's followers, or "" if there is none."""
    set_aside = sum(ref.reason == "group" for ref in summary.scanned)
    is_exact = summary.is_complete and set_aside == len(kind.followers)
    return context.url("dead", reason="group") if is_exact else ""


def _row(kind: DeadLetterKind, summary: DeadLetterSummary, context: PageContext) -> Row:
    selection, name = kind.selection, kind.latest.message.name
    criteria = {key: getattr(selection, key) for key in ("topic", "error", *KIND_PARAMS)}
    params = {key: value for key, value in criteria.items() if value is not None}
    # The list has a button that deletes all of its matches.
    link = "" if kind.selects_others else context.url("dead", **params)
    cells = (
        context.topic_cell(name),
        formatting.count(len(kind.letters), warn=True, link=link),
        formatting.ago(kind.first_at),
        formatting.ago(kind.latest.died_at),
    )
    title = selection.origin or selection.error_kind or ""
    header, samples = error_cells(
        title,
        [
            (
                letter.error or formatting.reason(letter.reason).text,
                context.message_cell(letter.message.id, letter.group, letter.entry).link,
            )
            for letter in kind.samples
        ],
    )
    if count := len(kind.followers):
        text = ngettext(
            "and %s later step that was waiting behind it",
            "and %s later steps that were waiting behind it",
            count,
        )
        link = _get_followers_url(kind, summary, context)
        samples.append(Cell(text % formatting.format_number(count), link=link))
    buttons = []
    # Only the list of dead letters can tell what has become of an unscanned failure.
    may_lack_cause = not summary.is_complete and kind.latest.reason == "group"
    has_all_shards = not context.queue.skipped  # A job needs them.
    if context.permissions.act_in_bulk and has_all_shards and not may_lack_cause:
        letters = (*kind.letters, *kind.followers)  # Exactly what the row counts.
        wanted = select_entries(letters)
        if not kind.followers:
            wanted["topic"] = name  # This describes the job in the log.
        entries = {letter.entry for letter in letters}
        steps = DeadSteps(summary.scanned, entries, is_complete=summary.is_complete)
        redrive = redrive_button(wanted, len(letters), letters, steps, context)
        if summary.has_gap and kind.followers:
            text = _("Later steps that weren't scanned stay dead letters until you redrive them.")
            redrive = replace(redrive, confirmation=f"{redrive.confirmation} {text}")
        if warning := warn_about_skipped(letters, len(letters)):
            samples.append(
                Cell(_("including skipped messages, which Redrive also runs"), link=link)
            )
            redrive = replace(redrive, warnings=[*redrive.warnings, warning])
        description = _("Redrive these dead letters: %s") % header.text
        buttons.append(replace(redrive, description=description))
    return Row(header, cells, buttons, samples=samples)
