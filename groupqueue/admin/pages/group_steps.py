"""The list of steps on a group's page."""

from __future__ import annotations

import datetime
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import groupby

from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from groupqueue.admin import formatting, payload_display
from groupqueue.admin.components import Button, StepList, StepRow, StepRun, Text
from groupqueue.admin.formatting import Cell
from groupqueue.admin.pages.related_messages import describe_incomplete, read_decline_reasons
from groupqueue.admin.pagination import page_links
from groupqueue.admin.request_state import PageContext
from groupqueue.admin.tracebacks import traceback_blocks
from groupqueue.core.inspection.explanations import is_halted_by_later_message
from groupqueue.core.text_formatting import truncate
from groupqueue.reports.glossary import OUTCOMES, STATUSES
from groupqueue.reports.group_story import STEPS_PER_SOURCE, Step, StepState, Story

RECENT_STEPS = 3
"""Older finished steps are folded, so that the current one is in view on a laptop."""
MAX_UNDONE_SHOWN = 2
MAX_ERROR_LENGTH = 500
MAX_PAYLOAD_LENGTH = 20_000


def step_list(story: Story, buttons: Sequence[Button], context: PageContext) -> StepList:
    """Return the group's steps in order, with `buttons` at the current one."""
    rows = [_queued_row(step, story, buttons, context) for step in story.remaining]
    runs = [StepRun(rows=rows)]
    if story.start:
        runs.insert(0, StepRun(note=_describe_page(story)))
    if story.current and story.current.id not in {step.id for step in story.queued}:
        runs.insert(0, StepRun(rows=[_queued_row(story.current, story, buttons, context)]))
    if (count := story.page.depth - story.start - len(story.queued)) > 0:
        text = ngettext("%s more step is in the group.", "%s more steps are in the group.", count)
        runs.append(StepRun(note=text % formatting.format_number(count)))
    if not story.start:
        upcoming = StepRun(rows=[_row(step, context) for step in story.upcoming])
        runs = [*_finished_runs(story, context), *runs, upcoming]
    steps = StepList(
        runs=[run for run in runs if run.rows or run.note], note=" ".join(_describe_gaps(story))
    )
    previous_link, next_link = page_links(
        context, "group", size=STEPS_PER_SOURCE, total=story.page.depth
    )
    return replace(steps, previous_link=previous_link, next_link=next_link)


def call_cell(step: Step, context: PageContext) -> Cell:
    """Return a step's call, with the arguments that the user may see, as a link to its page."""
    entry = step.letter.entry if step.letter else ""
    link = context.message_cell(step.id, context.params["group"], entry).link
    if step.message:
        return payload_display.call_cell(step.message, context, link=link)
    return payload_display.bare_call_cell(step.topic, step.name, context, link=link)


def _finished_runs(story: Story, context: PageContext) -> Iterator[StepRun]:
    """Yield the finished steps. Those that are neither recent nor undone are folded in place."""
    undone = story.undone
    failed = [step for step in undone if not step.is_follower] or undone
    shown = {step.id for step in (*story.finished[-RECENT_STEPS:], *failed[:MAX_UNDONE_SHOWN])}
    reasons = read_decline_reasons([step.entry for step in story.finished if step.entry], context)
    for is_shown, steps in groupby(story.finished, key=lambda step: step.id in shown):
        run = list(steps)
        rows = []
        for step in run:
            reason = reasons.get(step.entry, "") if step.entry else ""
            rows.append(_finished_row(replace(step, error=step.error or reason), story, context))
        is_folded = not is_shown and len(rows) > 1
        yield StepRun(rows=rows, summary=_summarize(run) if is_folded else "")


def _summarize(steps: Sequence[Step]) -> str:
    if all(step.state is StepState.HANDLED for step in steps):
        return _("%d steps succeeded") % len(steps)
    unsuccessful = sum(step.state is not StepState.HANDLED for step in steps)
    params = {"count": len(steps), "unsuccessful": unsuccessful}
    return _("%(count)d steps, of which %(unsuccessful)d didn't succeed") % params


def _row(step: Step, context: PageContext) -> StepRow:
    labels = {
        **STATUSES,
        **OUTCOMES,
        "waiting": _("waiting"),
        "outbox": _("in the outbox"),
        "rejected": _("rejected"),
    }
    times = {StepState.SCHEDULED: _due_cell(step.at), StepState.WAITING: _enqueued_cell(step.at)}
    return StepRow(
        call=call_cell(step, context),
        message_id=formatting.message_id(step.id),
        style=step.state,
        status=str(labels.get(step.state, step.state)),
        facts=[times.get(step.state) or formatting.ago(step.at)],
        error=truncate(formatting.escape_lines(step.error), MAX_ERROR_LENGTH),
    )


def _finished_row(step: Step, story: Story, context: PageContext) -> StepRow:
    row = _row(step, context)
    if step.is_follower:
        facts = [*row.facts, formatting.reason("group")]
        return replace(row, style="follower", status=_("not run"), facts=facts, error="")
    if step.letter:
        links = []
        if context.permissions.act_in_bulk and row.call.link:
            is_only_task = step.id == story.undone[0].id and story.explanation.state == "empty"
            style = "primary" if is_only_task else ""
            links.append(Cell(_("Review and redrive"), link=row.call.link, style=style))
        facts = [*row.facts, Cell(_("dead-lettered"))]
        return replace(row, style="undone", facts=facts, links=links)
    if step.entry and step.entry.duration_seconds is not None:
        took = formatting.duration(step.entry.duration_seconds)
        row = replace(row, facts=[*row.facts, replace(took, text=_("took %s") % took.text)])
    if step.entry and step.entry.attempts > 1:
        row = replace(row, facts=[*row.facts, _attempts_cell(step.entry.attempts)])
    return row


def _queued_row(
    step: Step, story: Story, buttons: Sequence[Button], context: PageContext
) -> StepRow:
    row = _row(step, context)
    if step.state in (StepState.RUNNING, StepState.RETRYING, StepState.HALTED):
        row = replace(row, facts=[_enqueued_cell(step.at)])
    if story.current is None or step.id != story.current.id:
        return row
    links = []
    if context.permissions.edit_payloads and step.id == story.explanation.halted_id:
        url = context.url("edit", group=context.params["group"], message=step.id)
        links.append(Cell(_("Edit payload"), link=url))
    return replace(
        row,
        facts=list(_current_facts(step, story)) or row.facts,
        buttons=buttons,
        links=links,
        texts=list(_current_texts(step, story, context)),
    )


def _current_facts(step: Step, story: Story) -> Iterator[Cell]:
    failing = story.failing
    view = failing.group
    if step.state is StepState.RUNNING and failing.leased_since:
        started = formatting.ago(failing.leased_since)
        yield replace(started, text=_("started %s") % started.text)
        if view.deliveries > 1:
            yield Cell(_("attempt %s") % formatting.format_number(view.deliveries))
    elif step.state in (StepState.RETRYING, StepState.HALTED):
        failed = formatting.ago(failing.failed_at or view.held_since)
        if failed.title:  # The time is known.
            yield failed
        if step.state is StepState.HALTED:
            yield formatting.reason(view.held_reason)
        elif view.deliveries:
            yield _attempts_cell(view.deliveries)


def _current_texts(step: Step, story: Story, context: PageContext) -> Iterator[Text]:
    """Yield the traceback and the arguments of a step that has failed, both closed."""
    if is_halted_by_later_message(story.failing.group):
        return
    if traceback := story.failing.traceback:
        # The whole traceback is on the step's own page.
        short, *_full = traceback_blocks(
            traceback, step.name, block_id="traceback", caption=_("Traceback")
        )
        yield replace(short, is_closed=True)
    if step.message and (step.error or step.state is StepState.HALTED):
        payload, *_headers = payload_display.payload_blocks(step.message, context)
        block = payload_display.arguments_block(step.message, context) or payload
        text = truncate(block.text, MAX_PAYLOAD_LENGTH)
        yield replace(block, id=payload.id, text=text, is_closed=True)


def _attempts_cell(count: int) -> Cell:
    return Cell(ngettext("%s attempt", "%s attempts", count) % formatting.format_number(count))


def _enqueued_cell(at: datetime.datetime) -> Cell:
    cell = formatting.ago(at)
    return replace(cell, text=_("enqueued %s") % cell.text)


def _due_cell(at: datetime.datetime) -> Cell:
    seconds = (at - datetime.datetime.now(datetime.UTC)).total_seconds()
    text = _("due in %s") % formatting.format_duration(seconds) if seconds > 0 else _("due now")
    return replace(formatting.timestamp(at), text=text)


def _describe_page(story: Story) -> str:
    if not story.queued:
        return _("This page is past the end of the list.")
    return _("Steps %(first)s to %(last)s of %(total)s in the group:") % {
        "first": formatting.format_number(story.start + 1),
        "last": formatting.format_number(story.start + len(story.queued)),
        "total": formatting.format_number(story.page.depth),
    }


def _describe_gaps(story: Story) -> Iterator[str]:
    """Yield sentences about the steps that may be missing from the list."""
    history = story.related.history
    if history is None:
        yield _("Finished steps aren't listed, because the HISTORY setting is off.")
    elif history.since:
        yield _("The history goes back to %s.") % formatting.timestamp(history.since).text
    if sources := describe_incomplete(story.related):
        yield _("This list is incomplete. There may be more steps in: %s.") % sources
