"""The action that runs a finished task again."""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from django.db import Error as DatabaseError
from django.utils.translation import gettext as _

from groupqueue import conf
from groupqueue.actions.base import ActionContext, ActionResult, make_result
from groupqueue.common.command_lines import format_short_command
from groupqueue.core.identifiers import new_id
from groupqueue.core.inspection.dead_letter_reader import make_ref
from groupqueue.core.inspection.dead_letters import DeadLetter, DeadLetterFilter
from groupqueue.core.inspection.inactive_message_finder import Query, look_up
from groupqueue.core.inspection.message_status import read_statuses
from groupqueue.core.inspection.stored_messages import StoredMessage
from groupqueue.core.operations.dead_steps import MAX_CHECKED, DeadSteps
from groupqueue.exceptions import GroupQueueError, InvalidArgument
from groupqueue.handlers import get_handler
from groupqueue.queues import Queue
from groupqueue.queues.unsent_messages import try_to_send
from groupqueue.reports import later_steps
from groupqueue.reports.message_details import MessageDetails, find_message
from groupqueue.reports.message_details.base import has_expired

log = logging.getLogger("groupqueue")

MAX_CALLS = 10
MAX_FOLLOWERS = 200


def run_again(
    context: ActionContext,
    message_id: str,
    *,
    group: str = "",
    request_id: str = "",
    keeps_letter: bool = False,
) -> ActionResult:
    """Enqueue a finished task as a new call. Repeating a `request_id` enqueues it only once.

    A dead letter is redriven instead, or replaced if it has expired, so that it can't run twice.
    Scripts delete it themselves, so the command passes `keeps_letter`.
    """
    details = find_message(context.queue.partial(), message_id, group=group, max_calls=MAX_CALLS)
    if details.message is None:
        text = _("The arguments of %(id)s weren't found. Its result may have expired.")
        return make_result("not found", text, id=message_id)
    if not details.can_run_again:
        text = _("Message %(id)s is not a finished task.")
        return make_result("not a finished task", text, id=message_id)
    letter = _find_dead_letter(context.queue, details)
    if letter and not keeps_letter and not has_expired(letter.message):
        if not context.queue.redrive(DeadLetterFilter(entries=[letter.entry])):
            return make_result("not found", _("The dead letter of %(id)s is gone."), id=message_id)
        text = _("Redrove the dead letter of %(task)s, %(id)s.")
        call_id = message_id
    else:
        text = _("Enqueued %(task)s again as %(id)s.")
        dedup_key = f"run-again:{message_id}:{request_id or new_id()}"
        enqueue = partial(_enqueue, context.queue.name, details.message, details.group, dedup_key)
        if letter and not keeps_letter:
            call_id = _replace(context.queue, letter, enqueue)
        else:
            call_id = enqueue()
    result = make_result("ok", text, task=details.name, id=call_id, original_id=message_id)
    if letter and context.queue.dead_letters(DeadLetterFilter(entries=[letter.entry])).letters:
        warning = _(
            "Its dead letter remains. Once the new call has succeeded, delete it with `%s`, so"
            " that the task isn't repeated."
        )
        command = format_short_command(context.queue.name, "drop", letter.entry)
        sentences = (warning % command, _advise_on_followers(context.queue, letter))
        result = result.with_warning(" ".join(filter(None, sentences)))
    return context.record(result, message_id, count=1, groups=[details.group])


def _advise_on_followers(queue: Queue, letter: DeadLetter) -> str:
    selection = DeadLetterFilter(entries=[letter.entry])
    with suppress(GroupQueueError):  # The new call will run, so the action has succeeded.
        steps = later_steps.read_steps(queue, selection, max_scanned=MAX_CHECKED, only_waiting=True)
        if steps.find_waiting():
            return _("Then redrive its later steps, with the command that `drop` prints.")
    return ""


def _replace(queue: Queue, letter: DeadLetter, enqueue: Callable[[], str]) -> str:
    """Enqueue a new call for an expired dead letter, and move that letter's followers behind it.

    If they can't be moved, the dead letter stays, because nothing else would hold them back.
    """
    group = letter.group
    query = Query(group, limit=MAX_FOLLOWERS, sources=["dead"])
    matches = queue.run(look_up(queue.shards, conf.get_config(queue.name).codec, None, query))
    letters = {other.entry: other for other in matches.dead_letters if other.entry != letter.entry}
    refs = list(map(make_ref, letters.values()))
    steps = DeadSteps([make_ref(letter), *refs], [letter.entry], is_complete=not matches.incomplete)
    followers = [ref.entry for ref in steps.find_waiting()]
    entries = [entry for entry in followers if not has_expired(letters[entry].message)]
    passes_other_step = DeadSteps(refs, entries, is_complete=steps.is_complete).find_held(now_ms=0)
    has_gaps = matches.incomplete or passes_other_step or 0 < len(entries) < len(followers)
    if has_gaps:
        return enqueue()
    # The new call mustn't fail before its followers have arrived.
    owns_pause = bool(entries) and queue.pause(group, "its failed step is being run again")
    try:
        call_id = enqueue()
        # The new call will run, so an error mustn't make the operator enqueue another.
        with suppress(GroupQueueError):
            if entries and not _send(queue, group, call_id):
                return call_id
            for entry in entries:  # A single redrive would order them by their last failures.
                queue.redrive(DeadLetterFilter(entries=[entry]), to_tail=True)
            queue.drop(DeadLetterFilter(entries=[letter.entry]))
        return call_id
    finally:
        if owns_pause:
            queue.resume(group)


def _send(queue: Queue, group: str, call_id: str) -> bool:
    """Try to send a call, and return whether it's in its group. An open transaction delays it."""
    try_to_send(queue.name, call_id)
    read = partial(read_statuses, messages=[(group, call_id)])
    [status] = queue.run(queue.shards.run_for_group(group, read))
    return not status.is_missing


def _find_dead_letter(queue: Queue, details: MessageDetails) -> DeadLetter | None:
    """Return a task's dead letter, even if it is too old for `find_message`."""
    if details.dead_letter or details.state not in ("dead", "unknown"):
        return details.dead_letter
    query = Query(details.id, limit=1, is_search=True, sources=["dead"], group=details.group)
    matches = queue.run(look_up(queue.shards, conf.get_config(queue.name).codec, None, query))
    return next((found for found in matches.dead_letters if found.message.id == details.id), None)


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
