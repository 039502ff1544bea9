"""The page that lists a queue's groups in the sort order that the user selects."""

from __future__ import annotations

import datetime
from typing import cast

from django.utils.translation import gettext as _

from groupqueue.admin import formatting
from groupqueue.admin.backlog_tables import STATES
from groupqueue.admin.components import Block, Notice, Switch, Tab
from groupqueue.admin.formatting import Cell
from groupqueue.admin.group_tables import HELD, LARGEST, LEASED, PARKED, WAITING, groups_table
from groupqueue.admin.request_state import PageContext
from groupqueue.core.inspection.group_ranking import Order, RankedGroups
from groupqueue.core.inspection.snapshot_merging import read_snapshot, sum_tiers
from groupqueue.reports.glossary import GROUP_COUNTS

GROUPS_PER_PAGE = 50
LISTINGS = {
    "waiting": WAITING,
    "leased": LEASED,
    "parked": PARKED,
    "held": HELD,
    "messages": LARGEST,
}


def get_blocks(context: PageContext) -> list[Block]:
    """Return a page of groups in the requested order."""
    order = context.params.get("order", "")
    if order in LISTINGS:
        page = _read_page(order, context)
    else:  # By default, list the due groups, or all groups if none is due.
        order = "waiting"
        page = _read_page(order, context)
        if not page.groups:
            order = "messages"
            page = _read_page(order, context)
    next_link = None
    if page.cursor:
        url = context.url("groups", order=order, cursor=page.cursor)
        next_link = Cell(_("Next page"), link=url)
    labels = {name: str(GROUP_COUNTS[state]) for state, name in STATES.items()}
    labels["messages"] = _("Most messages")
    tabs = [
        Tab(labels[name], context.url("groups", order=name), is_current=name == order)
        for name in LISTINGS
    ]
    blocks: list[Block] = [
        Switch(label=_("Groups to list"), tabs=tabs),
        groups_table(
            LISTINGS[order],
            page.groups,
            context,
            now=datetime.datetime.now(datetime.UTC),
            total=page.total,
            next_link=next_link,
            hidden={"back": "groups", "order": order},
        ),
    ]
    if not page.is_complete:
        text = _(
            "There are too many groups (%(count)s) to sort them all. Some may be missing from this"
            " list."
        )
        blocks.append(
            Notice(text=text % {"count": formatting.format_number(page.total)}, style="quiet")
        )
    return blocks


def _read_page(order: str, context: PageContext) -> RankedGroups:
    if order in ("leased", "parked"):  # These lists have a single page.
        queue = context.queue
        snapshot = queue.run(
            read_snapshot(
                queue.shards, GROUPS_PER_PAGE, queue.skipped, count_halted=False, only=order
            )
        )
        total = sum_tiers(snapshot.tiers)[order]
        groups = snapshot.leased if order == "leased" else snapshot.parked
        return RankedGroups(total=total, cursor="", groups=groups, is_complete=True)
    cursor = context.params.get("cursor", "")
    return context.queue.groups(order=cast(Order, order), cursor=cursor, limit=GROUPS_PER_PAGE)
