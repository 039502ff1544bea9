"""The page that lists a queue's groups in the sort order that the user selects."""

from __future__ import annotations

import datetime
from typing import cast

from django.utils.translation import gettext as _

from groupqueue.admin import formatting
from groupqueue.admin.components import Block, Field, Filter, Notice
from groupqueue.admin.formatting import Cell
from groupqueue.admin.group_tables import HELD, LARGEST, WAITING, groups_table
from groupqueue.admin.request_state import PageContext
from groupqueue.core.inspection.group_ranking import Order

GROUPS_PER_PAGE = 50
LISTINGS = {"waiting": WAITING, "messages": LARGEST, "held": HELD}


def get_blocks(context: PageContext) -> list[Block]:
    """Return a page of groups in the requested order."""
    order = context.params.get("order", "waiting")
    listing = LISTINGS.get(order, WAITING)
    order = next(name for name, candidate in LISTINGS.items() if candidate is listing)
    cursor = context.params.get("cursor", "")
    page = context.queue.groups(order=cast(Order, order), cursor=cursor, limit=GROUPS_PER_PAGE)
    next_link = None
    if page.cursor:
        url = context.url("groups", order=order, cursor=page.cursor)
        next_link = Cell(_("Next page"), link=url)
    choices = [("waiting", _("longest waiting")), ("messages", _("most messages"))]
    field = Field(
        name="order",
        label=_("Sort by"),
        value=order,
        choices=[*choices, ("held", _("longest paused or halted"))],
    )
    blocks: list[Block] = [
        Filter(fields=[field], label=_("Show"), clear_url=context.url("groups")),
        groups_table(
            listing,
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
