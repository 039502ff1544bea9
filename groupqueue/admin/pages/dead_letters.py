"""The dead letter list, with its selection and export."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from urllib.parse import urlencode

from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from groupqueue import conf
from groupqueue.actions.base import ActionContext
from groupqueue.actions.bulk import record_export
from groupqueue.actions.open_redrives import Overlap, sample_overlap
from groupqueue.admin import formatting, payload_display
from groupqueue.admin.components import (
    Block,
    Button,
    Column,
    Controls,
    Editor,
    Field,
    Filter,
    Notice,
    Row,
    Table,
    numeric,
)
from groupqueue.admin.consequences import get_call_formatter, with_warning
from groupqueue.admin.error_redaction import should_redact
from groupqueue.admin.filter_params import KIND_PARAMS, get_filter_params, parse_dead_letter_filter
from groupqueue.admin.formatting import Cell
from groupqueue.admin.group_tables import rate_field, reason_field
from groupqueue.admin.request_state import PageContext
from groupqueue.core.generated_groups import has_steps
from groupqueue.core.inspection.dead_letter_ids import get_cutoff
from groupqueue.core.inspection.dead_letter_reader import DeadLetterScan, scan_newest
from groupqueue.core.inspection.dead_letters import (
    ALL_DEAD_LETTERS,
    DeadLetter,
    DeadLetterFilter,
    get_order,
)
from groupqueue.core.operations.dead_steps import (
    MAX_CHECKED,
    DeadSteps,
    describe_orphans,
    sample_dead_steps,
)
from groupqueue.core.text_formatting import printable
from groupqueue.exceptions import InvalidArgument, ServerUnavailable
from groupqueue.queues import get_queue
from groupqueue.reports import later_steps
from groupqueue.reports.dead_letter_export import export_dead_letters
from groupqueue.reports.effects import name_calls
from groupqueue.reports.glossary import REASONS
from groupqueue.reports.message_details.base import has_expired

PAGE_SIZE = 25
# The first page of a filtered list scans at least this many dead letters, to count the matches.
MIN_SCANNED = 800
# A scan stops after this many dead letters, even if the page isn't full.
MAX_SCANNED = 20_000


def get_blocks(context: PageContext) -> list[Block]:
    """Return the newest dead letters that match the filter, with bulk action buttons."""
    if context.params.get("action") and context.permissions.act_in_bulk:
        return _confirm_selection(context)
    blocks: list[Block] = [_filter_form(context)]
    queue = context.queue
    params = get_filter_params(context.params)
    try:
        selection = parse_dead_letter_filter(params)
    except InvalidArgument as error:
        return [*blocks, Notice(text=printable(str(error)), style="error")]
    if params.keys() & KIND_PARAMS:
        title = formatting.long_text(selection.origin or selection.error_kind or _("Other errors"))
        blocks.append(Notice(text=_("Showing only this error: %s") % title.text, style="quiet"))
    # The cutoff keeps bulk actions from including messages that are dead-lettered from now on.
    # If a shard is unavailable, there is no cutoff, and the list is shown without bulk actions.
    cutoff = None
    with contextlib.suppress(ServerUnavailable):
        cutoff = queue.newest_entries()
    scan = _scan(replace(selection, cutoff=cutoff), context, is_filtered=bool(params))
    count = _count_matches(scan, context, is_filtered=bool(params))
    table = _page_table(scan, count, context)

    has_all_shards = not queue.skipped
    buttons = []
    if table.rows and context.permissions.act_in_bulk and cutoff and has_all_shards:
        wanted = params | {"upto": cutoff}
        steps = _read_steps(selection, scan.letters, context)
        redrive = redrive_button(wanted, count, scan.letters, steps, context)
        if scan.total > MAX_CHECKED and any(letter.reason == "group" for letter in scan.letters):
            text = _("If a step's failure was deleted, it runs anyway, and the next page says so.")
            redrive = replace(redrive, confirmation=f"{redrive.confirmation} {text}")
        if not selection.reason and (warning := warn_about_skipped(scan.letters, count)):
            redrive = replace(redrive, warnings=[*redrive.warnings, warning])
        is_safe = not params or scan.total <= MAX_CHECKED  # No step remains, or the action checks.
        drop = drop_button(wanted, count, scan.letters, steps, context, skips_caveat=is_safe)
        buttons = [redrive, drop]
        actions = [("redrive", _("Redrive selected")), ("drop", _("Delete selected"))]
        table = replace(table, selection_actions=actions)
    may_have_matches = count is None or count > 0
    if may_have_matches and has_all_shards:
        download = Cell(
            _("Download JSON Lines"), link=context.url("dead", **params, format="jsonl")
        )
        blocks.append(Controls(buttons=buttons, links=[download]))
    return [*blocks, table]


def _scan(
    selection: DeadLetterFilter, context: PageContext, *, is_filtered: bool
) -> DeadLetterScan:
    """Scan the dead letters from the requested cursor, until there are enough for a page."""
    queue = context.queue
    codec = conf.get_config(queue.name).codec
    cursor = context.params.get("cursor", "")
    min_scanned = MIN_SCANNED if is_filtered and not cursor else 0

    def should_stop(scanned: int, matches: int) -> bool:
        if matches > PAGE_SIZE:  # The page is full, and there is a next page.
            return scanned >= min_scanned
        return scanned >= MAX_SCANNED

    return queue.run(
        scan_newest(
            queue.shards,
            codec,
            selection,
            should_stop,
            cursor=cursor,
            page_size=max(PAGE_SIZE + 1, min_scanned),
            skipped=queue.skipped,
            with_tracebacks=False,
        )
    )


def _read_steps(
    selection: DeadLetterFilter, matches: Sequence[DeadLetter], context: PageContext
) -> DeadSteps:
    """Read what the dialogs need. If that misses a warning, their actions refuse."""
    queue = context.queue
    listed = [letter for letter in matches if has_steps(letter.group, letter.message.id)]
    may_pass = any(letter.reason == "group" or has_expired(letter.message) for letter in listed)
    if selection.entries and context.params.get("action") == "drop":
        return later_steps.read_steps(queue, selection, max_scanned=MAX_CHECKED, only_waiting=True)
    if context.is_review or (may_pass and selection.entries):
        return later_steps.read_steps(queue, selection, max_scanned=MAX_CHECKED)
    may_free = bool(listed) and selection != ALL_DEAD_LETTERS
    if not (may_pass or may_free):
        return DeadSteps((), (), is_complete=False)
    codec = conf.get_config(queue.name).codec
    return queue.run(sample_dead_steps(queue.shards, codec, selection, matches))


def _count_matches(scan: DeadLetterScan, context: PageContext, *, is_filtered: bool) -> int | None:
    """Return the number of matches in the whole queue, or None if it is unknown."""
    if not is_filtered:
        return scan.total
    started_at_newest = not context.params.get("cursor")
    reached_oldest = not scan.cursor
    return len(scan.letters) if started_at_newest and reached_oldest else None


def _page_table(scan: DeadLetterScan, count: int | None, context: PageContext) -> Table:
    """Return the first matches of a scan, with a link that continues after them."""
    shown = scan.letters[:PAGE_SIZE]
    table = dead_letters_table(shown, context)
    if count is None:  # Only part of the dead letters were scanned.
        note = _(
            "Matches: %(count)s. Dead letters scanned for this page: %(scanned)s of %(total)s."
        ) % {
            "count": formatting.format_number(len(scan.letters)),
            "scanned": formatting.format_number(scan.scanned),
            "total": formatting.format_number(scan.total),
        }
        table = replace(table, note=note, empty=_("No matches among the scanned dead letters."))
    else:
        note = _("Matching dead letters: %(count)s.") % {"count": formatting.format_number(count)}
        table = replace(table, note=note)

    params = get_filter_params(context.params)
    if "group" in params and not shown:
        hint = _("For a limited or coalesced task, use “Name for commands” from the group's page.")
        table = replace(table, note=f"{table.note} {hint}")
    if context.params.get("cursor"):
        url = context.url("dead", **params)
        table = replace(table, previous_link=Cell(_("First page"), link=url))
    if len(scan.letters) > PAGE_SIZE:
        url = context.url("dead", **params, cursor=shown[-1].entry)
        table = replace(table, next_link=Cell(_("Next page"), link=url))
    elif scan.cursor:
        url = context.url("dead", **params, cursor=scan.cursor)
        table = replace(table, next_link=Cell(_("Continue searching"), link=url))
    return table


def export(context: PageContext, action: ActionContext) -> Iterator[str]:
    """Return the lines of a download with all dead letters that match the filter."""
    selection = parse_dead_letter_filter(get_filter_params(context.params))
    # The page's queue fails fast, which takes a new connection for every call.
    # The replacement must have the same class, or the download wouldn't be redacted.
    queue_class = type(context.queue)
    queue = queue_class(context.queue_name)
    with_payloads = context.permissions.see_payloads
    record_export(action, selection, with_payloads=with_payloads)
    return export_dead_letters(queue, selection, with_payloads=with_payloads)


def _confirm_selection(context: PageContext) -> list[Block]:
    """Return the dead letters whose checkboxes were ticked, and the form for the chosen action."""
    back = Controls(buttons=(), links=[Cell(_("Back to the list"), link=context.url("dead"))])
    selected = {entry for entry in context.params.get("selected", "").split(",") if entry}
    if not 0 < len(selected) <= PAGE_SIZE:
        return [Notice(text=_("Select 1 to %d dead letters.") % PAGE_SIZE), back]
    letters = context.queue.dead_letters(DeadLetterFilter(entries=selected)).letters
    if context.queue.skipped:  # Bulk actions need all shards. The page reports the missing shards.
        return [back]
    blocks: list[Block] = []
    if missing := len(selected) - len(letters):
        text = _("Selected dead letters that were not found, and are left out: %d.") % missing
        blocks.append(Notice(text=text))
    if letters:
        blocks.append(dead_letters_table(letters, context))
        found = DeadLetterFilter(entries={letter.entry for letter in letters})
        steps = _read_steps(found, letters, context)
        if context.params["action"] == "redrive":
            blocks.append(Editor(button=redrive_selected_button(letters, steps, context)))
        elif context.params["action"] == "drop":
            wanted = {"entry": ",".join(letter.entry for letter in letters)}
            button = drop_button(wanted, len(letters), letters, steps, context)
            blocks.append(Editor(button=button))
    return [*blocks, back]


def select_entries(letters: Sequence[DeadLetter]) -> dict[str, str]:
    """Return the parameters that select dead letters without letting any pass a failure."""
    entries = [letter.entry for letter in letters]
    wanted = {"entry": ",".join(entries), "upto": get_cutoff(entries)}
    group, *others = {letter.group for letter in letters}
    if not others and group.isprintable():  # This adds the job to the group's log.
        wanted["group"] = group
    return wanted


def redrive_selected_button(
    letters: Sequence[DeadLetter], steps: DeadSteps, context: PageContext
) -> Button:
    """Return the button that redrives the dead letters that the user has picked.

    They may only pass a failure if the dialog warns of one.
    """
    wanted = select_entries(letters)
    by_entry = {letter.entry: letter for letter in letters}
    picked = steps.find_passing(now_ms=time.time() * 1000)
    passing = [by_entry[ref.entry].message for ref in picked.followers]
    expired = [by_entry[ref.entry].message for ref in picked.expired]
    texts = {
        _("%s will run without an earlier step, which stays a dead letter."): passing,
        _("%s expired and will be dropped, so later steps can run without it."): expired,
    }
    warnings = [
        text % name_calls(messages, len(messages), get_call_formatter(context))
        for text, messages in texts.items()
        if messages
    ]
    if warnings:
        del wanted["upto"]
    button = redrive_button(wanted, len(letters), letters, steps, context)
    warnings += button.warnings
    return replace(button, warnings=warnings, is_safe=not warnings)


def redrive_button(
    selection: Mapping[str, str],
    total: int | None,
    examples: Sequence[DeadLetter],
    steps: DeadSteps,
    context: PageContext,
) -> Button:
    """Return the button that starts a bulk job to redrive the selected dead letters.

    `selection` holds the parameters for `parse_dead_letter_filter()`. `total` is the number of
    matches, or None if it is unknown.
    """
    description = _("Redrive all matching dead letters")
    if "entry" in selection:
        description = ngettext("Redrive this dead letter", "Redrive these dead letters", total or 0)
    is_explicit = "upto" not in selection
    now_ms = time.time() * 1000
    held = [] if is_explicit else steps.find_held(now_ms)
    confirmation = _describe_redriven(
        examples, total, {ref.entry for ref in held}, context, is_complete=steps.is_complete
    )
    staying = later_steps.describe_staying(steps, held, now_ms)
    orphans = later_steps.find_orphans(context.queue, steps, is_explicit=is_explicit)
    button = Button(
        action="redrive",
        label=_("Redrive %(count)s") % {"count": _format_total(total)},
        description=description,
        confirmation=f"{confirmation} {staying}".rstrip(),
        fields=[reason_field()] if total == 1 else [rate_field(), reason_field()],
        hidden=_get_job_fields(selection, total),
        is_safe=not orphans,
    )
    return with_warning(button, describe_orphans(orphans))


def warn_about_skipped(examples: Sequence[DeadLetter], total: int | None) -> str:
    """Say so if a redrive of `total` dead letters may run some that an operator has skipped."""
    if len(examples) == total and all(letter.reason != "skipped" for letter in examples):
        return ""
    return _(
        "“Redrive” also runs any messages that an operator has skipped. To leave them out,"
        " redrive one reason at a time on Dead letters, ending with “group” (an earlier message"
        " failed). A group's steps that failed for different reasons can then run out of order."
    )


def drop_button(
    selection: Mapping[str, str],
    total: int | None,
    examples: Sequence[DeadLetter],
    steps: DeadSteps,
    context: PageContext,
    *,
    skips_caveat: bool = False,
) -> Button:
    """Like `redrive_button`, but for a job that deletes the dead letters.

    The dialog says if `steps` may lack some later steps, unless `skips_caveat` is true.
    """
    description = _("Delete all matching dead letters")
    if "entry" in selection:
        description = _("Delete these dead letters")
    overlap = _read_overlap(selection, context)
    confirmation = _("%s will be deleted, and can't be redriven afterwards.")
    if overlap.jobs:
        confirmation = _(
            "You selected %s, but a redrive hasn't finished. To take it back, stop it, and then"
            " choose Delete again. If you let it finish, only what it leaves is deleted."
        )
    confirmation %= _name_letters(examples, total, context)
    warning = later_steps.warn_about_drop(steps, is_submitted=False, queue=context.queue_name)
    may_free = any(has_steps(letter.group, letter.message.id) for letter in examples)
    if may_free and not (warning or steps.is_complete or skips_caveat):
        confirmation += f" {later_steps.describe_unchecked()}"
    button = Button(
        action="drop",
        label=_("Delete %(count)s") % {"count": _format_total(total)},
        description=description,
        confirmation=confirmation,
        fields=[reason_field()] if total == 1 else [rate_field(), reason_field()],
        hidden=_get_job_fields(selection, total),
    )
    return _offer_to_stop(with_warning(button, warning), overlap)


def _read_overlap(selection: Mapping[str, str], context: PageContext) -> Overlap:
    queue = get_queue(context.queue_name, fail_fast=True)  # The page's queue may redact filters.
    try:
        return sample_overlap(queue, parse_dead_letter_filter(selection))
    except ServerUnavailable:  # The action checks again.
        return Overlap()


def _offer_to_stop(button: Button, overlap: Overlap) -> Button:
    """Make a Delete dialog ask what becomes of the jobs that redrive the same dead letters."""
    if not overlap.jobs:
        return button
    return replace(
        button,
        warnings=[*overlap.describe(), *button.warnings],
        hidden={**button.hidden, "redrives": " ".join(job.id for job in overlap.jobs)},
        choices=[("stop", _("Stop the redrive")), ("", _("Let it finish, and delete the rest"))],
    )


def _describe_redriven(
    examples: Sequence[DeadLetter],
    total: int | None,
    held_entries: set[str],
    context: PageContext,
    *,
    is_complete: bool,
) -> str:
    """Name the selected dead letters that will run, which excludes the held ones."""
    if held_entries:
        if total is None or not is_complete:  # More may be held.
            return _(
                "The dead letters that aren't left out will return to the front of their groups,"
                " and run in their original order."
            )
        total -= len(held_entries)
        if total <= 0:
            return _("None of these dead letters can be redriven yet.")
        examples = [letter for letter in examples if letter.entry not in held_entries]
    return ngettext(
        "%s will return to the front of its group, with its attempts reset.",
        "%s will return to the front of their groups, and run in their original order.",
        total or 0,
    ) % _name_letters(examples, total, context)


def _name_letters(examples: Sequence[DeadLetter], total: int | None, context: PageContext) -> str:
    ordered = sorted(examples, key=lambda letter: (letter.group, get_order(letter)))
    messages = [letter.message for letter in ordered]
    format_call = get_call_formatter(context)
    if total is None:
        return _("%s and all other matches") % format_call(messages[0])
    return name_calls(messages, total, format_call)


def _format_total(total: int | None) -> str:
    return _("all matching") if total is None else formatting.format_number(total)


def _get_job_fields(selection: Mapping[str, str], total: int | None) -> dict[str, str]:
    # The name of a corrupt group may contain bytes that aren't UTF-8.
    wanted = urlencode(selection, errors="replace")
    return {"wanted": wanted, "count": str(total or ""), "back": "jobs"}


def dead_letters_table(
    dead_letters: Sequence[DeadLetter], context: PageContext, *, note: str = ""
) -> Table:
    """Return a table of dead letters that link to their messages' pages."""
    return Table(
        id="dead",
        caption=_("Dead letters, newest first"),
        columns=(
            Column(_("Call")),
            Column(_("Error")),
            Column(_("Group")),
            Column(_("Reason")),
            Column(_("Dead-lettered")),
            numeric(_("Redriven")),
        ),
        rows=[_row(dead_letter, context) for dead_letter in dead_letters],
        note=note,
        empty=_("No matching dead letters."),
    )


def _row(dead_letter: DeadLetter, context: PageContext) -> Row:
    message = context.message_cell(dead_letter.message.id, dead_letter.group, dead_letter.entry)
    cells = (
        formatting.long_text(dead_letter.error),
        context.group_cell(dead_letter.group, dead_letter.message.id),
        formatting.reason(dead_letter.reason),
        formatting.timestamp(dead_letter.died_at),
        formatting.count(dead_letter.redriven),
    )
    call = payload_display.call_cell(dead_letter.message, context, link=message.link)
    return Row(call, cells, key=dead_letter.entry)


def _filter_form(context: PageContext) -> Filter:
    labels = {
        "topic": _("Task or topic"),
        "error": _("Error contains"),
        "reason": _("Reason"),
        "group": _("Group"),
        "since": _("From date"),
        "until": _("To date"),
    }
    if should_redact(context.queue_name, context.permissions):
        del labels["error"]
    reasons = [(code, str(text)) for code, text in REASONS.items()]
    return Filter(
        fields=[
            Field(
                name=name,
                label=label,
                kind="date" if name in ("since", "until") else "text",
                value=context.params.get(name, ""),
                suggestions=reasons if name == "reason" else (),
            )
            for name, label in labels.items()
        ],
        label=_("Filter"),
        clear_url=context.url("dead"),
        hidden={name: context.params[name] for name in KIND_PARAMS if name in context.params},
    )
