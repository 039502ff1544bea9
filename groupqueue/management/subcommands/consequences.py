"""Tell an operator what an action lets start, and check that it still does after the prompt."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace

from groupqueue.actions.base import ActionResult, refuse_changed
from groupqueue.core.inspection.stored_messages import StoredMessage
from groupqueue.exceptions import GroupQueueError
from groupqueue.management.base import Options
from groupqueue.management.output import identifier
from groupqueue.management.subcommands.refusals import add_fields
from groupqueue.management.tables import MAX_LOOKUP_CALLS
from groupqueue.queues import Queue
from groupqueue.reports.effects import Effect
from groupqueue.reports.message_details import MessageDetails, find_message

GROUPS_CONTINUE = "Later messages in their groups will run without them, unless a group is paused."


def look_up(queue: Queue, message_id: str, group: str) -> MessageDetails:
    """Find a message that is about to be changed. Errors are left for the action to report."""
    try:
        return find_message(queue.partial(), message_id, group=group, max_calls=MAX_LOOKUP_CALLS)
    except GroupQueueError:
        return MessageDetails(id=message_id, group=group, is_complete=False)


def format_call(message: StoredMessage) -> str:
    """Return a message's task or topic, and its id."""
    return f"{identifier(message.name) or 'message'} ({identifier(message.id)})"


def show_effect(effect: Effect, options: Options) -> str:
    """Return the lines of a prompt that state an effect, and remember it for `perform`."""
    options["confirmed_effect"] = effect.confirmation
    return join_lines(effect.describe(format_call), effect.warn(format_call))


def perform(effect: Effect, options: Options, act: Callable[[], ActionResult]) -> ActionResult:
    """Act, unless the effect is no longer the confirmed one. If there was no prompt, report it."""
    shown = options.get("confirmed_effect")
    if refusal := refuse_changed(effect, shown):
        return add_fields(refusal, options)
    result = act()
    if effect.kind == "removal" and not options["json"]:
        result = append_consequence(result, effect.describe(format_call))
    if result.succeeded and effect.passes_step and shown is None:
        result = result.with_warning(effect.warn(format_call))
    return result


def append_consequence(result: ActionResult, consequence: str) -> ActionResult:
    """Add a line to the output of an action, if the action took effect."""
    if not (result.succeeded and consequence):
        return result
    return replace(result, text=f"{result.text}\n{consequence}")


def add_warnings(result: ActionResult, warnings: Iterable[str]) -> ActionResult:
    """Add the warnings that aren't empty, unless the action changed nothing."""
    if result.outcome in ("ok", "interrupted"):
        for warning in filter(None, warnings):
            result = result.with_warning(warning)
    return result


def join_lines(*lines: str) -> str:
    """Join the lines that aren't empty."""
    return "\n".join(filter(None, lines))
