"""The page that lists, cancels and reschedules messages scheduled for later delivery."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from urllib.parse import quote

from django.utils import timezone
from django.utils.translation import gettext as _

from groupqueue.admin import consequences, formatting, payload_display
from groupqueue.admin.components import Block, Button, Column, Field, Row, Table
from groupqueue.admin.group_tables import reason_field
from groupqueue.admin.pagination import get_start, paginate
from groupqueue.admin.request_state import PageContext
from groupqueue.core.inspection.stored_messages import Scheduled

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
    return Row(call, cells, list(message_buttons(scheduled, context)))


def message_buttons(
    scheduled: Scheduled, context: PageContext, next_call: str = ""
) -> Iterator[Button]:
    """Yield the buttons that the user may use on a scheduled message."""
    params = {"id": formatting.identifier(scheduled.id).text}
    hidden = {"id": scheduled.id, "back": "scheduled"}
    if context.permissions.act:
        yield Button(
            action="reschedule",
            queue=context.queue_name,  # The search page lists messages from every queue.
            label=_("Run now"),
            description=_("Run message %(id)s now") % params,
            hidden={**hidden, "delay": "0"},
        )
        due = timezone.localtime(scheduled.due_at).replace(tzinfo=None)
        yield Button(
            action="reschedule",
            queue=context.queue_name,
            label=_("Reschedule"),
            description=_("Reschedule message %(id)s") % params,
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
    if context.permissions.act_in_bulk:
        yield cancel_button(scheduled.id, scheduled.group, context, next_call)


def cancel_button(
    message_id: str, group: str, context: PageContext, next_call: str, *, is_running: bool = False
) -> Button:
    """Return the button that cancels a waiting message or a running task."""
    confirmation = _("The message will be deleted without being delivered.")
    if is_running:
        confirmation = _("The task will be asked to stop, and won't be retried.")
    if group != message_id:  # An ungrouped message's group is named after its id.
        confirmation += " " + consequences.describe_continuation(next_call)
    return Button(
        action="cancel",
        queue=context.queue_name,
        label=_("Cancel message"),
        description=_("Cancel message %(id)s") % {"id": formatting.identifier(message_id).text},
        confirmation=confirmation,
        note=consequences.describe_kept_arguments(context),
        fields=[reason_field()],
        # Cancelling is a queue action. Setting `Button.group` would post it as a group action.
        hidden={"id": message_id, "group": quote(group, errors="replace"), "back": "scheduled"},
    )
