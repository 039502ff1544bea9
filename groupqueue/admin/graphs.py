"""Draw the last hour's throughput as an SVG graph with a data table."""

from __future__ import annotations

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
    Row,
    Table,
    numeric,
)
from groupqueue.admin.formatting import Cell
from groupqueue.core.inspection.trends import Minute, Trend
from groupqueue.time_formats import format_exact_time


def trend_graph(trend: Trend, queue: str, *, index: int = 0) -> Graph:
    """Return a graph of messages published, handled and failed per minute."""
    minutes = trend.minutes[:-1]  # The current minute is incomplete.
    series = {
        "published": (_("published"), [minute.published for minute in minutes]),
        "finished": (_("handled"), [minute.finished for minute in minutes]),
        "failed": (_("failed"), [minute.failed for minute in minutes]),
    }
    peak = max((max(values, default=0) for _label, values in series.values()), default=0)
    name = f"trend-{index}"
    return Graph(
        id=name,
        caption=_("%(queue)s: messages per minute in the last hour") % {"queue": queue},
        lines=[
            Line(label, style, _points(values, peak)) for style, (label, values) in series.items()
        ],
        range_label=_("%(from)s to %(to)s, peak %(peak)s per minute")
        % {
            "from": _time_cell(minutes[0]).text,
            "to": _time_cell(minutes[-1]).text,
            "peak": formatting.format_number(peak),
        },
        table=_table(name, minutes),
    )


def _points(values: Sequence[int], peak: int) -> str:
    step = GRAPH_WIDTH / max(len(values) - 1, 1)
    return " ".join(
        f"{index * step:.0f},{GRAPH_HEIGHT - GRAPH_HEIGHT * value / max(peak, 1):.0f}"
        for index, value in enumerate(values)
    )


def _table(name: str, minutes: Sequence[Minute]) -> Table:
    return Table(
        id=f"{name}-table",
        caption=_("Data table, newest first"),
        columns=(
            Column(_("Minute")),
            numeric(_("Published")),
            numeric(_("Handled")),
            numeric(_("Failed")),
        ),
        rows=[
            Row(
                _time_cell(minute),
                tuple(map(formatting.count, (minute.published, minute.finished, minute.failed))),
            )
            for minute in reversed(minutes)
        ],
    )


def _time_cell(minute: Minute) -> Cell:
    return Cell(timezone.localtime(minute.at).strftime("%H:%M"), format_exact_time(minute.at))
