"""The overview page, which summarises all queues."""

from __future__ import annotations

from dataclasses import replace

from django.utils.translation import gettext as _

from groupqueue import conf
from groupqueue.admin import formatting
from groupqueue.admin.backlog_tables import tiers_table
from groupqueue.admin.components import Block, Column, Columns, Row, Table, numeric
from groupqueue.admin.formatting import Cell
from groupqueue.admin.graphs import trend_graph
from groupqueue.admin.pages.queue_dashboard import summary_rows
from groupqueue.admin.problem_list import problem_list
from groupqueue.admin.request_state import PageContext
from groupqueue.core.inspection.trends import DRAIN_MINUTES
from groupqueue.exceptions import GroupQueueError, WrongShards
from groupqueue.outbox.backlog import get_backlog
from groupqueue.reports.problems import Problem, find_problems
from groupqueue.transport.shard_placement import is_on_known_node

MAX_GRAPHS = 4


def get_blocks(context: PageContext) -> list[Block]:
    """Return the summary, problems and backlog of all queues, and graphs for the first few."""
    rows: list[Row] = []
    columns = [Column(_("Error"))]  # Replaced by the summary's labels if any queue can be read.
    problems: list[tuple[PageContext, list[Problem]]] = []
    tiers: list[Block] = []
    graphs: list[Block] = []
    unreachable: dict[object, GroupQueueError] = {}  # Keyed by the CONNECTION setting.
    for name in conf.configured_queues():
        current = context.for_queue(name)
        queue = current.queue
        connection = conf.get_config(name).connection
        outbox = get_backlog(name)
        header = Cell(name, link=current.url("now"))
        try:
            if connection in unreachable:  # Don't wait for the same server to time out twice.
                raise unreachable[connection]
            snapshot = queue.snapshot(limit=1)
            trend = queue.trend(minutes=DRAIN_MINUTES)
            if len(graphs) < MAX_GRAPHS:
                graphs.append(trend_graph(current, "overview", index=len(graphs)))
            with queue._share_connection():
                problems.append((current, find_problems(queue, snapshot, outbox)))
        except GroupQueueError as error:
            # Other queues may be readable if they have the right shard count or use other nodes.
            if not (isinstance(error, WrongShards) or is_on_known_node(name)):
                unreachable[connection] = error
            rows.append(Row(header, [formatting.long_text(str(error))]))
            problems.append((current, find_problems(queue, None, outbox, error=str(error))))
            continue
        if queue.skipped:
            header = replace(header, text=_("%(queue)s (partial)") % {"queue": name})
        caption = _("Groups of %(queue)s by tier") % {"queue": header.text}
        table = tiers_table(snapshot, current)
        tiers.append(replace(table, id=f"tiers-{len(tiers)}", caption=caption))
        metrics = summary_rows(snapshot, trend, current)
        columns = [numeric(label) for label, _cell in metrics]
        rows.append(Row(header, [cell for _label, cell in metrics]))
    return [
        Table(id="queues", caption=_("Queues"), columns=(Column(_("Queue")), *columns), rows=rows),
        problem_list(problems),
        Columns(blocks=tiers),
        *graphs,
    ]
