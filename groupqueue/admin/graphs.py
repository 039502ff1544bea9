"""Draw the activity of a queue or topic as SVG graphs with a data table."""

from __future__ import annotations

import datetime
import itertools
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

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
from groupqueue.core.inspection.trends import read_counts
from groupqueue.core.topic_statistics import percentile
from groupqueue.reports.topic_details import DAY_STEP_MINUTES, TopicDetails

TIME_TICKS = 4


class Series(NamedTuple):
    """The data of one line in a graph."""

    style: str
    """Selects the line's colour in the stylesheet."""
    label: str
    values: Sequence[float]
    """The value in each interval, oldest first."""


class _Period(NamedTuple):
    complete_intervals: int
    interval_minutes: int
    unit: str


def get_hours(context: PageContext) -> int:
    """Return the length of the selected period, which is 1 or 24 hours."""
    return 24 if context.params.get("hours") == "24" else 1


def trend_graph(context: PageContext, page: str, *, index: int = 0) -> Graph:
    """Return a graph of the queue's throughput and backlog in the last hour or 24 hours.

    Published messages have their own axis, because a burst would flatten the other lines.
    """
    queue = context.queue
    period = _get_period(context)
    # Read one extra interval, because the current interval is incomplete and isn't shown.
    count = period.complete_intervals + 1
    counts = queue.run(read_counts(queue.shards, count, period.interval_minutes, queue.skipped))
    intervals = counts[:-1]
    handled = Series("finished", _("Succeeded"), [item.finished for item in intervals])
    failed = Series("failed", _("Failed"), [item.failed for item in intervals])
    published = Series("published", _("Published"), [item.published for item in intervals])
    backlog = Series("backlog", _("Backlog"), [item.backlog for item in intervals])
    plots = [
        (period.unit, [handled, failed]),
        (period.unit, [published]),
        (_("estimated, with scheduled messages"), [backlog]),
    ]
    caption = _("Activity of %(queue)s") % {"queue": context.queue_name}
    times = [item.at for item in intervals]
    url = partial(context.url, page)
    if "sort" in context.params:  # Changing the period keeps the order of the topics table.
        url = partial(url, sort=context.params["sort"])
    return _graph(context, f"trend-{index}", caption, times, plots, url=url)


def topic_graph(context: PageContext, details: TopicDetails) -> Graph:
    """Return a graph of a topic's outcomes and durations in the last hour or 24 hours."""
    period = _get_period(context)
    intervals = details.get_intervals(period.complete_intervals, period.interval_minutes)
    stats = intervals.values()

    def durations(quantile: float) -> list[float]:
        return [round(1000 * percentile(item, quantile), 1) for item in stats]

    handled = Series("finished", _("Succeeded"), [item["handled"] for item in stats])
    failed = Series("failed", _("Failed"), [item["failed"] for item in stats])
    declined = Series("declined", _("Declined"), [item["declined"] for item in stats])
    outcomes = [handled, declined, failed] if any(declined.values) else [handled, failed]
    # The durations reuse the colours of two lines that only the queue's graph has.
    median = Series("published", _("Median (ms)"), durations(0.5))
    p95 = Series("backlog", _("p95 (ms)"), durations(0.95))
    plots = [(period.unit, outcomes), ("", [median, p95])]
    url = partial(context.url, "topic", topic=details.name)
    return _graph(context, "trend", _("Activity"), list(intervals), plots, url=url)


def _get_period(context: PageContext) -> _Period:
    if get_hours(context) == 1:
        return _Period(complete_intervals=59, interval_minutes=1, unit=_("per minute"))
    return _Period(
        complete_intervals=24 * 60 // DAY_STEP_MINUTES,
        interval_minutes=DAY_STEP_MINUTES,
        unit=_("per %(minutes)s minutes") % {"minutes": DAY_STEP_MINUTES},
    )


def _graph(
    context: PageContext,
    name: str,
    caption: str,
    times: Sequence[datetime.datetime],
    plots: Sequence[tuple[str, Sequence[Series]]],
    *,
    url: Callable[..., str],
) -> Graph:
    """Build a graph from (title, lines) pairs. `url(hours=…)` links to another period."""
    hours = get_hours(context)
    tick_minutes = hours * 60 // TIME_TICKS
    table = _table(name, times, [line for _title, lines in plots for line in lines])
    return Graph(
        id=name,
        caption=caption,
        ranges=[
            Tab(_("1 hour"), f"{url(hours='1')}#{name}", is_current=hours == 1),
            Tab(_("24 hours"), f"{url(hours='24')}#{name}", is_current=hours == 24),
        ],
        plots=[_plot(title, lines) for title, lines in plots],
        # The graph starts with the oldest interval, whereas the table starts with the newest.
        intervals=[
            (_time_tick(time, tick_minutes), _tooltip(row, table.columns))
            for time, row in zip(times, reversed(table.rows), strict=True)
        ],
        time_label=_("Times are in %(zone)s") % {"zone": timezone.get_current_timezone_name()},
        table=table,
    )


def _plot(title: str, lines: Sequence[Series]) -> Plot:
    top = _axis_maximum(max(max(line.values) for line in lines))
    return Plot(
        title,
        [formatting.format_number(value) for value in (top, top // 2, 0)],
        [Line(line.label, line.style, _points(line.values, top)) for line in lines],
    )


def _axis_maximum(peak: float) -> int:
    """Round `peak` up to a number such as 40 or 600, so that the middle tick is an integer."""
    steps = (int(digit * 10**power) for power in itertools.count() for digit in (2, 4, 6, 8, 10))
    return next(step for step in steps if step >= peak)


def _points(values: Sequence[float], top: int) -> str:
    """Return the SVG coordinates of a line, on an axis from 0 to `top`."""
    interval_width = GRAPH_WIDTH / len(values)
    points = []
    for index, value in enumerate(values):
        x = (index + 0.5) * interval_width  # The middle of the interval.
        y = GRAPH_HEIGHT * (1 - value / top)  # In SVG, y grows downwards.
        points.append(f"{x:.1f},{y:.1f}")
    return " ".join(points)


def _time_tick(time: datetime.datetime, tick_minutes: int) -> str:
    local = timezone.localtime(time)
    minute_of_day = local.hour * 60 + local.minute
    return f"{local:%H:%M}" if minute_of_day % tick_minutes == 0 else ""


def _tooltip(row: Row, columns: Sequence[Column]) -> str:
    cells = zip(columns[1:], row.cells, strict=True)
    return "\n".join([row.header.text, *(f"{column.text}: {cell.text}" for column, cell in cells)])


def _table(name: str, times: Sequence[datetime.datetime], lines: Sequence[Series]) -> Table:
    rows = [
        Row(
            Cell(f"{timezone.localtime(time):%H:%M %Z}", format_exact_time(time)),
            [formatting.count(line.values[index]) for line in lines],
        )
        for index, time in enumerate(times)
    ]
    return Table(
        id=f"{name}-table",
        caption=_("Data table"),
        columns=(Column(_("Time")), *(numeric(line.label) for line in lines)),
        rows=rows[::-1],
        is_compact=True,
    )
