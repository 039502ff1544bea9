"""Where is a group or a message, in whichever queue?"""

from __future__ import annotations

from django.utils.translation import gettext as _
from django.utils.translation import pgettext

from groupqueue import conf
from groupqueue.admin import formatting
from groupqueue.admin.components import Block, Column, Notice, Row, Table, numeric
from groupqueue.admin.context import Visit
from groupqueue.admin.formatting import Cell
from groupqueue.admin.group_tables import state_cell
from groupqueue.core.inspection.search import MessageLocation, SearchResult
from groupqueue.core.text import printable
from groupqueue.exceptions import GroupQueueError

MOST_OF_EACH = 20
# In all queues together: the user is waiting. The visited queue gets what the others leave.
MOST_CALLS = 10
CALLS_ELSEWHERE = 2


def blocks(visit: Visit) -> list[Block]:
    """Return what each queue has, the visited one first."""
    text = visit.asked["text"].strip()
    if not text:
        return [Notice(text=_("Search for a part of a group's name, or for a message's id."))]
    names = sorted(conf.configured_queues(), key=lambda name: name != visit.queue)
    calls_here = max(CALLS_ELSEWHERE, MOST_CALLS - CALLS_ELSEWHERE * (len(names) - 1))
    shown: list[Block] = []
    is_complete = True
    for name in names:
        there = visit.at(name)
        try:
            found = there.source.find(
                text,
                limit=MOST_OF_EACH,
                most_calls=calls_here if name == visit.queue else CALLS_ELSEWHERE,
            )
        except GroupQueueError as error:
            is_complete = False
            shown.append(Notice(text=f"{name}: {printable(str(error))}", style="trouble"))
            continue
        is_complete = is_complete and found.is_complete
        shown += _tables(found, there)
        if any(place.id == text for place in found.messages):
            break  # there is no second one
    if not any(isinstance(block, Table) for block in shown):
        said = _("There is no group and no message of that name: never published, or all handled.")
        if not is_complete:
            said = _(
                "Nothing was found, but not all was looked at. The queue that you are at is looked"
                " through the furthest."
            )
        shown.insert(0, Notice(text=said))
    return shown


def _tables(found: SearchResult, visit: Visit) -> list[Block]:
    queue = {"queue": visit.queue}
    shown: list[Block] = []
    if found.messages:
        caption = _("Messages in queue %(queue)s") % queue
        shown.append(
            Table(
                id=f"messages-{visit.queue}",
                caption=caption,
                columns=(
                    Column(_("Message")),
                    Column(_("Group")),
                    Column(_("Where")),
                    numeric(_("Before it")),
                ),
                rows=[_place(place, visit) for place in found.messages],
            )
        )
    if found.groups:
        caption = _("Groups in queue %(queue)s") % queue
        shown.append(
            Table(
                id=f"groups-{visit.queue}",
                caption=caption,
                columns=(
                    Column(_("Group")),
                    Column(_("State")),
                    numeric(pgettext("in a queue", "Messages")),
                    Column(_("Last error")),
                ),
                rows=[
                    Row(
                        _group(group.group, visit),
                        (
                            state_cell(group),
                            formatting.count(group.depth),
                            formatting.prose(group.last_error),
                        ),
                    )
                    for group in found.groups
                ],
            )
        )
    if not found.is_complete:
        names = {**queue, "count": formatting.grouped(found.looked_at)}
        text = _("Queue %(queue)s may have more: %(count)s groups were looked at.") % names
        shown.append(Notice(text=text, style="quiet"))
    return shown


def _place(place: MessageLocation, visit: Visit) -> Row:
    words = {
        "head": _("the next one of its group"),
        "waiting": _("waiting in its group"),
        "started": _("being handled"),
        "scheduled": _("scheduled"),
        "dead": _("a dead letter"),
    }
    link = visit.address("letter", entry=place.entry) if place.entry else ""
    cells = (
        _group(place.group, visit),
        Cell(words[place.kind]),
        formatting.count(place.ahead),
    )
    return Row(formatting.identifier(place.id, link=link), cells)


def _group(name: str, visit: Visit) -> Cell:
    return formatting.identifier(name, link=visit.address("group", group=name))
