"""Explain a message's state to an operator."""

from __future__ import annotations

import datetime
import math

from django.utils.translation import gettext as _

from groupqueue import conf
from groupqueue.common.time_formats import format_duration, format_time
from groupqueue.core.display_names import TASK_TOPICS
from groupqueue.core.inspection.explanations import Explanation
from groupqueue.queues import PartialQueue
from groupqueue.reports.declared_tasks import find_task
from groupqueue.reports.message_details.base import MessageDetails, State
from groupqueue.reports.outbox_rows import explain_rows


def describe_message(queue: PartialQueue, details: MessageDetails) -> str:
    """Explain why a message is in its state."""
    if details.row and details.state in ("outbox", "rejected"):
        return explain_rows(queue, [details.row])[details.row]
    if details.scheduled and details.state == "scheduled":
        return _("It is due at %s.") % format_time(details.scheduled.due_at)
    if cancellation := _describe_cancellation(queue.name, details):
        return cancellation
    if details.explanation and details.location:
        return _describe_queued(details.state, details.explanation, details.location.ahead)
    return _describe_departed(queue.name, details)


def _describe_cancellation(queue: str, details: MessageDetails) -> str:
    """Explain what becomes of a task that was cancelled after it had been claimed, if it was."""
    if details.is_interrupted and details.state == "cancelled":
        return _("A worker had already claimed it, so it may have taken effect.")
    if not details.asked_to_stop_at:
        return ""
    if details.state == "handled":
        return _("It was asked to stop, but finished anyway.")
    if details.state != "running":
        return _("It was cancelled, and will be removed when it is first in its group.")
    text = _("It won't be retried, but only stops early if it calls raise_if_cancelled().")
    return f"{text} {_describe_timeout(queue, details)}"


def _describe_timeout(queue: str, details: MessageDetails) -> str:
    """Say what ends a running task that ignores the request to stop."""
    advice = _(
        "If it hangs, release its group's lease so that the group continues, and restart its worker"
        " to end the call."
    )
    task = find_task(details.name)
    if task is None:
        return _("Its timeout is unknown, because this process lacks the task.") + " " + advice
    seconds = task.timeout_seconds or conf.get_config(queue).handler_timeout
    if not seconds:
        return _("It has no timeout.") + " " + advice
    params = {"timeout": format_duration(seconds)}
    started_at = _get_start(details)
    if started_at is None:
        return _("Its timeout ends it once it has run for %(timeout)s.") % params
    deadline = started_at + datetime.timedelta(seconds=seconds)
    seconds_left = (deadline - datetime.datetime.now(datetime.UTC)).total_seconds()
    if seconds_left <= 0:
        return _("Its timeout of %(timeout)s has passed, so it should end soon.") % params
    params["left"] = format_duration(math.ceil(seconds_left))
    return _("Its timeout of %(timeout)s ends it in about %(left)s.") % params


def _get_start(details: MessageDetails) -> datetime.datetime | None:
    """Return when the running attempt began. A later task of a lease may not have begun yet."""
    if details.task_attempts and not details.task_attempts[-1].outcome:
        return details.task_attempts[-1].started_at
    return details.head.leased_since if details.head else None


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
    if details.replaced_by and details.has_failed_result:
        return _("It never ran, because another task, %s, had its dedup key.") % details.replaced_by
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
    """Say what became of a message that has left the queue, or what would have kept more of it."""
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
    if details.state == "expired" and details.task_attempts and details.group != details.id:
        return _("It expired before an attempt succeeded, and its group continued without it.")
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
        " messages may appear only in the audit log."
    )
    return " ".join((_("It wasn't found, and there is no record of its outcome."), history, others))
