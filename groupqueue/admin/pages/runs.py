"""The list of finished tasks and messages, as a page and as a part of other pages."""

from __future__ import annotations

import datetime
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial

from django.utils import timezone
from django.utils.translation import gettext as _

from groupqueue import conf
from groupqueue.admin import formatting
from groupqueue.admin.components import (
    Block,
    Column,
    Controls,
    Field,
    Filter,
    Notice,
    Row,
    Table,
    numeric,
)
from groupqueue.admin.filter_params import get_nonblank
from groupqueue.admin.formatting import Cell
from groupqueue.admin.pages.related_messages import (
    duration_cell,
    outcome_cell,
    read_decline_reasons,
)
from groupqueue.admin.payload_display import bare_call_cell, call_cell, can_see_arguments
from groupqueue.admin.request_state import PageContext
from groupqueue.core.inspection.dead_letter_errors import find_dead_letters
from groupqueue.core.inspection.history_scan import HistoryFilter
from groupqueue.core.message_history import HistoryEntry
from groupqueue.core.text_formatting import printable
from groupqueue.exceptions import InvalidArgument
from groupqueue.reports import glossary
from groupqueue.reports.runs import Run, RunPage, describe_coverage, describe_no_runs, find_runs

PAGE_SIZE = 50
TOPIC_PAGE_SIZE = 20
MAX_CALLS_PER_REFRESH = 25
"""A topic's page refreshes itself, so it reads less of the history than a search does."""

_FILTER_PARAMS = ("name", "arguments", "outcome", "since", "before")


def get_blocks(context: PageContext) -> list[Block]:
    """Return the filter form and a page of the queue's runs."""
    return run_blocks(context)


def run_blocks(context: PageContext, topic: str = "") -> list[Block]:
    """Return the filter form and the runs for the Runs page or, with `topic`, a topic's page."""
    params = _get_filter_params(context)

    def url(**query: str) -> str:
        if topic:
            return context.url("topic", topic=topic, **query) + "#runs-filter"
        return context.url("runs", **query)

    form = Filter(
        id="runs-filter" if topic else "",
        fields=list(_fields(context, topic)),
        label=_("Search runs"),
        clear_url=url(),
    )
    try:
        page = _read_page(context, topic)
    except InvalidArgument as error:
        return [form, Notice(text=printable(str(error)), style="error")]
    table = runs_page_table(page, context, partial(url, **params))
    has_nothing_to_filter = not (page.runs or page.cursor or is_searching(context))
    if has_nothing_to_filter or not page.is_enabled:
        return [Notice(text=f"{table.empty} {table.note}".rstrip(), style="quiet")]
    if "arguments" not in params:
        return [form, table]
    # With runs=0, the payload search doesn't repeat this search of the runs.
    link = context.url("payloads", text=params["arguments"], runs="0")
    others = Cell(_("Search unfinished messages and dead letters"), link=link)
    return [form, table, Controls(buttons=(), links=[others])]


def runs_page_table(page: RunPage, context: PageContext, url: Callable[..., str]) -> Table:
    """Return a table with notes and links. `url(cursor=…)` returns the address of a later page."""
    notes = list(describe_coverage(page))
    if page.is_enabled:
        notes.append(_("Waiting, running, retrying and halted messages aren't in this list."))
    next_label = _("Older runs") if page.runs else _("Continue searching")
    return replace(
        runs_table(page.runs, context),
        note=" ".join(notes),
        empty=describe_no_runs(context.queue_name, page),
        previous_link=Cell(_("Newest runs"), link=url()) if page.is_continued else None,
        next_link=Cell(next_label, link=url(cursor=page.cursor)) if page.cursor else None,
    )


def runs_table(runs: Sequence[Run], context: PageContext) -> Table:
    """Return a table of runs, with the errors of those that failed or were declined."""
    errors = _read_errors(runs, context)
    return Table(
        id="runs",
        caption=_("Finished runs, newest first"),
        columns=(
            Column(_("Call")),
            Column(_("Outcome")),
            Column(_("Group")),
            Column(_("Finished")),
            numeric(_("Duration")),
            numeric(_("Attempts")),
        ),
        rows=[_row(run, errors.get(run.entry, ""), context) for run in runs],
    )


def is_searching(context: PageContext) -> bool:
    """Return whether the request asks for anything other than the newest runs."""
    return bool(_get_filter_params(context) or context.params.get("cursor"))


def _get_filter_params(context: PageContext) -> dict[str, str]:
    return get_nonblank(context.params, _FILTER_PARAMS)


def _read_page(context: PageContext, topic: str) -> RunPage:
    params = _get_filter_params(context)
    # The matches and their excerpts would reveal the arguments.
    if "arguments" in params and not context.permissions.see_payloads:
        raise InvalidArgument(_("You don't have permission to view payloads."))
    selection = HistoryFilter(
        topic=topic,
        name=params.get("name", ""),
        outcome=params.get("outcome", ""),
        since=_parse_time(params.get("since", "")),
        until=_parse_time(params.get("before", "")),
    )
    return find_runs(
        context.queue,
        selection,
        limit=TOPIC_PAGE_SIZE if topic else PAGE_SIZE,
        text=params.get("arguments", ""),
        cursor=context.params.get("cursor", ""),
        with_arguments=can_see_arguments(context),
        max_calls=None if is_searching(context) else MAX_CALLS_PER_REFRESH,
    )


def _parse_time(text: str) -> datetime.datetime | None:
    if not text:
        return None
    try:
        time = datetime.datetime.fromisoformat(text)
    except ValueError:
        message = _("The time must be in YYYY-MM-DD HH:MM format, got %r.")
        raise InvalidArgument(message % text[:80]) from None
    return time if time.tzinfo else timezone.make_aware(time)


def _fields(context: PageContext, topic: str) -> Iterator[Field]:
    def field(name: str, label: str, kind: str = "text") -> Field:
        return Field(name=name, label=label, kind=kind, value=context.params.get(name, ""))

    if can_see_arguments(context):
        yield field("arguments", _("Arguments contain"))
    if topic:
        yield field("topic", "", "hidden")
    else:
        yield field("name", _("Task or topic"))
    outcomes = [("", _("any")), *((key, str(text)) for key, text in glossary.OUTCOMES.items())]
    yield replace(field("outcome", _("Outcome")), choices=outcomes)
    yield field("since", _("Finished since"), "datetime-local")
    yield field("before", _("Finished before"), "datetime-local")


def _read_errors(runs: Sequence[Run], context: PageContext) -> dict[HistoryEntry, str]:
    """Return the errors of the failed and the declined runs."""
    queue = context.queue
    codec = conf.get_config(context.queue_name).codec
    errors = {}
    if failed := [run.entry for run in runs if run.entry.outcome in ("dead", "skipped")]:
        letters = queue.run(find_dead_letters(queue.shards, codec, failed))
        errors = {entry: item.error for entry, item in zip(failed, letters, strict=True) if item}
    return errors | read_decline_reasons([run.entry for run in runs], context)


def _row(run: Run, error: str, context: PageContext) -> Row:
    entry = run.entry
    link = context.message_cell(entry.id, entry.group).link
    call = bare_call_cell(entry.topic, entry.name, context)
    if run.message and run.message.topic:
        call = call_cell(run.message, context)
    remarks = []
    if error:
        remarks.append(replace(formatting.long_text(error), link=link))
    if run.has_expired_arguments and can_see_arguments(context):
        remarks.append(Cell(_("The arguments have expired."), link=link))
    is_shortened = call.text != call.title
    if run.excerpt and is_shortened:  # The text that matched the search may have been cut off.
        remarks.append(Cell(printable(run.excerpt), link=link))
    cells = (
        outcome_cell(entry),
        context.group_cell(entry.group, entry.id),
        replace(formatting.timestamp(entry.finished_at), style="timestamp"),
        duration_cell(entry),
        formatting.count(entry.attempts),
    )
    return Row(replace(call, link=link), cells, samples=remarks)
