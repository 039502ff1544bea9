"""The table of each topic's backlog, throughput and latency."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

from django.utils.translation import gettext as _

from groupqueue.admin import formatting
from groupqueue.admin.components import Column, Row, Table, numeric
from groupqueue.admin.formatting import Cell
from groupqueue.admin.request_state import PageContext
from groupqueue.core.inspection.snapshot import RunningDelivery, Snapshot
from groupqueue.core.inspection.trends import TopicSummary, Trend
from groupqueue.core.inspection.worker_status import is_unresponsive

BLANK = Cell(formatting.EMPTY_VALUE, style="number quiet")


def topics_table(snapshot: Snapshot, trend: Trend, context: PageContext) -> Table:
    """Return a table with a row per topic or task, largest backlog first."""
    longest: dict[str, RunningDelivery] = {}
    for worker in snapshot.workers:
        for running in () if is_unresponsive(worker) else worker.running:
            if running.name not in longest or running.since < longest[running.name].since:
                longest[running.name] = running
    summaries = _summaries_by_name(trend)
    backlog = Counter[str]()
    for estimate in context.queue.backlog_by_topic():
        backlog[estimate.name] += estimate.messages
    names = dict.fromkeys((*summaries, *longest, *backlog))
    rows = [
        Row(
            formatting.plain(name) if name else Cell(_("others")),
            (
                formatting.count(backlog[name]) if backlog[name] else BLANK,
                *_statistics_cells(summaries.get(name)),
                _running_cell(longest.get(name), snapshot, context),
            ),
        )
        for name in sorted(names, key=lambda name: (-backlog[name], name not in longest))
    ]
    return Table(
        id="topics",
        caption=_("Topics in the last %(minutes)s minutes") % {"minutes": len(trend.minutes)},
        columns=(
            Column(_("Topic")),
            numeric(_("Backlog (estimate)")),
            numeric(_("Handled")),
            numeric(_("Failed")),
            numeric(_("Median")),
            numeric(_("p95")),
            numeric(_("Longest running")),
        ),
        rows=rows,
        note=_("The current backlog is estimated from a sample, which may miss rare topics."),
        empty=_("No messages are waiting, and none were handled recently."),
        is_compact=True,
    )


def _summaries_by_name(trend: Trend) -> dict[str, TopicSummary]:
    """Return summaries that count each message once. A topic's total includes its tasks."""
    summaries: dict[str, TopicSummary] = {}
    for total in trend.topics:
        tasks = [task for task in trend.names if task.topic == total.topic]
        summaries |= {task.name: task for task in tasks}
        handled = total.handled - sum(task.handled for task in tasks)
        failed = total.failed - sum(task.failed for task in tasks)
        if not tasks:
            summaries[total.name] = total
        elif handled or failed:  # Percentiles can't be subtracted.
            summaries[total.name] = replace(
                total, handled=handled, failed=failed, median_seconds=0, p95_seconds=0
            )
    return summaries


def _statistics_cells(summary: TopicSummary | None) -> tuple[Cell, ...]:
    if summary is None:
        return (BLANK,) * 4
    return (
        formatting.count(summary.handled),
        formatting.count(summary.failed, warn=True),
        formatting.optional_duration(summary.median_seconds),
        formatting.optional_duration(summary.p95_seconds),
    )


def _running_cell(
    running: RunningDelivery | None, snapshot: Snapshot, context: PageContext
) -> Cell:
    if running is None:
        return BLANK
    return Cell(
        formatting.format_duration((snapshot.taken_at - running.since).total_seconds()),
        formatting.identifier(running.group).title,
        "number",
        link=context.url("group", group=running.group),
    )
