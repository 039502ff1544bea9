"""The action that runs a finished task again."""

from __future__ import annotations

import logging

from django.db import Error as DatabaseError
from django.utils.translation import gettext as _

from groupqueue.actions.base import ActionContext, ActionResult, make_result
from groupqueue.core.identifiers import new_id
from groupqueue.core.inspection.stored_messages import StoredMessage
from groupqueue.exceptions import GroupQueueError, InvalidArgument
from groupqueue.handlers import get_handler
from groupqueue.reports.message_details import find_message

log = logging.getLogger("groupqueue")

MAX_CALLS = 10


def run_again(
    context: ActionContext, message_id: str, *, group: str = "", request_id: str = ""
) -> ActionResult:
    """Enqueue a finished task as a new call. Repeating a `request_id` enqueues it only once."""
    details = find_message(context.queue.partial(), message_id, group=group, max_calls=MAX_CALLS)
    if details.message is None:
        text = _("The arguments of %(id)s weren't found. Its result may have expired.")
        return make_result("not found", text, id=message_id)
    if not details.can_run_again:
        text = _("Message %(id)s is not a finished task.")
        return make_result("not a finished task", text, id=message_id)
    dedup_key = f"run-again:{message_id}:{request_id or new_id()}"
    result = make_result(
        "ok",
        _("Enqueued %(task)s again as %(id)s."),
        task=details.name,
        id=_enqueue(context.queue.name, details.message, details.group, dedup_key),
        original_id=message_id,
    )
    return context.record(result, message_id, count=1, groups=[details.group])


def _enqueue(queue: str, message: StoredMessage, group: str, dedup_key: str) -> str:
    handler = get_handler(message.topic)
    if not (handler and handler.enqueue_again and handler.check_arguments):
        raise InvalidArgument(_("The TASKS setting of this process has no groupqueue backend."))
    try:
        problem = handler.check_arguments(message.payload)
        if problem:
            raise InvalidArgument(_("The task can't be run again: %s") % problem)
        return handler.enqueue_again(queue, message, group, dedup_key)
    except (GroupQueueError, DatabaseError):
        raise
    except Exception as error:  # The project's rules and middleware can raise anything.
        log.exception("A task could not be enqueued again", extra={"message_id": message.id})
        # The error's text may quote hidden arguments.
        text = _("Enqueueing the task raised %s. The log has the details.")
        raise GroupQueueError(text % type(error).__name__) from error
