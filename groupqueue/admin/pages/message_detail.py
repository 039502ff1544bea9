"""The page of one message, in any state."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import cache, partial
from itertools import chain
from urllib.parse import quote

from django.http import Http404
from django.utils.translation import gettext as _

from groupqueue.admin import formatting, group_tables, payload_display
from groupqueue.admin.components import (
    Block,
    Button,
    Column,
    Controls,
    DefinitionList,
    Field,
    Filter,
    Notice,
    Row,
    Table,
    Text,
    numeric,
)
from groupqueue.admin.consequences import with_effect
from groupqueue.admin.formatting import Cell
from groupqueue.admin.pages import audit_log, dead_letters, outbox, scheduled
from groupqueue.admin.pages.related_messages import history_table
from groupqueue.admin.pages.task_options import describe_limit
from groupqueue.admin.request_state import PageContext
from groupqueue.admin.tracebacks import traceback_blocks
from groupqueue.core.display_names import TASK_TOPICS
from groupqueue.core.identifiers import is_message_id
from groupqueue.core.inspection.dead_letter_errors import find_followers
from groupqueue.core.inspection.dead_letter_reader import make_ref
from groupqueue.core.inspection.dead_letters import DeadLetter
from groupqueue.core.inspection.inactive_message_finder import Matches
from groupqueue.core.inspection.snapshot import GroupView
from groupqueue.core.json_output import json_or_repr
from groupqueue.core.operations.dead_steps import DeadSteps
from groupqueue.core.text_formatting import printable
from groupqueue.exceptions import InvalidArgument, ServerUnavailable
from groupqueue.reports import effects
from groupqueue.reports.effects import Effect, GroupEffects
from groupqueue.reports.glossary import REASONS
from groupqueue.reports.message_details import (
    MessageDetails,
    describe_message,
    find_message,
    get_visible_result,
)
from groupqueue.reports.message_details.base import TaskAttempt

MAX_CALLS = 30


def get_blocks(context: PageContext) -> list[Block]:
    """Return a message's state, actions, arguments, outcome and attempts."""
    details = _find_message(context)
    if details.name:
        context.titles.append(_get_title(details, context))
    failure = details.failure
    blocks: list[Block] = [state_notice(details, context)]
    if failure.error:
        blocks.append(Notice(text=_("Last error: %s") % printable(failure.error), style="quiet"))
    if not details.is_complete and not details.group:
        blocks.append(_group_search_form(details, context))
    buttons = _buttons(details, context)
    links = list(_links(details, context))
    if buttons or links:
        blocks.append(Controls(buttons=buttons, links=links))
    raw = payload_display.payload_blocks(details.message, context) if details.message else []
    arguments = details.message and payload_display.arguments_block(details.message, context)
    blocks += [arguments] if arguments else raw
    blocks += _outcome_blocks(details, context)
    if details.id:
        rows = list(_detail_rows(details, context))
        blocks.append(DefinitionList(id="details", caption=_("Details"), rows=rows))
    if details.history and details.history.entries:
        blocks.append(history_table(details.history, context))
    if is_message_id(details.id):
        log = audit_log.related_actions(details.id, context, is_message=True)
        if isinstance(log, Notice) or log.rows:
            blocks.append(log)
    if arguments:
        blocks += (replace(block, is_closed=True) for block in raw)
    return blocks


def state_notice(details: MessageDetails, context: PageContext) -> Notice:
    """Return a notice that explains a message's state."""
    text, style = {
        "waiting": (_("%s is waiting."), "quiet"),
        "running": (_("%s is running."), "quiet"),
        "retrying": (_("%s failed and will be retried."), "warning"),
        "halted": (_("%s failed and is halted."), "error"),
        "scheduled": (_("%s is scheduled."), "quiet"),
        "dead": (_("%s failed and was dead-lettered."), "error"),
        "outbox": (_("%s is waiting in the outbox."), "quiet"),
        "rejected": (_("%s was rejected by the queue, and is still in the outbox."), "error"),
        "kept": (_("%s is kept in the database."), "warning"),
        "handled": (_("%s succeeded."), "success"),
        "declined": (_("%s was declined: it raised an expected error."), "quiet"),
        "superseded": (_("%s was superseded by a newer one."), "quiet"),
        "duplicate": (_("%s was dropped as a duplicate."), "quiet"),
        "expired": (_("%s expired."), "warning"),
        "cancelled": (_("%s was cancelled."), "quiet"),
        "unknown": (_("%s is in an unknown state."), "warning"),
    }[details.state]
    if details.dead_letter and details.dead_letter.reason in ("skipped", "group"):
        text = _("%s was dead-lettered.")  # It may never have run.
    if details.state == "unknown" and details.can_run_again:  # It was deleted, or has expired.
        text = _("%s was removed from the queue.")
    if details.asked_to_stop_at and details.state == "running":
        text = _("%s was asked to stop, and is still running.")
        style = "warning"
    text %= _("The task") if _get_topic(details) in TASK_TOPICS else _("The message")
    reason = printable(_explain_state(details, context))
    return Notice(text=text, details=[reason] if reason else [], style=style)


def _explain_state(details: MessageDetails, context: PageContext) -> str:
    if details.dead_letter:
        return _describe_reason(details.dead_letter.reason)
    is_cancelled = details.asked_to_stop_at or details.state == "cancelled"
    if details.explanation and details.location and not is_cancelled:
        view = details.explanation.group
        if details.state == "halted":
            return _describe_reason(view.held_reason)
        limit = describe_limit(view)
        if details.state == "waiting" and limit and not details.explanation.stopped_since:
            ahead = _("Calls ahead of it: %s.") % formatting.format_number(details.location.ahead)
            return f"{limit} {ahead}"
    return describe_message(context.queue, details)


def _describe_reason(code: str) -> str:
    return _("Reason: %s.") % REASONS.get(code, code)


def _get_topic(details: MessageDetails) -> str:
    if details.message:
        return details.message.topic
    return details.history.entries[0].topic if details.history and details.history.entries else ""


def _get_title(details: MessageDetails, context: PageContext) -> str:
    if details.message and details.is_task:
        return payload_display.call_cell(details.message, context).text
    return payload_display.bare_call_cell(_get_topic(details), details.name, context).text


def _find_message(context: PageContext) -> MessageDetails:
    """Find the requested message by its id or, on the "letter" page, by its dead letter's entry."""
    message_id = context.params.get("id", "")
    group = context.params.get("group", "")
    entry = context.params.get("entry", "")
    try:
        return find_message(
            context.queue, message_id.strip(), group=group, entry=entry, max_calls=MAX_CALLS
        )
    except InvalidArgument as error:
        if message_id:
            raise  # The page shows the error as a notice.
        raise Http404(str(error)) from error


def _group_search_form(details: MessageDetails, context: PageContext) -> Filter:
    """Return a form that narrows an incomplete search for the message to one group."""
    fields = [
        Field(name="id", label=_("Id"), value=details.id),
        Field(name="group", label=_("Group")),
    ]
    url = context.url("message", id=details.id)
    return Filter(fields=fields, label=_("Search in group"), clear_url=url)


def _detail_rows(details: MessageDetails, context: PageContext) -> Iterator[tuple[str, Cell]]:
    yield _("Id"), formatting.message_id(details.id)
    if details.group not in ("", details.id):  # An ungrouped message's group is named after its id.
        yield _("Group"), context.group_cell(details.group, details.id)
    if details.name:
        label = _("Task") if _get_topic(details) in TASK_TOPICS else _("Topic")
        yield label, context.topic_cell(details.name)
    if details.message:
        yield _("Published"), formatting.timestamp(details.message.published_at)
    if details.asked_to_stop_at:
        yield _("Asked to stop"), formatting.timestamp(details.asked_to_stop_at)
    if progress := details.progress:
        # The task writes this text, so it may contain payload data.
        text = progress.text if context.permissions.see_payloads else ""
        yield _("Progress"), formatting.progress(progress.done, progress.total, text)
    if details.attempts:
        yield _("Deliveries"), formatting.count(details.attempts.deliveries)
        yield _("Failures"), formatting.count(details.attempts.failures)
    if head := details.head:
        if head.failed_at:
            yield _("Last failure"), formatting.timestamp(head.failed_at)
        if head.leased_since:
            yield _("Running since"), formatting.timestamp(head.leased_since)
            link = context.url("workers", worker=head.group.holder)
            yield _("Worker"), formatting.identifier(head.group.holder, link=link)
        elif head.state == "parked" and head.group.due_at and not head.group.paused_topic:
            # Paused topics are excluded because a pause has no end time.
            label = _("Waiting for a turn since") if head.group._awaits_turn else _("Next attempt")
            yield label, formatting.timestamp(head.group.due_at)
    if letter := details.dead_letter:
        yield _("Dead-lettered"), formatting.timestamp(letter.died_at)
        if letter.first_died_at:
            yield _("Redriven"), formatting.count(letter.redriven)
            yield _("First dead-lettered"), formatting.timestamp(letter.first_died_at)


def _outcome_blocks(details: MessageDetails, context: PageContext) -> Iterator[Block]:
    """Yield the return value or the error, followed by a task's attempts."""
    if details.task_result:
        yield _result_block(details, context)
    attempts = details.task_attempts
    traceback = details.failure.traceback
    has_last_attempt_failed = bool(attempts and attempts[-1].traceback)
    if traceback and not has_last_attempt_failed:
        caption = _("Traceback")
        yield from traceback_blocks(traceback, details.name, block_id="traceback", caption=caption)
    if attempts:
        yield from _attempt_blocks(details)


def _result_block(details: MessageDetails, context: PageContext) -> Text:
    """Return a task's result, if both SHOW_PAYLOADS and the user's permissions allow it."""
    result = get_visible_result(context.queue_name, details)
    if result and context.permissions.see_payloads:
        text = payload_display.format_json(json_or_repr(result.payload))
    else:
        text = _("The return value is hidden.")
    return Text(id="result", caption=_("Return value"), text=text)


def _attempt_blocks(details: MessageDetails) -> list[Block]:
    """Return the last attempt's traceback, a table of the attempts, and the other tracebacks."""
    attempts = details.task_attempts
    durations = _get_durations(details)
    rows = []
    tracebacks: dict[str, list[Text]] = {}  # Attempts with the same traceback share its blocks.
    for number, attempt in reversed(list(enumerate(attempts, 1))):
        text = attempt.traceback
        if text and text not in tracebacks:
            caption = _("Traceback of attempt %d") % number
            block_id = f"traceback-{number}"
            tracebacks[text] = traceback_blocks(
                text, details.name, block_id=block_id, caption=caption
            )
        traceback_link = f"#{tracebacks[text][0].id}" if text else ""
        is_current = details.state == "running" and number == len(attempts)
        seconds = durations.get(attempt, 0)
        rows.append(_attempt_row(number, attempt, seconds, traceback_link, is_current=is_current))
    columns = (
        numeric(_("Attempt")),
        Column(_("Started")),
        numeric(_("Duration")),
        Column(_("Worker")),
        Column(_("Outcome")),
        Column(_("Exception")),
    )
    table = Table(id="attempts", caption=_("Attempts, newest first"), columns=columns, rows=rows)
    last = tracebacks.pop(attempts[-1].traceback, [])
    return [*last, table, *chain.from_iterable(tracebacks.values())]


def _get_durations(details: MessageDetails) -> dict[TaskAttempt, float]:
    """Return the seconds that each finished attempt took.

    An attempt's own times include the worker's overhead. If the history has the duration of the
    call itself, use that, because the rest of the admin does.
    """
    durations = {}
    entries = details.history.entries if details.history else ()
    # A task has several entries if it was redriven.
    calls = [entry for entry in entries if entry.duration_seconds is not None]
    for attempt in reversed(details.task_attempts):
        if not (attempt.started_at and attempt.ended_at):
            continue
        seconds = (attempt.ended_at - attempt.started_at).total_seconds()
        if calls and calls[0].finished_at >= attempt.started_at:  # This attempt made the entry.
            seconds = calls.pop(0).duration_seconds or 0
        durations[attempt] = seconds
    return durations


def _attempt_row(
    number: int, attempt: TaskAttempt, seconds: float, traceback_link: str, *, is_current: bool
) -> Row:
    outcomes = {
        "succeeded": _("succeeded"),
        "declined": _("declined"),
        "cancelled": _("cancelled"),
        "failed": _("failed"),
        "": _("running") if is_current else _("not recorded"),
    }
    _module, _dot, class_name = attempt.exception.rpartition(".")
    exception = formatting.plain(class_name)
    cells = (
        formatting.optional_timestamp(attempt.started_at),
        formatting.optional_duration(seconds),
        formatting.plain(attempt.worker),
        Cell(outcomes[attempt.outcome]),
        replace(exception, title=printable(attempt.exception), link=traceback_link),
    )
    return Row(Cell(str(number), style="number"), cells)


def _links(details: MessageDetails, context: PageContext) -> Iterator[Cell]:
    if "edit" in details.actions and context.permissions.edit_payloads:
        url = context.url("edit", group=details.group, message=details.id)
        yield Cell(_("Edit payload"), link=url)
    if details.replaced_by:
        yield Cell(_("Show that task"), link=context.url("message", id=details.replaced_by))
    if details.state == "unknown":
        yield Cell(_("Search all queues"), link=context.url("find", text=details.id))


def _buttons(details: MessageDetails, context: PageContext) -> list[Button]:
    """Return the permitted buttons that apply in the message's state. They return to this page."""
    buttons = list(_permitted_buttons(details, context))
    if not details.id.isalnum():  # A URL may not preserve a corrupt id, so don't return here.
        return buttons
    back = {
        "back": "message",
        "back_id": details.id,
        "back_group": quote(details.group, errors="replace"),
    }
    return [replace(button, hidden={**button.hidden, **back}) for button in buttons]


def _permitted_buttons(details: MessageDetails, context: PageContext) -> Iterator[Button]:
    """Yield the buttons that apply in the message's state, and that the user may use."""
    actions = details.actions
    queue = context.queue
    call = payload_display.call_cell(details.message, context).text if details.message else ""
    read_removal = cache(partial(_read_removal, details, context))
    if details.head and context.permissions.act:
        view = details.head.group
        if "retry" in actions:
            effect = GroupEffects(queue, details.group, is_exact=context.is_review).start()
            yield with_effect(group_tables.retry_button(view, {}), effect, context)
        if "release" in actions:
            effect = GroupEffects(queue, details.group, is_exact=context.is_review).release()
            yield with_effect(_release_button(details, view), effect, context)
        if "skip" in actions:
            skip = replace(group_tables.skip_button(view, call), label=_("Skip"))
            yield with_effect(skip, read_removal(), context)
    if details.scheduled and "reschedule" in actions and context.permissions.act:
        effect = effects.read_arrival(queue, details, is_exact=context.is_review)
        yield from scheduled.reschedule_buttons(details.scheduled, call, effect, context)
    if "cancel" in actions and context.permissions.act_in_bulk:
        is_running = details.state == "running"
        yield scheduled.cancel_button(
            details.id, details.group, call, read_removal(), context, is_running=is_running
        )
    if details.row and "outbox-retry" in actions:
        yield from outbox.row_buttons([details.row], context, call)
    if details.dead_letter and context.permissions.act_in_bulk and not queue.skipped:
        letter = details.dead_letter
        matches = effects.find_inactive(queue, letter.group, letter.message.id)
        if "run-again" not in actions:
            yield _redrive_button(letter, matches, context)
        steps = _get_steps([letter], matches)
        drop = dead_letters.drop_button({"entry": letter.entry}, 1, [letter], steps, context)
        yield replace(drop, label=_("Delete"), description=_("Delete %s") % call)
    if "run-again" in actions and context.permissions.act_in_bulk:
        effect = effects.read_arrival(queue, details, is_exact=context.is_review)
        yield with_effect(_run_again_button(details, call), effect, context)


def _read_removal(details: MessageDetails, context: PageContext) -> Effect:
    try:
        return effects.read_removal(context.queue, details, is_exact=context.is_review)
    except ServerUnavailable:  # An outbox row can be shown without Redis.
        return Effect(kind="removal")


def _redrive_button(letter: DeadLetter, matches: Matches | None, context: PageContext) -> Button:
    """Return the button that redrives a dead letter, and those that were set aside behind it."""
    letters = [letter, *find_followers([letter], matches.dead_letters if matches else ())]
    steps = _get_steps(letters, matches)
    if len(letters) > 1:  # The user hasn't picked the followers, so they mustn't pass a failure.
        wanted = dead_letters.select_entries(letters)
        return dead_letters.redrive_button(wanted, len(letters), letters, steps, context)
    button = dead_letters.redrive_selected_button(letters, steps, context)
    return replace(button, label=_("Redrive"))


def _get_steps(selected: Sequence[DeadLetter], matches: Matches | None) -> DeadSteps:
    """Return some dead letters of one group, along with the others that a search has found."""
    related = matches.dead_letters if matches else ()
    refs = {letter.entry: make_ref(letter) for letter in (*related, *selected)}
    is_complete = matches is not None and "dead" not in matches.incomplete
    return DeadSteps(refs.values(), {letter.entry for letter in selected}, is_complete=is_complete)


def _release_button(details: MessageDetails, group: GroupView) -> Button:
    button = group_tables.release_button(group, {})
    if not details.asked_to_stop_at:
        return button
    confirmation = _(
        "The task will be recorded as cancelled. Its code keeps running until it ends, times out or"
        " its worker is restarted."
    )
    return replace(button, confirmation=confirmation)


def _run_again_button(details: MessageDetails, call: str) -> Button:
    confirmation = _(
        "It will be enqueued as a new call, so its effects, such as sending an email or charging a"
        " card, will happen again."
    )
    if details.dead_letter:
        confirmation = _(
            "This call has expired, so a new one will replace its dead letter. Steps that were set"
            " aside behind it will wait for the new call."
        )
    return Button(
        action="run-again",
        label=_("Run again"),
        description=_("Run %s again") % call,
        confirmation=confirmation,
        fields=[group_tables.reason_field()],
        hidden={"id": details.id},
    )
