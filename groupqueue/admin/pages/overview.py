"""How are all queues?"""

from __future__ import annotations

from django.utils.translation import gettext as _

from groupqueue import conf
from groupqueue.admin import formatting
from groupqueue.admin.components import Block, Column, Row, Table
from groupqueue.admin.context import Visit
from groupqueue.admin.formatting import Cell
from groupqueue.admin.graphs import graph_of
from groupqueue.admin.pages.dashboard import resharding_notice, stopped_notice, summary
from groupqueue.core.text import printable
from groupqueue.exceptions import GroupQueueError, WrongShards
from groupqueue.transport.shard_placement import is_on_known_node

MOST_GRAPHS = 4


def blocks(visit: Visit) -> list[Block]:
    """Return a row for each queue, and how the first ones went in the last hour."""
    rows: list[Row] = []
    notices: list[Block] = []
    graphs: list[Block] = []
    columns: list[Column] = []
    unreachable: dict[object, Cell] = {}
    for name in conf.configured_queues():
        there, connection = visit.at(name), conf.get_config(name).connection
        header = Cell(name, link=there.address("now"))
        if connection in unreachable:  # its server need not be waited for twice
            rows.append(Row(header, [unreachable[connection]]))
            continue
        try:
            snapshot, trend = there.source.snapshot(limit=1), there.source.trend()
        except WrongShards as error:  # other queues of its server can be read
            rows.append(Row(header, [formatting.prose(str(error))]))
            continue
        except GroupQueueError as error:
            reason = formatting.prose(printable(str(error)))
            rows.append(Row(header, [reason]))
            if not is_on_known_node(name):  # Other queues of a cluster may be on healthy nodes.
                unreachable[connection] = reason
            continue
        if there.source.skipped:
            header = Cell(_("%(queue)s (partial)") % {"queue": name}, link=header.link)
        notices += stopped_notice(snapshot, name)
        notices += resharding_notice(there)
        told = summary(snapshot, trend, there)
        columns = columns or [Column(label, "number") for label, _cell in told]
        rows.append(Row(header, [cell for _label, cell in told]))
        if len(graphs) < MOST_GRAPHS:
            graphs.append(graph_of(trend, name, number=len(graphs)))
    table = Table(
        id="queues", caption=_("Queues"), columns=(Column(_("Queue")), *columns), rows=rows
    )
    return [*notices, table, *graphs]
