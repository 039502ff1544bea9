"""How is the last hour drawn? As lines in SVG, with the same numbers in a table."""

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


def graph_of(trend: Trend, queue: str, *, number: int = 0) -> Graph:
    """Return what was published, handled and failed, minute by minute."""
    minutes = trend.minutes[:-1]  # the last one is not over
    rows = {
        "published": (_("published"), [minute.published for minute in minutes]),
        "finished": (_("handled"), [minute.finished for minute in minutes]),
        "failed": (_("failed"), [minute.failed for minute in minutes]),
    }
    highest = max((max(values, default=0) for _label, values in rows.values()), default=0)
    name = f"trend-{number}"
    return Graph(
        id=name,
        caption=_("%(queue)s: messages per minute in the last hour") % {"queue": queue},
        lines=[
            Line(label, style, _points(values, highest)) for style, (label, values) in rows.items()
        ],
        span=_("%(from)s to %(to)s, up to %(most)s a minute")
        % {
            "from": _clock(minutes[0]).text,
            "to": _clock(minutes[-1]).text,
            "most": formatting.grouped(highest),
        },
        table=_table(name, minutes),
    )


def _points(values: Sequence[int], highest: int) -> str:
    step = GRAPH_WIDTH / max(len(values) - 1, 1)
    return " ".join(
        f"{number * step:.0f},{GRAPH_HEIGHT - GRAPH_HEIGHT * value / max(highest, 1):.0f}"
        for number, value in enumerate(values)
    )


def _table(name: str, minutes: Sequence[Minute]) -> Table:
    return Table(
        id=f"{name}-table",
        caption=_("The same as numbers, newest first"),
        columns=(
            Column(_("Minute")),
            numeric(_("Published")),
            numeric(_("Handled")),
            numeric(_("Failed")),
        ),
        rows=[
            Row(
                _clock(minute),
                tuple(map(formatting.count, (minute.published, minute.finished, minute.failed))),
            )
            for minute in reversed(minutes)
        ],
    )


def _clock(minute: Minute) -> Cell:
    return Cell(timezone.localtime(minute.at).strftime("%H:%M"), formatting.exact_time(minute.at))
