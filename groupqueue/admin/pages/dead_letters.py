"""The dead letter list, with its selection and export, and the detail page."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from urllib.parse import urlencode

from django.http import Http404
from django.utils.translation import gettext as _

from groupqueue.admin import formatting, payload_display
from groupqueue.admin.components import (
    Block,
    Button,
    Column,
    Controls,
    DefinitionList,
    Editor,
    Field,
    Filter,
    Notice,
    Row,
    Table,
    Text,
    numeric,
)
from groupqueue.admin.error_redaction import should_redact
from groupqueue.admin.filter_params import get_filter_params, parse_dead_letter_filter
from groupqueue.admin.formatting import Cell
from groupqueue.admin.group_tables import rate_field, reason_field
from groupqueue.admin.pagination import get_start, paginate
from groupqueue.admin.request_state import PageContext
from groupqueue.core.inspection.dead_letter_ids import entry_sort_key, split_entry
from groupqueue.core.inspection.dead_letters import DeadLetter, DeadLetterFilter
from groupqueue.core.text_formatting import printable
from groupqueue.exceptions import InvalidArgument, ServerUnavailable
from groupqueue.payloads.export import export_dead_letters

PAGE_SIZE = 50
MAX_SCANNED = 800


def get_blocks(context: PageContext) -> list[Block]:
    """Return the newest dead letters that match the filter, with bulk action buttons."""
    if context.params.get("action") and context.permissions.act_in_bulk:
        return _confirm_selection(context)
    blocks: list[Block] = [_filter_form(context)]
    try:
        selection = parse_dead_letter_filter(get_filter_params(context.params))
    except InvalidArgument as error:
        return [*blocks, Notice(text=printable(str(error)), style="error")]
    queue = context.queue
    upto = None  # Bulk actions are only offered when all shards are available.
    with contextlib.suppress(ServerUnavailable):
        upto = queue.newest_entries() if queue.shards.layout.in_use > 1 else ""
    page = queue.dead_letters(selection, limit=MAX_SCANNED, scan_limit=MAX_SCANNED)
    total, dead_letters = page
    note = _("Matching dead letters: %(count)s.") % {
        "count": formatting.format_number(len(dead_letters))
    }
    if total > MAX_SCANNED:
        note = _(
            "Matching dead letters: %(count)s. Only the newest %(scanned)s of %(total)s were"
            " scanned."
        ) % {
            "count": formatting.format_number(len(dead_letters)),
            "scanned": formatting.format_number(MAX_SCANNED),
            "total": formatting.format_number(total),
        }
    table = dead_letters_table(dead_letters[get_start(context) :][:PAGE_SIZE], context, note=note)
    params, buttons = get_filter_params(context.params), []
    if dead_letters and context.permissions.act_in_bulk and upto is not None and not queue.skipped:
        count = len(dead_letters) if total <= MAX_SCANNED else None
        # Exclude messages that are dead-lettered after the page is rendered.
        upto = upto or max((dead_letter.entry for dead_letter in dead_letters), key=entry_sort_key)
        buttons = _buttons(params | {"upto": upto}, count)
        actions = [("redrive", _("Redrive selected")), ("drop", _("Delete selected"))]
        table = replace(table, selection_actions=actions)
    if (dead_letters or total > MAX_SCANNED) and not queue.skipped:
        download = Cell(
            _("Download JSON Lines"), link=context.url("dead", **params, format="jsonl")
        )
        blocks.append(Controls(buttons=buttons, links=[download]))
    if total > MAX_SCANNED:
        table = replace(table, empty=_("No matches among the scanned dead letters."))
    return [*blocks, paginate(table, context, "dead", size=PAGE_SIZE, total=len(dead_letters))]


def export(context: PageContext) -> Iterator[str]:
    """Return the lines of a download with all dead letters that match the filter."""
    selection = parse_dead_letter_filter(get_filter_params(context.params))
    # The page's queue fails fast, which takes a new connection for every 100 dead letters.
    queue = type(context.queue)(context.queue_name)
    return export_dead_letters(queue, selection, with_payloads=context.permissions.see_payloads)


def _confirm_selection(context: PageContext) -> list[Block]:
    """Return the dead letters whose checkboxes were ticked, and the form for the chosen action."""
    back = Controls(buttons=(), links=[Cell(_("Back to the list"), link=context.url("dead"))])
    selected = set(filter(None, context.params.get("selected", "").split(",")))
    if not 0 < len(selected) <= PAGE_SIZE:
        return [Notice(text=_("Select 1 to %d dead letters.") % PAGE_SIZE), back]
    letters = context.queue.dead_letters(DeadLetterFilter(entries=selected)).letters
    if context.queue.skipped:
        return [back]
    blocks: list[Block] = []
    if missing := len(selected) - len(letters):
        text = _("Selected dead letters that were not found, and are left out: %d.") % missing
        blocks.append(Notice(text=text))
    if letters:
        entries = ",".join(letter.entry for letter in letters)
        blocks.append(dead_letters_table(letters, context))
        blocks += (
            Editor(button=button)
            for button in _buttons({"entry": entries}, len(letters))
            if button.action == context.params["action"]
        )
    return [*blocks, back]


def _buttons(selection: Mapping[str, str], total: int | None) -> list[Button]:
    """Return buttons that start a bulk job for the selected dead letters."""
    count = _("all matching") if total is None else formatting.format_number(total)
    hidden = {"wanted": urlencode(selection), "count": str(total or ""), "back": "jobs"}
    is_listed = "entry" in selection
    return [
        Button(
            action="redrive",
            label=_("Redrive %(count)s") % {"count": count},
            description=_("Redrive these dead letters")
            if is_listed
            else _("Redrive all matching dead letters"),
            confirmation=_(
                "Workers will move the messages to the front of their groups in their original"
                " order, and reset their attempt counts. You can close this page while the job"
                " runs."
            ),
            fields=[rate_field(), reason_field()],
            hidden=hidden,
            is_safe=True,
        ),
        Button(
            action="drop",
            label=_("Delete %(count)s") % {"count": count},
            description=_("Delete these dead letters")
            if is_listed
            else _("Delete all matching dead letters"),
            confirmation=_(
                "These dead letters will be permanently deleted. Any that were added after this"
                " page was loaded will be kept."
            ),
            fields=[rate_field(), reason_field()],
            hidden=hidden,
        ),
    ]


def get_detail_blocks(context: PageContext) -> list[Block]:
    """Return the detail page for a dead letter."""
    try:
        dead_letters = context.queue.dead_letters(
            DeadLetterFilter(entries=[context.params["entry"]])
        ).letters
    except InvalidArgument as error:
        raise Http404(str(error)) from error
    if outage := context.queue.skipped.get(split_entry(context.params["entry"])[0]):
        raise outage
    if not dead_letters:
        return [Notice(text=_("This dead letter no longer exists. It was redriven or deleted."))]
    [dead_letter] = dead_letters
    message = dead_letter.message
    rows = [
        (_("Group"), _group_cell(dead_letter, context)),
        (_("Topic"), formatting.plain(message.name)),
        (_("Message"), formatting.message_id(message.id)),
        (_("Published"), formatting.timestamp(message.published_at)),
        (_("Dead-lettered"), formatting.timestamp(dead_letter.died_at)),
        (_("Reason"), formatting.plain(dead_letter.reason)),
        (_("Deliveries"), formatting.count(dead_letter.deliveries)),
        (_("Failures"), formatting.count(dead_letter.failures)),
    ]
    if dead_letter.first_died_at:
        rows += [
            (_("Redriven"), formatting.count(dead_letter.redriven)),
            (_("First dead-lettered"), formatting.timestamp(dead_letter.first_died_at)),
        ]
    buttons = _buttons({"entry": dead_letter.entry}, 1)
    blocks: list[Block] = [
        Notice(text=printable(dead_letter.error) or _("No error was recorded."), style="error"),
        *(
            [Controls(buttons=buttons)]
            if context.permissions.act_in_bulk and not context.queue.skipped
            else []
        ),
        DefinitionList(id="details", caption=_("Details"), rows=rows),
        *payload_display.payload_blocks(message, context),
    ]
    if dead_letter.traceback:
        blocks.append(
            Text(
                id="traceback",
                caption=_("Traceback"),
                text=formatting.escape_lines(dead_letter.traceback),
            )
        )
    return blocks


def dead_letters_table(
    dead_letters: Sequence[DeadLetter], context: PageContext, *, note: str = ""
) -> Table:
    """Return a table of dead letters that link to their detail pages."""
    return Table(
        id="dead",
        caption=_("Dead letters, newest first"),
        columns=(
            Column(_("Dead-lettered")),
            Column(_("Topic")),
            Column(_("Group")),
            Column(_("Reason")),
            Column(_("Error")),
            Column(_("Payload")),
            numeric(_("Redriven")),
        ),
        rows=[_row(dead_letter, context) for dead_letter in dead_letters],
        note=note,
        empty=_("No matching dead letters."),
    )


def _row(dead_letter: DeadLetter, context: PageContext) -> Row:
    timestamp = formatting.timestamp(dead_letter.died_at)
    link = context.url("letter", entry=dead_letter.entry)
    cells = (
        formatting.plain(dead_letter.message.name),
        _group_cell(dead_letter, context),
        formatting.plain(dead_letter.reason),
        formatting.long_text(dead_letter.error),
        payload_display.payload_preview(dead_letter.message, context),
        formatting.count(dead_letter.redriven),
    )
    return Row(Cell(timestamp.text, timestamp.title, link=link), cells, key=dead_letter.entry)


def _group_cell(dead_letter: DeadLetter, context: PageContext) -> Cell:
    return formatting.identifier(
        dead_letter.group, link=context.url("group", group=dead_letter.group)
    )


def _filter_form(context: PageContext) -> Filter:
    labels = {
        "topic": _("Topic"),
        "error": _("Error contains"),
        "reason": _("Reason"),
        "group": _("Group"),
        "since": _("From date"),
        "until": _("To date"),
    }
    if should_redact(context.queue_name, context.permissions):
        del labels["error"]
    return Filter(
        fields=[
            Field(
                name=name,
                label=label,
                kind="date" if name in ("since", "until") else "text",
                value=context.params.get(name, ""),
            )
            for name, label in labels.items()
        ],
        label=_("Filter"),
        clear_url=context.url("dead"),
    )
