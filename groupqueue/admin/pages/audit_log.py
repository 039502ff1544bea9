"""What have operators done, who, and why?"""

from __future__ import annotations

from collections.abc import Sequence

from django.utils.translation import gettext as _

from groupqueue.admin import formatting
from groupqueue.admin.components import Block, Column, Row, Table
from groupqueue.admin.context import Visit
from groupqueue.core.operations.audit_log import Action

ACTIONS_PER_PAGE = 100


def blocks(visit: Visit) -> list[Block]:
    """Return the log of the queue."""
    return [actions_table(visit.source.actions(limit=ACTIONS_PER_PAGE), visit)]


def actions_table(actions: Sequence[Action], visit: Visit) -> Table:
    """Return what was done, newest first."""
    return Table(
        id="log",
        caption=_("What operators did, newest first"),
        columns=(
            Column(_("When")),
            Column(_("Who")),
            Column(_("What")),
            Column(_("Group or message")),
            Column(_("Details")),
            Column(_("Reason")),
            Column(_("Where")),
        ),
        rows=[_row(action, visit) for action in actions],
        empty=_("Nothing was done yet."),
    )


def _row(action: Action, visit: Visit) -> Row:
    link = visit.address("find", text=action.target) if action.target else ""
    cells = (
        formatting.plain(action.who),
        formatting.plain(action.verb),
        formatting.identifier(action.target, link=link),
        formatting.prose(action.detail),
        formatting.prose(action.why),
        formatting.plain(action.via),
    )
    return Row(formatting.moment(action.at), cells)
