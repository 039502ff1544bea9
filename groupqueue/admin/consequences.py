"""Sentences for confirmation dialogs, about what an action does to the rest of a group."""

from __future__ import annotations

from dataclasses import replace

from groupqueue.admin.components import Button
from groupqueue.admin.payload_display import call_cell
from groupqueue.admin.request_state import PageContext
from groupqueue.reports.effects import Confirmation, Effect, FormatCall


def get_call_formatter(context: PageContext) -> FormatCall:
    """Return a function that formats a call, with the arguments that the user may see."""
    return lambda message: call_cell(message, context).text


def with_warning(button: Button, warning: str) -> Button:
    """Give a job's button a warning, if there is one, and make it refuse if it lacks one later."""
    shown = Confirmation("", has_obstacle=False, has_undone=bool(warning), has_expired=False)
    return replace(button, warnings=[warning] if warning else [], shown=shown.encode())


def with_effect(button: Button, effect: Effect, context: PageContext) -> Button:
    """Make a button state its effect, and refuse if that has changed by the time it's clicked.

    A button without a dialog only gets one if an earlier step stays undone.
    """
    button = replace(button, shown=effect.confirmation.encode())
    if not (button.confirmation or effect.passes_step):
        return button
    format_call = get_call_formatter(context)
    sentences = (button.confirmation, effect.describe(format_call))
    return replace(
        button,
        confirmation=" ".join(filter(None, sentences)) or f"{button.description}.",
        warnings=[*button.warnings, *filter(None, [effect.warn(format_call)])],
    )
