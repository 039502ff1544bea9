"""Explain a message's state to an operator."""

from __future__ import annotations

from django.utils.translation import gettext as _

from groupqueue.actions.message_details.base import MessageDetails, State
from groupqueue.actions.outbox_rows import explain_rows
from groupqueue.common.time_formats import format_time
from groupqueue.core.display_names import TASK_TOPICS
from groupqueue.core.inspection.explanations import Explanation
from groupqueue.queues import PartialQueue


def describe_message(queue: PartialQueue, details: MessageDetails) -> str:
    """Explain why a message is in its state."""
    if details.row and details.state in ("outbox", "rejected"):
        return explain_rows(queue, [details.row])[details.row]
    if details.scheduled and details.state == "scheduled":
        return _("It is due at %s.") % format_time(details.scheduled.due_at)
    if details.explanation and details.location:
        return _describe_queued(details.state, details.explanation, details.location.ahead)
    return _describe_departed(queue.name, details)


def _describe_queued(state: State, explanation: Explanation, messages_ahead: int) -> str:
    if state == "running":
        return _("Worker %s is handling it.") % explanation.group.holder
    if state == "halted":
        text = _("Reason: %s.") % explanation.group.held_reason
    else:
        text = _("Group state: %s.") % explanation.reason
    if messages_ahead:
        position = _("Messages ahead of it: %s.") % f"{messages_ahead:,}"
        return f"{position} {text}"
    return text


def _describe_departed(queue: str, details: MessageDetails) -> str:
    """Describe a message that wasn't found in its group, the schedule or the outbox."""
    if details.dead_letter:
        return _("Reason: %s.") % details.dead_letter.reason
    if details.replaced_by:
        return _("Task %s takes its place.") % details.replaced_by
    if details.state == "kept":
        return _("Only its kept row was found. It has just finished, or is waiting to be restored.")
    if not details.is_complete:
        text = _("It wasn't found, but the search was incomplete.")
        if not details.group:
            text += " " + _("Give its group to narrow it.")
        return text
    return _describe_retention(queue, details)


def _describe_retention(queue: str, details: MessageDetails) -> str:
    """Name the settings that would have kept more of a message that has left the queue."""
    if details.state == "dead":
        return _("Its dead letter was redriven, deleted, or trimmed by DEAD_RETENTION.")
    entries = details.history.entries if details.history else ()
    # A superseded call never has a result of its own.
    had_result = any(
        entry.topic in TASK_TOPICS and entry.outcome != "superseded" for entry in entries
    )
    if had_result and not details.message:
        return _("Its arguments and result have expired; see RESULT_RETENTION.")
    if details.state == "unknown":
        return _describe_unknown(queue, details)
    if not details.message:
        return _("The payloads of finished messages aren't kept.")
    return ""


def _describe_unknown(queue: str, details: MessageDetails) -> str:
    if not details.history:
        history = _("Set GROUPQUEUE[%r]['HISTORY'] to record finished messages.") % queue
    elif details.history.since:
        history = _("The HISTORY setting has kept finished messages since %s.")
        history %= format_time(details.history.since)
    else:
        history = _("The history is empty; workers need a restart after HISTORY is set.")
    others = _(
        "RESULT_RETENTION keeps task results, and DEAD_RETENTION limits dead letters. Deleted"
        " messages appear only in the audit log."
    )
    return " ".join((_("It wasn't found, and there is no record of its outcome."), history, others))
