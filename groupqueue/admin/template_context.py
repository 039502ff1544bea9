"""Build the template context for a page: its blocks, its tabs and notices of server errors."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import Any

from django.utils.translation import gettext as _

from groupqueue import conf
from groupqueue.admin import formatting
from groupqueue.admin.components import Block, Notice, Tab
from groupqueue.admin.filter_params import get_filter_params
from groupqueue.admin.formatting import Cell
from groupqueue.admin.graphs import get_hours
from groupqueue.admin.pages import DASHBOARD, OVERVIEW, PAGES, SEARCH, Page, runs
from groupqueue.admin.request_state import PageContext
from groupqueue.core.inspection.totals import read_totals
from groupqueue.core.text_formatting import printable
from groupqueue.exceptions import GroupQueueError, InvalidArgument, InvalidMessage, WrongShards
from groupqueue.outbox.row_inspector import OutboxUnavailable, count_rows
from groupqueue.periodic import get_schedules
from groupqueue.reports.other_queues import get_other_queues
from groupqueue.transport import connections
from groupqueue.transport.driver.single_node_client import measure_server_time

MAX_OUTBOX_ROWS_COUNTED = 10_000
MAX_SERVER_SHARE = 0.01
"""The share of a server's time that one open page may use by refreshing itself."""

# The first three read the other queues too. The rest are about one message, and offer a search.
_PAGES_WITHOUT_QUEUE_LINKS = (OVERVIEW, SEARCH, "group", "message", "letter", "edit")


def get_live_context(page: str, context: PageContext) -> dict[str, Any]:
    """Return the template context for the part of a page that is refreshed."""
    with measure_server_time() as busy_us:
        blocks, is_available = _get_blocks(PAGES[page], context)
        page_tabs = _page_tabs(page, context, is_available=is_available)
    usual_seconds = _get_refresh_seconds(page, context)
    refresh_seconds = _lengthen_interval(usual_seconds, max(busy_us.values(), default=0))
    label = context.queue_name
    if page == OVERVIEW:
        label = str(PAGES[page].label)
    elif not PAGES[page].required_param:
        label = f"{label} › {PAGES[page].label}"  # noqa: RUF001 - as in the breadcrumbs
    return {
        "queue": context.queue_name,
        "blocks": [*blocks, *_other_queues_notices(page, context)],
        "is_available": is_available,
        "menu_label": label,
        "tabs": _queue_tabs(page, context),
        "pages": page_tabs,
        "refresh_seconds": refresh_seconds,
        "is_refresh_slowed": refresh_seconds > usual_seconds,
    }


def get_layout_context(page: str, context: PageContext) -> dict[str, Any]:
    """Return the template context for a page's title, toolbar and auto-refresh."""
    current = PAGES[page]
    subtitle = current.label if page == OVERVIEW else f"{current.label} ({context.queue_name})"
    titles = {"subtitle": subtitle}
    if context.titles:
        titles = {"title": context.titles[-1], "subtitle": context.queue_name}
    elif current.required_param:
        subject = formatting.identifier(context.params[current.required_param]).text
        titles["title"] = f"{current.label} {subject}"
    json_url = None
    if current.get_json:
        json_params = {**context.params, "format": "json"}
        json_url = context.url(page, **json_params)
    search_label = _("Task, group or id")
    if context.permissions.see_payloads:
        search_label = _("Task, group or argument")
    return {
        **titles,
        "search_label": search_label,
        "search_url": context.url(SEARCH),
        "search_text": context.params.get(PAGES[SEARCH].required_param, ""),
        "json_url": json_url,
        "page_url": context.url(page, **context.params),
        "live_url": context.url(page, **context.params, part="live"),
    }


def _get_refresh_seconds(page: str, context: PageContext) -> int:
    """Return how often a page refreshes itself if it is cheap, or 0 for never."""
    if context.is_review:  # The page may search all dead letters.
        return 0
    if context.params.get("follow"):  # The user is waiting for the result of an action.
        return 1
    # Don't repeat a search, which may take long.
    if page == "dead" and get_filter_params(context.params):
        return 0
    if page == "topic" and runs.is_searching(context):
        return 0
    if page == DASHBOARD and get_hours(context) > 1:  # A day of statistics is slow to read.
        return 60
    return PAGES[page].refresh_seconds


def _lengthen_interval(seconds: int, cost_us: int) -> int:
    """Return the first multiple of a refresh interval that keeps a page within MAX_SERVER_SHARE."""
    if not seconds:
        return 0
    allowed_us = seconds * 1_000_000 * MAX_SERVER_SHARE
    return seconds * max(1, math.ceil(cost_us / allowed_us))


def _queue_tabs(page: str, context: PageContext) -> list[Tab]:
    """Return a tab for each queue, and one for the overview if there are several."""
    tabs = [
        Tab(
            name,
            context.for_queue(name).url(DASHBOARD),
            is_current=name == context.queue_name and page != OVERVIEW,
        )
        for name in conf.configured_queues()
    ]
    overview = Tab(str(PAGES[OVERVIEW].label), context.url(OVERVIEW), page == OVERVIEW)
    return [overview, *tabs] if len(tabs) > 1 else tabs


def _page_tabs(page: str, context: PageContext, *, is_available: bool) -> list[Tab]:
    """Return a tab for each page of the queue. The overview has none, because it has no queue."""
    if page == OVERVIEW:
        return []
    # Searches and detail pages are costly enough without the counts.
    is_search_or_detail = bool(PAGES[page].required_param)
    has_all_shards = is_available and not context.queue.skipped
    has_counts = has_all_shards and not is_search_or_detail
    counts = _read_counts(context) if has_counts else {}
    return [
        Tab(str(definition.label), context.url(name), name == page, counts.get(name, ""))
        for name, definition in PAGES.items()
        if not definition.required_param and name != OVERVIEW
    ]


def _get_blocks(page: Page, context: PageContext) -> tuple[Sequence[Block], bool]:
    """Return a page's blocks, and whether the queue could be read.

    Waits up to two seconds for each unavailable node. Server errors are returned as notices.
    """
    try:
        blocks = page.get_blocks(context)
    except (InvalidArgument, InvalidMessage) as error:  # Invalid query parameters.
        return [Notice(text=printable(str(error)), style="error")], True
    except WrongShards as error:
        return [Notice(text=printable(str(error)), style="error")], False
    except GroupQueueError as error:
        params = {"queue": context.queue_name, "location": _location(context.queue_name)}
        notice = Notice(
            text=_("Queue “%(queue)s” cannot be read from %(location)s.") % params,
            details=[
                printable(str(error)),
                _("Workers reconnect automatically when the server is available again."),
            ],
            style="error",
        )
        return [notice], False
    return [*_partial_notices(context), *blocks], True


def _other_queues_notices(page: str, context: PageContext) -> Iterator[Notice]:
    """Yield links to the same page of the other queues, unless the page covers them itself."""
    others = get_other_queues(context.queue_name)
    if not others or page in _PAGES_WITHOUT_QUEUE_LINKS:
        return
    required = PAGES[page].required_param
    params = {required: context.params[required]} if required else {}
    links = [
        Cell(_("Open queue “%s”") % name, link=context.for_queue(name).url(page, **params))
        for name in others
    ]
    text = _("This page only covers queue “%s”.") % context.queue_name
    yield Notice(text=text, links=links, style="quiet")


def _partial_notices(context: PageContext) -> Iterator[Notice]:
    """Yield a notice for each queue of which the page could read some shards, but not all."""
    for name in conf.configured_queues():
        queue = context.for_queue(name).queue
        skipped = sorted(queue.skipped)
        if not 0 < len(skipped) < queue.shards.layout.in_use:
            continue
        text = _("Partial data for queue “%(queue)s”. Unavailable shards: %(shards)s.")
        details = [_("Totals and lists cover only the available shards.")]
        if 0 in skipped:  # Shard 0 also stores the data that belongs to the whole queue.
            details.append(
                _(
                    "Topic statistics, bulk actions and the audit log are unavailable. Worker data"
                    " may be outdated."
                )
            )
        first_error = queue.skipped[skipped[0]]
        yield Notice(
            text=text % {"queue": name, "shards": ", ".join(map(str, skipped))},
            details=[*details, printable(str(first_error))],
            style="error",
        )


def _location(queue: str) -> str:
    """Describe a queue's server without revealing its password."""
    connection = conf.get_config(queue).connection
    if isinstance(connection, str) and conf.connection_kind(connection) == "embedded":
        # An embedded server's URL has no password and is easier to recognise than its socket path.
        return connection
    try:
        return connections.location(queue)
    except GroupQueueError:
        return f"GROUPQUEUE[{queue!r}]['CONNECTION']"


def _read_counts(context: PageContext) -> dict[str, str]:
    """Return the count for each tab, or none at all if a shard is unavailable."""
    queue = context.queue
    if context.totals:  # The page has already read them.
        totals = context.totals[-1]
    else:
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
        "errors": _format_count(
            totals.halted + totals.dead_letters, is_exact=totals.is_halted_exact
        ),
        "groups": _format_count(totals.groups),
        "dead": _format_count(totals.dead_letters),
        "scheduled": _format_count(totals.scheduled),
        "periodic": _format_count(len(get_schedules(queue.name))),
        "outbox": _format_count(rows, is_exact=rows < MAX_OUTBOX_ROWS_COUNTED),
        "workers": _format_count(totals.workers),
    }


def _format_count(count: int, *, is_exact: bool = True) -> str:
    if not count:
        return ""
    number = formatting.format_number(count)
    return number if is_exact else f"{number}+"
