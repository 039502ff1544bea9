"""The tabs that link to the queues and to the pages of a queue."""

from __future__ import annotations

from groupqueue import conf
from groupqueue.admin.components import Tab
from groupqueue.admin.formatting import format_number
from groupqueue.admin.pages import DASHBOARD, OVERVIEW, PAGES
from groupqueue.admin.request_state import PageContext
from groupqueue.core.inspection.totals import read_totals
from groupqueue.exceptions import GroupQueueError
from groupqueue.outbox.listing import OutboxUnavailable, count_rows
from groupqueue.periodic import scheduled_handlers

MAX_OUTBOX_ROWS_COUNTED = 10_000


def queue_tabs(page: str, context: PageContext) -> list[Tab]:
    """Return a tab for each queue, and one for the overview if there are several."""
    tabs = [
        Tab(
            name,
            context.for_queue(name).url(DASHBOARD),
            name == context.queue_name and page != OVERVIEW,
        )
        for name in conf.configured_queues()
    ]
    overview = Tab(str(PAGES[OVERVIEW].label), context.url(OVERVIEW), page == OVERVIEW)
    return [overview, *tabs] if len(tabs) > 1 else tabs


def page_tabs(page: str, context: PageContext, *, is_available: bool) -> list[Tab]:
    """Return a tab for each page of the queue. The overview has none, because it has no queue."""
    if page == OVERVIEW:
        return []
    # Searches and detail pages can need all of a page's ten round trips.
    has_counts = is_available and not (PAGES[page].required_param or context.queue.skipped)
    counts = _read_counts(context) if has_counts else {}
    return [
        Tab(str(definition.label), context.url(name), name == page, counts.get(name, ""))
        for name, definition in PAGES.items()
        if not definition.required_param and name != OVERVIEW
    ]


def _read_counts(context: PageContext) -> dict[str, str]:
    """Return the count for each tab, or none at all if a shard is unavailable."""
    queue = context.queue
    try:
        totals = queue.run(read_totals(queue.shards, queue.skipped))
    except GroupQueueError:
        return {}
    if queue.skipped:
        return {}
    try:
        rows = count_rows(queue.name, MAX_OUTBOX_ROWS_COUNTED)
    except OutboxUnavailable:
        rows = 0
    return {
        "errors": _format_count(totals.halted, is_exact=totals.is_halted_exact),
        "groups": _format_count(totals.groups),
        "dead": _format_count(totals.dead_letters),
        "scheduled": _format_count(totals.scheduled),
        "periodic": _format_count(len(scheduled_handlers(queue.name))),
        "outbox": _format_count(rows, is_exact=rows < MAX_OUTBOX_ROWS_COUNTED),
        "workers": _format_count(totals.workers),
    }


def _format_count(count: int, *, is_exact: bool = True) -> str:
    return f"{format_number(count)}{'' if is_exact else '+'}" if count else ""
