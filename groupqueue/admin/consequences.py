"""Sentences for confirmation dialogs, about what an action does besides removing a message."""

from __future__ import annotations

from django.utils.translation import gettext as _

from groupqueue.admin.payload_display import call_cell
from groupqueue.admin.request_state import PageContext
from groupqueue.common.command_lines import format_short_command
from groupqueue.core.inspection.stored_messages import StoredMessage


def format_next_call(message: StoredMessage | None, context: PageContext) -> str:
    """Return a message as a call, with the arguments that the user may see, or "" for None."""
    return call_cell(message, context).text if message else ""


def describe_continuation(next_call: str = "") -> str:
    """Say that a group continues without a message."""
    text = _("Later messages in its group will run without it, unless the group is paused.")
    if next_call:
        text += " " + _("The next one is %s.") % next_call
    return text


def describe_kept_arguments(context: PageContext) -> str:
    """Say that deleting a task doesn't erase its arguments, and how to erase them."""
    return _(
        "If a task has a stored result, its arguments stay there until the result expires, and can"
        " still be viewed and searched. To erase them sooner, run “%s”, which deletes the results"
        " of all finished tasks in this queue."
    ) % format_short_command(context.queue_name, "drop-results --older-than 0")
