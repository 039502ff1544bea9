"""The dashboard's sortable table of topics and tasks."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from functools import partial
from operator import attrgetter
from typing import NamedTuple

from django.utils.translation import gettext as _

from groupqueue import conf
from groupqueue.admin import formatting
from groupqueue.admin.components import Column, Row, Table
from groupqueue.admin.formatting import Cell
from groupqueue.admin.graphs import get_hours
from groupqueue.admin.request_state import PageContext
from groupqueue.core.calls import Flow
from groupqueue.core.inspection.snapshot import RunningDelivery, Snapshot
from groupqueue.core.inspection.topic_backlog import estimate_backlog
from groupqueue.core.inspection.topic_totals import read_topic_totals
from groupqueue.core.inspection.worker_status import is_unresponsive
from groupqueue.core.topic_statistics import TopicStats, percentile

_BLANK = Cell(formatting.EMPTY_VALUE, style="number quiet")


class _Topic(NamedTuple):
    name: str
    backlog: int
    handled: int
    declined: int
    failed: int
    median_seconds: float
    p95_seconds: float
    running_seconds: float
    longest_call: RunningDelivery | None


def topics_table(snapshot: Snapshot, context: PageContext) -> Table:
    """Return a table with a row per topic or task, for the selected period and order."""
    # The keys are fields of _Topic, and the valid values of the `sort` parameter.
    headings = {
        "name": _("Task or topic"),
        "backlog": _("Backlog (estimate)"),
        "handled": _("Succeeded"),
        "declined": _("Declined"),
        "failed": _("Failed"),
        "median_seconds": _("Median"),
        "p95_seconds": _("p95"),
        "running_seconds": _("Longest running"),
    }
    sort = context.params.get("sort", "")
    if sort not in headings:
        sort = "backlog"
    order = "ascending" if sort == "name" else "descending"
    hours = get_hours(context)
    topics = _read_topics(snapshot, hours, context)
    topics.sort(key=attrgetter(sort, "running_seconds", "handled"), reverse=order == "descending")
    has_declined = any(topic.declined for topic in topics)
    if not has_declined:  # Most queues have no expected errors.
        del headings["declined"]
    columns = [
        Column(
            heading,
            style="" if field == "name" else "number",
            link=context.url("now", hours=str(hours), sort=field) + "#topics",
            order=order if field == sort else "",
        )
        for field, heading in headings.items()
    ]
    caption = _("Tasks and topics in the last hour")
    if hours > 1:
        caption = _("Tasks and topics in the last 24 hours")
    return Table(
        id="topics",
        caption=caption,
        columns=columns,
        rows=[_row(topic, context, has_declined=has_declined) for topic in topics],
        note=_("The current backlog is estimated from a sample, which may miss rare names."),
        empty=_("No messages are waiting, and none were handled recently."),
        is_compact=True,
    )


def _read_figures(
    hours: int, context: PageContext
) -> Flow[tuple[dict[str, TopicStats], Counter[str]]]:
    """Read the statistics and the backlog by name. As one flow, they share a connection."""
    queue = context.queue
    totals: dict[str, TopicStats] = {}
    if 0 not in queue.skipped:  # Shard 0 stores the statistics of the whole queue.
        totals = yield from queue.shards.at(0, partial(read_topic_totals, minutes=hours * 60))
    codec = conf.get_config(queue.name).codec
    estimates = yield from estimate_backlog(queue.shards, codec, queue.skipped)
    backlog = Counter[str]()
    for estimate in estimates:
        backlog[estimate.name] += estimate.messages
    return totals, backlog


def _read_topics(snapshot: Snapshot, hours: int, context: PageContext) -> list[_Topic]:
    totals, backlog = context.queue.run(_read_figures(hours, context))
    longest_calls = _find_longest_calls(snapshot)
    topics = []
    for name in sorted({*totals, *backlog, *longest_calls}):
        stats = totals.get(name, TopicStats())
        call = longest_calls.get(name)
        topic = _Topic(
            name=name,
            backlog=backlog[name],
            handled=stats["handled"],
            declined=stats["declined"],
            failed=stats["failed"],
            median_seconds=percentile(stats, 0.5),
            p95_seconds=percentile(stats, 0.95),
            running_seconds=(snapshot.taken_at - call.since).total_seconds() if call else 0,
            longest_call=call,
        )
        topics.append(topic)
    return topics


def _find_longest_calls(snapshot: Snapshot) -> dict[str, RunningDelivery]:
    longest: dict[str, RunningDelivery] = {}
    for worker in snapshot.workers:
        if is_unresponsive(worker):
            continue
        for call in worker.running:
            if call.name not in longest or call.since < longest[call.name].since:
                longest[call.name] = call
    return longest


def _row(topic: _Topic, context: PageContext, *, has_declined: bool) -> Row:
    running = _BLANK
    if topic.longest_call:
        group = topic.longest_call.group
        running = replace(
            formatting.duration(topic.running_seconds),
            title=formatting.identifier(group).title,
            link=context.url("group", group=group),
        )
    has_statistics = topic.handled > 0 or topic.declined > 0 or topic.failed > 0
    declined = formatting.count(topic.declined) if has_statistics else _BLANK
    cells = (
        formatting.count(topic.backlog) if topic.backlog else _BLANK,
        formatting.count(topic.handled) if has_statistics else _BLANK,
        *([declined] if has_declined else []),
        formatting.count(topic.failed, warn=True) if has_statistics else _BLANK,
        formatting.optional_duration(topic.median_seconds),
        formatting.optional_duration(topic.p95_seconds),
        running,
    )
    if not topic.name:
        return Row(Cell(_("others")), cells)
    return Row(context.topic_cell(topic.name), cells)
