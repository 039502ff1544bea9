"""Tables of groups and their action buttons."""

from __future__ import annotations

import datetime
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from urllib.parse import quote

from django.utils.translation import gettext as _
from django.utils.translation import pgettext

from groupqueue.admin import formatting
from groupqueue.admin.components import Button, Column, Field, Row, Table, numeric
from groupqueue.admin.consequences import get_call_formatter, with_effect
from groupqueue.admin.formatting import Cell
from groupqueue.admin.request_state import PageContext
from groupqueue.common.time_formats import format_exact_time
from groupqueue.core.inspection.snapshot import GroupView
from groupqueue.core.text_formatting import printable
from groupqueue.reports.effects import get_row_start, read_row_skip
from groupqueue.reports.glossary import GROUP_STATES, get_display_state


@dataclass(frozen=True, slots=True, kw_only=True)
class Listing:
    """The definition of a group table: its caption and extra columns.

    The texts are functions, so that they are translated into the language of each request.
    """

    id: str
    caption: Callable[[], str]
    empty: Callable[[], str]
    columns: Callable[[], Sequence[Column]]
    cells: Callable[[GroupView, datetime.datetime], Sequence[Cell]]


def groups_table(
    listing: Listing,
    groups: Sequence[GroupView],
    context: PageContext,
    *,
    now: datetime.datetime,
    total: int = 0,
    next_link: Cell | None = None,
    hidden: Mapping[str, str] | None = None,
) -> Table:
    """Return a table of groups.

    `total` includes groups that aren't shown. `hidden` holds hidden form fields that are submitted
    with each row's actions.
    """
    rows = []
    for group in groups:
        cells = (
            Cell(str(group.tier), style="number"),
            state_cell(group),
            formatting.count(group.depth),
            *listing.cells(group, now),
            formatting.long_text(group.last_error),
        )
        buttons = []
        if context.permissions.act:
            buttons = [
                replace(button, hidden=hidden or {}) for button in _row_buttons(group, context)
            ]
        rows.append(Row(name_cell(group, context), cells, buttons))
    note = ""
    empty = ""
    if total > len(groups):
        note = _("Showing %(shown)s of %(total)s groups.") % {
            "shown": formatting.format_number(len(groups)),
            "total": formatting.format_number(total),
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
        next_link=next_link,
        empty=empty,
    )


def name_cell(group: GroupView, context: PageContext) -> Cell:
    """Return the cell for a group's name.

    For a concurrent group, the cell also shows how many messages are being handled. If the row
    describes one of those messages, the cell shows the message's id instead.
    """
    if group.group == group.head_id:  # An ungrouped message.
        return context.message_cell(group.head_id, group.group)
    name = context.group_cell(group.group, group.head_id)
    if group.is_started:
        message = context.message_cell(group.head_id, group.group)
        return replace(name, text=f"{name.text} {message.text}", link=message.link)
    if group.width:
        usage = _("%(in_flight)s of %(width)s in flight") % {
            "in_flight": formatting.format_number(group.in_flight),
            "width": formatting.format_number(group.width),
        }
        return replace(name, text=f"{name.text} ({usage})")
    return name


def state_cell(group: GroupView) -> Cell:
    """Return a badge with the group's state and rate limit."""
    if group.state == "leased" and group.held_since is not None:
        return Cell(
            _("running, pause pending"),
            _("The group will be paused when the current delivery finishes."),
            badge="badge paused",
        )
    state = get_display_state(group)
    text, definition = map(str, GROUP_STATES[state])
    if group.rate:
        text = _("%(state)s, rate %(rate)s") % {
            "state": text,
            "rate": printable(group.rate),
        }
    return Cell(text, definition, badge=f"badge {state}")


def held_reason_cell(group: GroupView) -> Cell:
    """Return a cell with the reason for a halt, or the operator's reason for a pause."""
    if group.state == "halted":
        return formatting.reason(group.held_reason)
    return formatting.long_text(group.held_reason)


def _lease_cells(group: GroupView, _now: datetime.datetime) -> Sequence[Cell]:
    return (
        formatting.identifier(group.holder),
        Cell("" if group.token is None else str(group.token), style="number"),
        formatting.duration(group.lease_left_seconds),
    )


def _held_cells(group: GroupView, now: datetime.datetime) -> Sequence[Cell]:
    return (
        formatting.since(group.held_since, now),
        held_reason_cell(group),
    )


def _parked_cells(group: GroupView, now: datetime.datetime) -> Sequence[Cell]:
    if group.paused_topic:
        return (Cell(_("when its task or topic is resumed")),)
    if group._awaits_turn:
        return (Cell(_("when it gets a turn")),)
    due_at = group.due_at or now
    remaining = (due_at - now).total_seconds()
    return (Cell(formatting.format_duration(remaining), format_exact_time(due_at), "number"),)


WAITING = Listing(
    id="waiting",
    caption=lambda: _("Ready, longest wait first"),
    empty=lambda: _("No groups are waiting for a worker."),
    columns=lambda: (numeric(_("Wait time")),),
    cells=lambda group, _now: (formatting.duration(group.wait_seconds),),
)
LARGEST = Listing(
    id="largest",
    caption=lambda: _("Most messages"),
    empty=lambda: _("No groups."),
    columns=lambda: (),
    cells=lambda _group, _now: (),
)
LEASED = Listing(
    id="leased",
    caption=lambda: _("Running, longest first"),
    empty=lambda: _("No groups are running."),
    columns=lambda: (
        Column(_("Worker")),
        numeric(_("Token")),
        numeric(_("Lease expires in")),
    ),
    cells=_lease_cells,
)
HELD = Listing(
    id="held",
    caption=lambda: _("Halted or paused"),
    empty=lambda: _("No groups are halted or paused."),
    columns=lambda: (numeric(_("Blocked for")), Column(_("Reason"))),
    cells=_held_cells,
)
PARKED = Listing(
    id="parked",
    caption=lambda: _("Postponed, soonest first"),
    empty=lambda: _("No groups are postponed."),
    columns=lambda: (numeric(_("Continues in")),),
    cells=_parked_cells,
)


def reason_field(value: str = "") -> Field:
    """Return the form field in which the user gives a reason for an action."""
    return Field(
        name="why",
        value=value,
        label=_("Reason"),
        help_text=_("The reason is recorded in the audit log."),
    )


def rate_field() -> Field:
    """Return the field that limits the rate of a bulk job."""
    help_text = _("Leave blank for no limit.")
    return Field(
        name="per_second", label=_("Maximum per second"), kind="number", help_text=help_text
    )


def _row_buttons(group: GroupView, context: PageContext) -> Sequence[Button]:
    if not is_held(group):
        return (pause_button(group),)
    resume = with_effect(resume_button(group), get_row_start(group), context)
    if can_skip(group):
        head, effect = read_row_skip(context.queue, group)
        call = get_call_formatter(context)(head) if head else ""
        return (resume, with_effect(skip_button(group, call), effect, context))
    return (resume,)


def is_held(group: GroupView) -> bool:
    """Return whether a group is paused or halted, or will be paused when its lease ends."""
    return group.held_since is not None or group.state in ("paused", "halted")


def can_skip(group: GroupView) -> bool:
    """Return whether a group is held, and has a first message that isn't being handled."""
    return is_held(group) and bool(group.head_id) and group.state != "leased"


def pause_button(group: GroupView) -> Button:
    """Return the button that pauses a group without asking for confirmation."""
    name = formatting.group(group.group).text
    return Button(
        action="pause",
        label=_("Pause"),
        description=_("Pause group %(group)s") % {"group": name},
        group=quote(group.group, safe=""),
    )


def resume_button(group: GroupView) -> Button:
    """Return the button that resumes a paused or halted group."""
    name = formatting.group(group.group).text
    return Button(
        action="resume",
        label=_("Resume"),
        description=_("Resume group %(group)s") % {"group": name},
        group=quote(group.group, safe=""),
    )


def retry_button(group: GroupView, hidden: Mapping[str, str]) -> Button:
    """Return the button that retries a group's failed message."""
    name = formatting.group(group.group).text
    # The head of a concurrent group is only the next message to start.
    message_id = "" if group.started else group.head_id
    return Button(
        action="retry",
        label=_("Retry now"),
        description=_("Retry group %(group)s now") % {"group": name},
        group=quote(group.group, safe=""),
        message_id=quote(message_id, safe="", errors="surrogateescape"),
        hidden=hidden,
    )


def release_button(group: GroupView, hidden: Mapping[str, str]) -> Button:
    """Return the button that releases a group's current lease."""
    name = formatting.group(group.group).text
    return Button(
        action="release",
        label=_("Release lease"),
        description=_("Release the lease on group %(group)s") % {"group": name},
        group=quote(group.group, safe=""),
        confirmation=_(
            "The current call keeps running, possibly beside the next one, but its result will be"
            " rejected. Its message will be delivered again, unless it was cancelled."
        ),
        hidden={**hidden, "token": str(group.token)},
    )


def skip_button(group: GroupView, call: str = "") -> Button:
    """Return the button that dead-letters a group's first message, whose `call` may be known."""
    name = formatting.group(group.group).text
    subject = call or _("Message %s") % printable(group.head_id)
    confirmation = _("%s will be moved to the dead letters.") % subject
    return Button(
        action="skip",
        label=_("Skip first message"),
        description=_("Skip the first message of group %(group)s") % {"group": name},
        group=quote(group.group, safe=""),
        # The id of a corrupt message may contain bytes that are not UTF-8.
        message_id=quote(group.head_id, safe="", errors="surrogateescape"),
        confirmation=confirmation,
        fields=[reason_field()],
    )
