"""The overview page, which summarises all queues."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from django.utils.translation import gettext as _

from groupqueue import conf
from groupqueue.admin import formatting, queue_notices
from groupqueue.admin.backlog_bars import backlog_bars
from groupqueue.admin.components import Block, Column, Notice, Row, Table
from groupqueue.admin.formatting import Cell
from groupqueue.admin.graphs import trend_graph
from groupqueue.admin.pages.queue_dashboard import summary_rows
from groupqueue.admin.request_state import PageContext
from groupqueue.core.text_formatting import printable
from groupqueue.exceptions import GroupQueueError, WrongShards
from groupqueue.outbox.backlog import get_backlog
from groupqueue.transport.shard_placement import is_on_known_node

MAX_GRAPHS = 4


def get_blocks(context: PageContext) -> list[Block]:
    """Return the notices, backlog bars and summary of all queues, and graphs for the first few."""
    rows: list[Row] = []
    notices: list[Notice] = []
    bars: list[Block] = []
    is_partial = False
    graphs: list[Block] = []
    columns: list[Column] = []
    unreachable: dict[object, Cell] = {}
    for name in conf.configured_queues():
        queue_context, connection = context.for_queue(name), conf.get_config(name).connection
        header = Cell(name, link=queue_context.url("now"))
        notices += _prefix(name, queue_notices.outbox_notices(get_backlog(name), queue_context))
        if connection in unreachable:  # Don't wait for the same server to time out twice.
            rows.append(Row(header, [unreachable[connection]]))
            continue
        try:
            snapshot, trend = queue_context.queue.snapshot(limit=1), queue_context.queue.trend()
            if len(graphs) < MAX_GRAPHS:
                graphs.append(trend_graph(trend, queue_context, "overview", index=len(graphs)))
        except WrongShards as error:  # Other queues on this server may still be readable.
            rows.append(Row(header, [formatting.long_text(str(error))]))
            continue
        except GroupQueueError as error:
            reason = formatting.long_text(printable(str(error)))
            rows.append(Row(header, [reason]))
            if not is_on_known_node(name):  # Other queues of a cluster may be on healthy nodes.
                unreachable[connection] = reason
            continue
        if queue_context.queue.skipped:
            is_partial = True
            header = Cell(_("%(queue)s (partial)") % {"queue": name}, link=header.link)
        notices += queue_notices.stopped_notice(snapshot, name)
        notices += queue_notices.resharding_notice(queue_context)
        notices += _prefix(name, queue_notices.queue_notices(snapshot, queue_context))
        bars.append(backlog_bars(snapshot, name, index=len(bars)))
        metrics = summary_rows(snapshot, trend, queue_context)
        columns = columns or [Column(label, "number") for label, _cell in metrics]
        rows.append(Row(header, [cell for _label, cell in metrics]))
    table = Table(
        id="queues", caption=_("Queues"), columns=(Column(_("Queue")), *columns), rows=rows
    )
    if unreadable := len(rows) - len(bars):
        text = _("Unavailable queues: %(count)s") % {"count": unreadable}
        notices.insert(0, Notice(text=text, link=f"#{table.id}", style="error"))
    if not notices and not is_partial:
        notices.append(Notice(text=_("Nothing needs attention."), style="success"))
    return [*queue_notices.sort_by_severity(notices), *bars, table, *graphs]


def _prefix(queue: str, notices: Iterable[Notice]) -> list[Notice]:
    return [replace(notice, text=f"{queue}: {notice.text}") for notice in notices]
