"""Sentences that tell an operator what else follows from removing a message."""

from __future__ import annotations

from dataclasses import replace

from groupqueue.actions.base import ActionResult
from groupqueue.exceptions import GroupQueueError
from groupqueue.management.output import identifier
from groupqueue.management.tables import MAX_LOOKUP_CALLS
from groupqueue.queues import Queue
from groupqueue.reports.message_details import MessageDetails, find_message
from groupqueue.reports.next_message import read_next_message

ARGUMENTS_REMAIN = (
    "A task's arguments can stay in its result, until that expires or drop-results deletes it."
)
GROUPS_CONTINUE = "Later messages in their groups will run without them, unless a group is paused."

_BLOCKING_STATES = ("waiting", "running", "retrying", "halted", "outbox", "rejected", "kept")


def look_up(queue: Queue, message_id: str, group: str) -> MessageDetails:
    """Find a message that is about to be removed. Errors are left for the action to report."""
    try:
        return find_message(queue.partial(), message_id, group=group, max_calls=MAX_LOOKUP_CALLS)
    except GroupQueueError:
        return MessageDetails(id=message_id, group=group, is_complete=False)


def describe_continuation(queue: Queue, details: MessageDetails) -> str:
    """Say that a group continues without a message, unless nothing can be waiting behind it."""
    is_ungrouped = details.group == details.id
    is_queued = details.location is not None and details.location.kind in ("head", "waiting")
    is_blocking = details.state in _BLOCKING_STATES or is_queued
    if is_ungrouped or (details.is_complete and not is_blocking):
        return ""
    group = f"group {identifier(details.group)}" if details.group else "its group"
    when = "once it has stopped" if details.state == "running" else "without it"
    text = f"Later messages in {group} will run {when}"
    if following := read_next_message(queue, details):
        name = identifier(following.name) or "message"
        text += f", starting with {name} ({identifier(following.id)})"
    view = details.explanation.group if details.explanation else None
    if view and view.held_since and view.state != "halted":
        return f"{text}. The group stays paused until it is resumed."
    return f"{text}."


def append_consequence(result: ActionResult, consequence: str) -> ActionResult:
    """Add a line to the output of an action, if the action took effect."""
    if not (result.succeeded and consequence):
        return result
    return replace(result, text=f"{result.text}\n{consequence}")
