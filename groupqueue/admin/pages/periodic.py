"""Which messages come by themselves, and when?"""

from __future__ import annotations

from django.utils.translation import gettext as _

from groupqueue.admin import formatting
from groupqueue.admin.components import Block, Button, Column, Notice, Row, Table, numeric
from groupqueue.admin.context import Visit
from groupqueue.admin.formatting import Cell
from groupqueue.core.schedules import Upcoming
from groupqueue.periodic import upcoming


def blocks(visit: Visit) -> list[Block]:
    """Return the schedules of this project's handlers, the next one to tick first."""
    statuses = upcoming(visit.source)
    table = Table(
        id="periodic",
        caption=_("Periodic messages, the next one first"),
        columns=(
            Column(_("Topic")),
            Column(_("Next")),
            Column(_("Schedule")),
            Column(_("Group")),
            Column(_("Last")),
            Column(_("Which was")),
            Column(_("State")),
            numeric(_("Backlog")),
        ),
        rows=[_row(each, visit) for each in statuses],
        empty=_("No handler of this project has a schedule."),
    )
    return [*(_halted_notice(status) for status in statuses if status.state == "halted"), table]


def _halted_notice(status: Upcoming) -> Notice:
    topic = formatting.identifier(status.topic).text
    hint = _(
        "Resume the group or skip its first message. To keep a schedule running after a failed run,"
        ' declare its handler with on_exhausted="dead_letter".'
    )
    text = _("Schedule “%(topic)s” is halted.") % {"topic": topic}
    return Notice(text=text, more=[hint], style="trouble")


def _row(each: Upcoming, visit: Visit) -> Row:
    became = {
        "published": _("published"),
        "new": _("before the schedule"),
        "late": _("missed"),
        "running": _("left out: the message before was not done"),
        "full": _("left out: the group was full"),
    }
    states = {
        "active": Cell(_("active")),
        "halted": Cell(_("halted"), badge="badge halted"),
        "paused": Cell(_("paused"), badge="badge paused"),
        "unavailable": Cell(_("unavailable"), badge="badge warning"),
    }
    buttons: tuple[Button, ...] = ()
    if visit.rights.act and each.state != "unavailable":
        buttons = (
            Button(
                action="run-now",
                label=_("Run now"),
                description=_("Publish a message of this topic now; the schedule stays as it is"),
                hidden={"topic": each.topic, "back": "periodic"},
            ),
        )
    cells = (
        formatting.moment(each.next_at),
        formatting.plain(each.times),
        formatting.identifier(each.group, link=visit.address("group", group=each.group)),
        formatting.moment(each.last_at),
        formatting.plain(became.get(each.became, each.became)),
        states[each.state],
        formatting.plain("") if each.backlog is None else formatting.count(each.backlog),
    )
    return Row(formatting.identifier(each.topic), cells, buttons)
