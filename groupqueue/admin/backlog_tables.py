"""Tables that break a queue's backlog down by tier, shard or topic."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

from django.utils.translation import gettext as _
from django.utils.translation import pgettext

from groupqueue.admin import formatting
from groupqueue.admin.components import Column, Row, Segment, Table, numeric
from groupqueue.admin.formatting import Cell
from groupqueue.admin.request_state import PageContext
from groupqueue.core.inspection.snapshot import RunningDelivery, Snapshot
from groupqueue.core.inspection.snapshot_merging import sum_tiers
from groupqueue.core.inspection.trends import TopicSummary, Trend
from groupqueue.core.inspection.worker_status import is_unresponsive

# Maps each state to the order that lists its groups on the Groups page.
STATES = {"due": "waiting", "leased": "leased", "parked": "parked", "held": "held"}

BLANK = Cell(formatting.EMPTY_VALUE, style="number quiet")


def tiers_table(snapshot: Snapshot, context: PageContext) -> Table:
    """Return a table of the groups in each tier, by state."""
    totals = sum_tiers(snapshot.tiers)
    links = {state: context.url("groups", order=order) for state, order in STATES.items()}
    note = ""
    if not snapshot.leases_counted_fully:
        note = _(
            "There are too many leases to count exactly: “Leased” is a lower bound and “Parked”"
            " is an upper bound."
        )
    table = _table(_("Tier"), {tier.tier: sum_tiers([tier]) for tier in snapshot.tiers})
    label = _("Partial total") if snapshot.unavailable_shards else _("All")
    return replace(
        table,
        id="tiers",
        caption=_("Groups by tier, most urgent first"),
        total=Row(Cell(label), _cells(totals, links)),
        note=note,
    )


def shards_table(snapshot: Snapshot) -> Table:
    """Return a table of the groups in each shard, by state."""
    table = _table(_("Shard"), {shard.shard: sum_tiers(shard.tiers) for shard in snapshot.shards})
    return replace(table, id="shards", caption=_("Groups by shard"))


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
            context.topic_cell(name) if name else Cell(_("others")),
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


def _table(heading: str, rows: Mapping[int, Mapping[str, Any]]) -> Table:
    scale = max(sum(totals[state] for state in STATES) for totals in rows.values())
    return Table(
        id="",
        caption="",
        columns=(
            Column(heading),
            numeric(_("Due"), "due"),
            numeric(_("Leased"), "leased"),
            numeric(_("Parked"), "parked"),
            numeric(_("Held"), "held"),
            numeric(pgettext("in a queue", "Messages")),
            numeric(_("Longest wait")),
        ),
        rows=[
            Row(Cell(str(number)), _cells(totals, {}), bar=list(_segments(totals, scale)))
            for number, totals in rows.items()
        ],
        is_compact=True,
    )


def _cells(totals: Mapping[str, Any], links: Mapping[str, str]) -> Sequence[Cell]:
    counts = (
        formatting.count(totals[name], link=links.get(name, "")) for name in (*STATES, "messages")
    )
    return (*counts, formatting.optional_duration(totals["longest_wait_seconds"]))


def _segments(totals: Mapping[str, Any], scale: int) -> Iterator[Segment]:
    offset = 0
    for state in STATES:
        if (count := totals[state]) > 0:
            yield Segment(f"term-{state}", f"{offset / scale:.2%}", f"{count / scale:.2%}")
            offset += count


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
