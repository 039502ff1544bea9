"""Draw a queue's throughput and backlog as SVG graphs with a data table."""

from __future__ import annotations

import itertools
from collections.abc import Sequence

from django.utils import timezone
from django.utils.translation import gettext as _

from groupqueue.admin import formatting
from groupqueue.admin.components import (
    GRAPH_HEIGHT,
    GRAPH_WIDTH,
    Column,
    Graph,
    Line,
    Plot,
    Row,
    Tab,
    Table,
    numeric,
)
from groupqueue.admin.formatting import Cell
from groupqueue.admin.request_state import PageContext
from groupqueue.common.time_formats import format_exact_time
from groupqueue.core.inspection.trends import Minute, read_counts

DAY_STEP_MINUTES = 15


def trend_graph(context: PageContext, page: str, *, index: int = 0) -> Graph:
    """Return a graph of the queue's throughput and backlog in the last hour or 24 hours.

    Published messages have their own axis, because a burst would flatten the other lines.
    """
    name, queue = f"trend-{index}", context.queue
    hours = "24" if context.params.get("hours") == "24" else "1"
    if hours == "24":
        rows, step, tick_minutes = 24 * 60 // DAY_STEP_MINUTES + 1, DAY_STEP_MINUTES, 6 * 60
        unit = _("per %(minutes)s minutes") % {"minutes": DAY_STEP_MINUTES}
    else:
        rows, step, tick_minutes = 60, 1, 15
        unit = _("per minute")
    # The current interval is incomplete.
    minutes = queue.run(read_counts(queue.shards, rows, step, queue.skipped))[:-1]
    published, backlog = {"published": _("Published")}, {"backlog": _("Backlog")}
    outcomes = {"finished": _("Handled"), "failed": _("Failed")}
    table = _table(name, minutes, published | outcomes | backlog)
    return Graph(
        id=name,
        caption=_("Activity of %(queue)s") % {"queue": context.queue_name},
        ranges=[
            Tab(label, f"{context.url(page, hours=value)}#{name}", value == hours)
            for value, label in (("1", _("1 hour")), ("24", _("24 hours")))
        ],
        plots=[
            _plot(unit, minutes, outcomes),
            _plot(unit, minutes, published),
            _plot(_("estimated, with scheduled messages"), minutes, backlog),
        ],
        intervals=[
            (_time_tick(minute, tick_minutes), _tooltip(row, table.columns))
            for minute, row in zip(minutes, reversed(table.rows), strict=True)
        ],
        time_label=_("Times are in %(zone)s") % {"zone": timezone.get_current_timezone_name()},
        table=table,
    )


def _plot(title: str, minutes: Sequence[Minute], labels: dict[str, str]) -> Plot:
    series = {field: [getattr(minute, field) for minute in minutes] for field in labels}
    top = _axis_maximum(max(max(values) for values in series.values()))
    return Plot(
        title,
        [formatting.format_number(value) for value in (top, top // 2, 0)],
        [Line(labels[field], field, _points(values, top)) for field, values in series.items()],
    )


def _axis_maximum(peak: int) -> int:
    """Round `peak` up to a number such as 40 or 600, so that the middle tick is an integer."""
    steps = (int(digit * 10**power) for power in itertools.count() for digit in (2, 4, 6, 8, 10))
    return next(step for step in steps if step >= peak)


def _points(values: Sequence[int], top: int) -> str:
    step = GRAPH_WIDTH / len(values)
    return " ".join(
        f"{(index + 0.5) * step:.1f},{GRAPH_HEIGHT * (1 - value / top):.1f}"
        for index, value in enumerate(values)
    )


def _time_tick(minute: Minute, tick_minutes: int) -> str:
    local = timezone.localtime(minute.at)
    return "" if (local.hour * 60 + local.minute) % tick_minutes else f"{local:%H:%M}"


def _tooltip(row: Row, columns: Sequence[Column]) -> str:
    cells = zip(columns[1:], row.cells, strict=True)
    return "\n".join([row.header.text, *(f"{column.text}: {cell.text}" for column, cell in cells)])


def _table(name: str, minutes: Sequence[Minute], labels: dict[str, str]) -> Table:
    return Table(
        id=f"{name}-table",
        caption=_("Data table"),
        columns=(Column(_("Time")), *map(numeric, labels.values())),
        rows=[
            Row(
                _time_cell(minute),
                [formatting.count(getattr(minute, field)) for field in labels],
            )
            for minute in reversed(minutes)
        ],
        is_compact=True,
    )


def _time_cell(minute: Minute) -> Cell:
    return Cell(f"{timezone.localtime(minute.at):%H:%M %Z}", format_exact_time(minute.at))
