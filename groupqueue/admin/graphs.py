"""Draw the activity of a queue or topic as SVG graphs with a data table."""

from __future__ import annotations

import datetime
import itertools
from collections.abc import Callable, Sequence
from functools import partial

from django.utils import timezone
from django.utils.translation import gettext as _

from groupqueue.actions.topic_details import DAY_STEP_MINUTES, TopicDetails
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
from groupqueue.core.inspection.trends import read_counts
from groupqueue.core.topic_statistics import percentile

Series = tuple[str, str, Sequence[float]]
"""The CSS name and the label of a line, and its value in each interval."""


def get_hours(context: PageContext) -> int:
    """Return the length of the selected period, which is 1 or 24 hours."""
    return 24 if context.params.get("hours") == "24" else 1


def trend_graph(context: PageContext, page: str, *, index: int = 0) -> Graph:
    """Return a graph of the queue's throughput and backlog in the last hour or 24 hours.

    Published messages have their own axis, because a burst would flatten the other lines.
    """
    queue, (rows, step, unit) = context.queue, _get_range(context)
    # The current interval is incomplete.
    minutes = queue.run(read_counts(queue.shards, rows + 1, step, queue.skipped))[:-1]

    def series(field: str, label: str) -> Series:
        return field, label, [getattr(minute, field) for minute in minutes]

    plots = [
        (unit, [series("finished", _("Handled")), series("failed", _("Failed"))]),
        (unit, [series("published", _("Published"))]),
        (_("estimated, with scheduled messages"), [series("backlog", _("Backlog"))]),
    ]
    caption = _("Activity of %(queue)s") % {"queue": context.queue_name}
    times = [minute.at for minute in minutes]
    url = partial(context.url, page)
    if "sort" in context.params:
        url = partial(url, sort=context.params["sort"])
    return _graph(context, f"trend-{index}", caption, times, plots, url=url)


def topic_graph(context: PageContext, details: TopicDetails) -> Graph:
    """Return a graph of a topic's outcomes and durations in the last hour or 24 hours."""
    rows, step, unit = _get_range(context)
    intervals = details.get_intervals(rows, step)
    stats = intervals.values()

    def durations(quantile: float) -> list[float]:
        return [round(1000 * percentile(item, quantile), 1) for item in stats]

    outcomes: list[Series] = [
        ("finished", _("Handled"), [item["handled"] for item in stats]),
        ("failed", _("Failed"), [item["failed"] for item in stats]),
    ]
    latencies: list[Series] = [
        ("published", _("Median (ms)"), durations(0.5)),
        ("backlog", _("p95 (ms)"), durations(0.95)),
    ]
    plots, url = (
        [(unit, outcomes), ("", latencies)],
        partial(context.url, "topic", topic=details.name),
    )
    return _graph(context, "trend", _("Activity"), list(intervals), plots, url=url)


def _get_range(context: PageContext) -> tuple[int, int, str]:
    """Return the number of complete intervals to show, their length in minutes and their unit."""
    if get_hours(context) == 1:
        return 59, 1, _("per minute")
    unit = _("per %(minutes)s minutes") % {"minutes": DAY_STEP_MINUTES}
    return 24 * 60 // DAY_STEP_MINUTES, DAY_STEP_MINUTES, unit


def _graph(
    context: PageContext,
    name: str,
    caption: str,
    times: Sequence[datetime.datetime],
    plots: Sequence[tuple[str, Sequence[Series]]],
    *,
    url: Callable[..., str],
) -> Graph:
    hours = str(get_hours(context))
    table = _table(name, times, [line for _title, lines in plots for line in lines])
    return Graph(
        id=name,
        caption=caption,
        ranges=[
            Tab(label, f"{url(hours=value)}#{name}", value == hours)
            for value, label in (("1", _("1 hour")), ("24", _("24 hours")))
        ],
        plots=list(itertools.starmap(_plot, plots)),
        intervals=[
            (_time_tick(time, 15 * int(hours)), _tooltip(row, table.columns))
            for time, row in zip(times, reversed(table.rows), strict=True)
        ],
        time_label=_("Times are in %(zone)s") % {"zone": timezone.get_current_timezone_name()},
        table=table,
    )


def _plot(title: str, lines: Sequence[Series]) -> Plot:
    top = _axis_maximum(max(max(values) for _style, _label, values in lines))
    return Plot(
        title,
        [formatting.format_number(value) for value in (top, top // 2, 0)],
        [Line(label, style, _points(values, top)) for style, label, values in lines],
    )


def _axis_maximum(peak: float) -> int:
    """Round `peak` up to a number such as 40 or 600, so that the middle tick is an integer."""
    steps = (int(digit * 10**power) for power in itertools.count() for digit in (2, 4, 6, 8, 10))
    return next(step for step in steps if step >= peak)


def _points(values: Sequence[float], top: int) -> str:
    step = GRAPH_WIDTH / len(values)
    return " ".join(
        f"{(index + 0.5) * step:.1f},{GRAPH_HEIGHT * (1 - value / top):.1f}"
        for index, value in enumerate(values)
    )


def _time_tick(time: datetime.datetime, tick_minutes: int) -> str:
    local = timezone.localtime(time)
    return "" if (local.hour * 60 + local.minute) % tick_minutes else f"{local:%H:%M}"


def _tooltip(row: Row, columns: Sequence[Column]) -> str:
    cells = zip(columns[1:], row.cells, strict=True)
    return "\n".join([row.header.text, *(f"{column.text}: {cell.text}" for column, cell in cells)])


def _table(name: str, times: Sequence[datetime.datetime], lines: Sequence[Series]) -> Table:
    rows = [
        Row(
            Cell(f"{timezone.localtime(time):%H:%M %Z}", format_exact_time(time)),
            [formatting.count(values[index]) for _style, _label, values in lines],
        )
        for index, time in enumerate(times)
    ]
    return Table(
        id=f"{name}-table",
        caption=_("Data table"),
        columns=(Column(_("Time")), *(numeric(label) for _style, label, _values in lines)),
        rows=rows[::-1],
        is_compact=True,
    )
