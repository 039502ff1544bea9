"""Which groups have the most messages, or wait or are held the longest?"""

from __future__ import annotations

from typing import cast

from django.utils import timezone
from django.utils.translation import gettext as _

from groupqueue.admin import formatting
from groupqueue.admin.components import Block, Field, Filter, Notice
from groupqueue.admin.context import Visit
from groupqueue.admin.formatting import Cell
from groupqueue.admin.group_tables import HELD, LARGEST, WAITING, groups_table
from groupqueue.core.inspection.ranking import Order

GROUPS_PER_PAGE = 50
LISTINGS = {"waiting": WAITING, "messages": LARGEST, "held": HELD}


def blocks(visit: Visit) -> list[Block]:
    """Return a page of groups in the order that the address asks for."""
    order = visit.asked.get("order", "waiting")
    listing = LISTINGS.get(order, WAITING)
    order = next(name for name, each in LISTINGS.items() if each is listing)
    cursor = visit.asked.get("cursor", "")
    found = visit.source.groups(order=cast(Order, order), cursor=cursor, limit=GROUPS_PER_PAGE)
    more = None
    if found.cursor:
        address = visit.address("groups", order=order, cursor=found.cursor)
        more = Cell(_("Next groups"), link=address)
    choices = [("waiting", _("longest waiting")), ("messages", _("most messages"))]
    field = Field(
        name="order",
        label=_("Order"),
        value=order,
        choices=[*choices, ("held", _("longest paused or halted"))],
    )
    shown: list[Block] = [
        Filter(fields=[field], label=_("Show"), cleared=visit.address("groups")),
        groups_table(
            listing, found.groups, visit, now=timezone.now(), total=found.total, more=more
        ),
    ]
    if not found.is_complete:
        text = _("There are more groups than one look compares: some of %(count)s may be missing.")
        shown.append(Notice(text=text % {"count": formatting.grouped(found.total)}, style="quiet"))
    return shown
