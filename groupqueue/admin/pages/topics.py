"""What do workers handle at the moment, by topic, and how long does it take?"""

from __future__ import annotations

from django.utils.translation import gettext as _

from groupqueue.admin import formatting
from groupqueue.admin.components import Column, Row, Table, numeric
from groupqueue.admin.context import Visit
from groupqueue.admin.formatting import Cell
from groupqueue.core.inspection.snapshot import Running, Snapshot
from groupqueue.core.inspection.trends import TopicWork, Trend

MINUTES = 10


def topics_table(snapshot: Snapshot, trend: Trend, visit: Visit) -> Table:
    """Return what was handled of each topic in the last minutes, and what takes longest now."""
    longest: dict[str, Running] = {}
    for worker in snapshot.workers:
        for running in worker.running:
            known = longest.get(running.topic)
            if known is None or running.since < known.since:
                longest[running.topic] = running
    works = {work.topic: work for work in trend.topics}
    rows = [
        _row(topic, works.get(topic), longest.get(topic), snapshot, visit)
        for topic in works | longest
    ]
    return Table(
        id="topics",
        caption=_("Topics in the last %(minutes)s minutes") % {"minutes": MINUTES},
        columns=(
            Column(_("Topic")),
            numeric(_("Handled")),
            numeric(_("Failed")),
            numeric(_("Median")),
            numeric(_("95 in 100 within")),
            numeric(_("Longest running now")),
        ),
        rows=rows,
        empty=_("Nothing was handled."),
    )


def _row(
    topic: str, work: TopicWork | None, running: Running | None, snapshot: Snapshot, visit: Visit
) -> Row:
    nothing = Cell(formatting.NOTHING, style="number quiet")
    at_it = nothing
    if running:
        seconds = (snapshot.taken_at - running.since).total_seconds()
        at_it = Cell(
            formatting.humanised(seconds),
            formatting.identifier(running.group).title,
            "number",
            link=visit.address("group", group=running.group),
        )
    cells = (
        formatting.count(work.handled) if work else nothing,
        formatting.count(work.failed, alarming=True) if work else nothing,
        formatting.length(work.median_seconds) if work else nothing,
        formatting.length(work.p95_seconds) if work else nothing,
        at_it,
    )
    return Row(formatting.plain(topic) if topic else Cell(_("others")), cells)
