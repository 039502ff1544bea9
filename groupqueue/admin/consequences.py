"""Sentences for confirmation dialogs, about what an action does to the rest of a group."""

from __future__ import annotations

from dataclasses import replace

from django.utils.translation import gettext as _

from groupqueue.admin.components import Button
from groupqueue.admin.payload_display import call_cell
from groupqueue.admin.request_state import PageContext
from groupqueue.common.command_lines import format_short_command
from groupqueue.reports.effects import Effect, FormatCall
from groupqueue.reports.undone_groups import read_waiting_undone


def get_call_formatter(context: PageContext) -> FormatCall:
    """Return a function that formats a call, with the arguments that the user may see."""
    return lambda message: call_cell(message, context).text


def with_effect(button: Button, effect: Effect, context: PageContext) -> Button:
    """Make a button state its effect, and refuse if that has changed by the time it's clicked.

    A button without a dialog only gets one if an earlier step stays undone.
    """
    button = replace(button, shown=effect.summary)
    if not (button.confirmation or effect.passes_step):
        return button
    format_call = get_call_formatter(context)
    sentences = (button.confirmation, effect.describe(format_call))
    return replace(
        button,
        confirmation=" ".join(filter(None, sentences)) or f"{button.description}.",
        warnings=[*button.warnings, *filter(None, [effect.warn(format_call)])],
    )


def with_undone_groups(button: Button, context: PageContext, topic: str = "") -> Button:
    """Make a button that lets a queue or a topic continue warn about earlier steps.

    As in `with_effect`, a button without a dialog only gets one if such a step was found.
    """
    undone = read_waiting_undone(context.queue, topic)
    if not (button.confirmation or undone.names):
        return button
    return replace(
        button,
        confirmation=button.confirmation or _("The waiting messages will run."),
        warnings=[*button.warnings, *filter(None, [undone.warn()])],
    )


def describe_kept_arguments(context: PageContext) -> str:
    """Say that deleting a task doesn't erase its arguments, and how to erase them."""
    return _(
        "If a task has a stored result, its arguments stay there until the result expires, and can"
        " still be viewed and searched. To erase them sooner, run “%s”, which deletes the results"
        " of all finished tasks in this queue."
    ) % format_short_command(context.queue_name, "drop-results --older-than 0")
