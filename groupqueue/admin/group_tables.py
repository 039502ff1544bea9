"""Which lists of groups do pages show, and which buttons does a group have?"""

from __future__ import annotations

import datetime
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from urllib.parse import quote

from django.utils.translation import gettext as _
from django.utils.translation import pgettext

from groupqueue.admin import formatting
from groupqueue.admin.components import Button, Column, Field, Row, Table, numeric
from groupqueue.admin.context import Visit
from groupqueue.admin.formatting import Cell
from groupqueue.core.inspection.snapshot import GroupView
from groupqueue.core.text import printable


@dataclass(frozen=True, slots=True, kw_only=True)
class Listing:
    """One list of groups, with its own columns beside those that all lists have."""

    id: str
    caption: Callable[[], str]
    empty: Callable[[], str]
    columns: Callable[[], Sequence[Column]]
    cells: Callable[[GroupView, datetime.datetime], Sequence[Cell]]


def groups_table(
    listing: Listing,
    groups: Sequence[GroupView],
    visit: Visit,
    *,
    now: datetime.datetime,
    total: int = 0,
    more: Cell | None = None,
) -> Table:
    """Return the table of one list; `total` counts the groups that are not shown as well."""
    rows = [
        Row(
            _name(group, visit),
            (
                Cell(str(group.tier), style="number"),
                state_cell(group),
                formatting.count(group.depth),
                *listing.cells(group, now),
                formatting.prose(group.last_error),
            ),
            buttons_of(group) if visit.rights.act else (),
        )
        for group in groups
    ]
    note = empty = ""
    if total > len(groups):
        note = _("%(shown)s of %(total)s groups are shown.") % {
            "shown": formatting.grouped(len(groups)),
            "total": formatting.grouped(total),
        }
    elif not groups:
        empty = listing.empty()
    return Table(
        id=listing.id,
        caption=listing.caption(),
        columns=(
            Column(_("Group")),
            numeric(_("Tier")),
            Column(_("State")),
            numeric(pgettext("in a queue", "Messages")),
            *listing.columns(),
            Column(_("Last error")),
        ),
        rows=rows,
        note=note,
        more=more,
        empty=empty,
    )


def _name(group: GroupView, visit: Visit) -> Cell:
    """Return a group's cell, with a started message's id or a wide group's width."""
    name = formatting.identifier(group.group, link=visit.address("group", group=group.group))
    if group.is_started:
        return replace(name, text=f"{name.text} {formatting.identifier(group.head_id).text}")
    if group.width:
        flying = _("%(in_flight)s of %(width)s in flight") % {
            "in_flight": formatting.grouped(group.in_flight),
            "width": formatting.grouped(group.width),
        }
        return replace(name, text=f"{name.text} ({flying})")
    return name


def state_cell(group: GroupView) -> Cell:
    if group.state == "leased" and group.held_since is not None:
        return Cell(
            _("leased, then paused"),
            _("The running delivery may finish; after it the group is paused."),
            badge="badge paused",
        )
    words = {
        "due": pgettext("state of a group", "due"),
        "leased": pgettext("state of a group", "leased"),
        "parked": pgettext("state of a group", "parked"),
        "unhandled": pgettext("state of a group", "unhandled"),
        "scheduled": pgettext("state of a group", "scheduled"),
        "rate-limited": pgettext("state of a group", "rate-limited"),
        "paused": pgettext("state of a group", "paused"),
        "halted": pgettext("state of a group", "halted"),
    }
    text = words[group.state]
    if group.rate:
        text = _("%(state)s, rate %(rate)s") % {
            "state": text,
            "rate": printable(group.rate),
        }
    return Cell(text, badge=f"badge {group.state}")


def _lease(group: GroupView, _now: datetime.datetime) -> Sequence[Cell]:
    return (
        formatting.identifier(group.holder),
        Cell("" if group.token is None else str(group.token), style="number"),
        formatting.length(group.lease_left_seconds),
    )


def _hold(group: GroupView, now: datetime.datetime) -> Sequence[Cell]:
    return (formatting.since(group.held_since, now), formatting.prose(group.held_reason))


def _due_in(group: GroupView, now: datetime.datetime) -> Sequence[Cell]:
    due_at = group.due_at or now
    left = (due_at - now).total_seconds()
    return (Cell(formatting.humanised(left), formatting.exact_time(due_at), "number"),)


WAITING = Listing(
    id="waiting",
    caption=lambda: _("Longest waiting"),
    empty=lambda: _("No group is waiting."),
    columns=lambda: (numeric(_("Waiting for")),),
    cells=lambda group, _now: (formatting.length(group.wait_seconds),),
)
LARGEST = Listing(
    id="largest",
    caption=lambda: _("Most messages"),
    empty=lambda: _("There is no group."),
    columns=lambda: (),
    cells=lambda _group, _now: (),
)
LEASED = Listing(
    id="leased",
    caption=lambda: _("Leased, oldest lease first"),
    empty=lambda: _("No group is leased: nothing is being handled."),
    columns=lambda: (
        Column(_("Holder")),
        numeric(_("Token")),
        numeric(_("Lease left")),
    ),
    cells=_lease,
)
HELD = Listing(
    id="held",
    caption=lambda: _("Halted and paused"),
    empty=lambda: _("No group is halted or paused."),
    columns=lambda: (numeric(_("Held for")), Column(_("Reason"))),
    cells=_hold,
)
PARKED = Listing(
    id="parked",
    caption=lambda: _("Parked until their time comes, soonest first"),
    empty=lambda: _("No group is parked."),
    columns=lambda: (numeric(_("Due in")),),
    cells=_due_in,
)


def why_field() -> Field:
    """Return the question for a reason, which others see."""
    return Field(name="why", label=_("Reason"), hint=_("Others see it."))


def speed_field() -> Field:
    """Return the question how fast many groups or messages are to go on."""
    hint = _("Empty for as fast as it goes.")
    return Field(name="per_second", label=_("How many a second"), kind="number", hint=hint)


def buttons_of(group: GroupView) -> Sequence[Button]:
    """Return what can be done at once with a group in a list."""
    encoded = quote(group.group, safe="")
    shown = formatting.identifier(group.group).text
    if group.held_since is None and group.state not in ("paused", "halted"):
        pause = Button(
            action="pause",
            label=_("Pause"),
            description=_("Pause group %(group)s") % {"group": shown},
            group=encoded,
        )
        return (pause,)
    resume = Button(
        action="resume",
        label=_("Resume"),
        description=_("Resume group %(group)s, beginning with its head") % {"group": shown},
        group=encoded,
    )
    if group.state == "leased" or not group.head_id:
        return (resume,)
    skip = Button(
        action="skip",
        label=_("Skip head"),
        description=_("Skip head of group %(group)s") % {"group": shown},
        group=encoded,
        # The id of a corrupt message may contain bytes that are not UTF-8.
        message_id=quote(group.head_id, safe="", errors="surrogateescape"),
        question=_(
            "Message %(id)s is set aside as a dead letter. The messages behind it go on, unless the"
            " group is paused."
        )
        % {"id": printable(group.head_id)},
    )
    return (resume, skip)
