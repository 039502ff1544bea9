"""Cancel one message for an operator."""

from __future__ import annotations

import contextlib

from django.utils.translation import gettext as _

from groupqueue.actions.base import ActionContext, ActionResult, make_result
from groupqueue.actions.scheduled_messages import find_scheduled_group
from groupqueue.core.message_validation import validate_group
from groupqueue.exceptions import InvalidArgument
from groupqueue.queues import Queue
from groupqueue.queues.cancellation import CancelStatus, cancel_message
from groupqueue.reports.message_details import find_message

MAX_SEARCH_CALLS = 100


def cancel(context: ActionContext, message_id: str, group: str = "") -> ActionResult:
    """Cancel a waiting message, or ask a running task to stop. Without `group`, search for it."""
    group = group or _find_group(context.queue, message_id)
    if group:
        group = validate_group(group)
    status = cancel_message(context.queue, message_id, group, is_task=False)
    if status is CancelStatus.CANCELLED:
        result = make_result("ok", _("Cancelled message %(id)s."), id=message_id)
    elif status is CancelStatus.ASKED:
        result = make_result("ok", _("Asked the running task %(id)s to stop."), id=message_id)
    elif status is CancelStatus.TOO_LATE:
        text = _("Removed task %(id)s, but too late: it has committed its writes, or is doing so.")
        result = make_result("ok", text, id=message_id)
    else:
        text = _("Message %(id)s is not scheduled or waiting, or wasn't found.")
        result = make_result("not scheduled", text, id=message_id)
    count = 1 if status is CancelStatus.CANCELLED else 0
    return context.record(result, message_id, count=count, groups=[group] if group else [])


def _find_group(queue: Queue, message_id: str) -> str:
    """Return a message's group, or an empty string if the message wasn't found."""
    group = find_scheduled_group(queue, message_id)
    if group is not None:
        return group
    with contextlib.suppress(InvalidArgument):  # The id is malformed.
        return find_message(queue.partial(), message_id, max_calls=MAX_SEARCH_CALLS).group
    return ""
