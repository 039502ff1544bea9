"""The page that lists, cancels and reschedules messages scheduled for later delivery."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from urllib.parse import quote

from django.utils import timezone
from django.utils.translation import gettext as _

from groupqueue.admin import formatting, payload_display
from groupqueue.admin.components import Block, Button, Column, Field, Row, Table
from groupqueue.admin.consequences import with_effect
from groupqueue.admin.group_tables import reason_field
from groupqueue.admin.pagination import get_start, paginate
from groupqueue.admin.request_state import PageContext
from groupqueue.core.generated_groups import has_steps
from groupqueue.core.inspection.stored_messages import Scheduled
from groupqueue.reports.effects import Effect

MESSAGES_PER_PAGE = 50


def get_blocks(context: PageContext) -> list[Block]:
    """Return the scheduled messages, soonest first."""
    total, messages = context.queue.scheduled(start=get_start(context), limit=MESSAGES_PER_PAGE)
    note = _("Total messages: %(count)s.") % {"count": formatting.format_number(total)}
    table = scheduled_table(messages, context, note=note)
    return [paginate(table, context, "scheduled", size=MESSAGES_PER_PAGE, total=total)]


def scheduled_table(
    messages: Sequence[Scheduled], context: PageContext, *, note: str = ""
) -> Table:
    """Return a table of scheduled messages."""
    return Table(
        id="scheduled",
        caption=_("Scheduled messages, soonest first"),
        columns=list(map(Column, (_("Call"), _("Due"), _("Message"), _("Group")))),
        rows=[_row(message, context) for message in messages],
        note=note,
        empty=_("No scheduled messages."),
    )


def _row(scheduled: Scheduled, context: PageContext) -> Row:
    message_id = context.message_cell(scheduled.id, scheduled.group)
    if scheduled.message:
        call = payload_display.call_cell(scheduled.message, context, link=message_id.link)
    else:  # A holding message is stored in its group.
        call = formatting.Cell(_("waiting in its group"), link=message_id.link)
    cells = (
        formatting.timestamp(scheduled.due_at),
        message_id,
        context.group_cell(scheduled.group, scheduled.id),
    )
    return Row(
        call, cells, list(_row_buttons(scheduled, call.text if scheduled.message else "", context))
    )


def _row_buttons(scheduled: Scheduled, call: str, context: PageContext) -> Iterator[Button]:
    """Yield the permitted buttons. They refuse if the group has more for the user to know."""
    is_step = has_steps(scheduled.group, scheduled.id)
    if context.permissions.act:
        yield from reschedule_buttons(scheduled, call, Effect(kind="arrival"), context)
    if context.permissions.act_in_bulk:
        effect = Effect(kind="removal", is_last=not scheduled.is_held) if is_step else Effect()
        yield cancel_button(scheduled.id, scheduled.group, call, effect, context)


def reschedule_buttons(
    scheduled: Scheduled, call: str, effect: Effect, context: PageContext
) -> list[Button]:
    """Return the buttons that change when a message is due."""
    call = call or _name_by_id(scheduled.id)
    hidden = {"id": scheduled.id, "back": "scheduled"}
    run_now = Button(
        action="reschedule",
        queue=context.queue_name,  # The search page lists messages from every queue.
        label=_("Run now"),
        description=_("Run %s now") % call,
        hidden={**hidden, "delay": "0"},
    )
    due = timezone.localtime(scheduled.due_at).replace(tzinfo=None)
    reschedule = Button(
        action="reschedule",
        queue=context.queue_name,
        label=_("Reschedule"),
        description=_("Reschedule %s") % call,
        confirmation=_("Enter a new due time, or a delay from now."),
        fields=[
            Field(
                name="eta",
                label=_("Due (%s)") % timezone.get_current_timezone_name(),
                kind="datetime-local",
                value=due.isoformat(timespec="minutes"),
            ),
            Field(
                name="delay",
                label=_("Delay"),
                help_text=_("For example, 2h. A delay overrides the due time."),
            ),
            reason_field(),
        ],
        hidden=hidden,
        is_safe=True,
    )
    return [with_effect(button, effect, context) for button in (run_now, reschedule)]


def cancel_button(
    message_id: str,
    group: str,
    call: str,
    effect: Effect,
    context: PageContext,
    *,
    is_running: bool = False,
) -> Button:
    """Return the button that cancels a waiting message or a running task."""
    confirmation = _("It will be deleted, and won't run.")
    if is_running:
        confirmation = _(
            "It will be asked to stop and won't be retried, but may still take effect."
        )
    button = Button(
        action="cancel",
        queue=context.queue_name,
        label=_("Cancel message"),
        description=_("Cancel %s") % (call or _name_by_id(message_id)),
        confirmation=confirmation,
        fields=[reason_field()],
        # Cancelling is a queue action. Setting `Button.group` would post it as a group action.
        hidden={"id": message_id, "group": quote(group, errors="replace"), "back": "scheduled"},
    )
    return with_effect(button, effect, context)


def _name_by_id(message_id: str) -> str:
    return _("message %s") % formatting.identifier(message_id).text
