"""The page of one message, in any state."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from urllib.parse import quote

from django.http import Http404
from django.utils.translation import gettext as _

from groupqueue.actions.message_details import (
    MessageDetails,
    describe_message,
    find_message,
    get_visible_result,
)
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
from groupqueue.admin.formatting import Cell
from groupqueue.admin.pages import dead_letters, outbox, scheduled
from groupqueue.admin.pages.related_messages import history_table
from groupqueue.admin.request_state import PageContext
from groupqueue.core.identifiers import new_id
from groupqueue.core.json_output import json_or_repr
from groupqueue.core.text_formatting import printable
from groupqueue.exceptions import InvalidArgument

MAX_CALLS = 3


def get_blocks(context: PageContext) -> list[Block]:
    """Return a message's state, actions, payload, attempts and errors."""
    message_id, group, entry = (context.params.get(name, "") for name in ("id", "group", "entry"))
    try:
        details = find_message(
            context.queue, message_id.strip(), group=group, entry=entry, max_calls=MAX_CALLS
        )
    except InvalidArgument as error:
        if message_id:
            raise
        raise Http404(str(error)) from error
    last_error, traceback = details.failure
    blocks: list[Block] = [state_notice(details, context)]
    if last_error:
        blocks.append(Notice(text=_("Last error: %s") % printable(last_error), style="quiet"))
    if not (details.is_complete or details.group):
        fields = [
            Field(name="id", label=_("Id"), value=details.id),
            Field(name="group", label=_("Group")),
        ]
        url = context.url("message", id=details.id)
        blocks.append(Filter(fields=fields, label=_("Search in group"), clear_url=url))
    back = {
        "back": "message",
        "back_id": details.id,
        "back_group": quote(details.group, errors="replace"),
    }
    buttons = [
        replace(button, hidden={**button.hidden, **back}) if details.id.isalnum() else button
        for button in _buttons(details, context)
        if button.action in details.actions
    ]
    if (links := list(_links(details, context))) or buttons:
        blocks.append(Controls(buttons=buttons, links=links))
    if details.id:
        rows = list(_detail_rows(details, context))
        blocks.append(DefinitionList(id="details", caption=_("Details"), rows=rows))
    if details.message:
        blocks += payload_display.payload_blocks(details.message, context)
    blocks += _task_blocks(details, context)
    if traceback and not any(attempt.traceback for attempt in details.task_attempts[-1:]):
        text = formatting.escape_lines(traceback)
        blocks.append(Text(id="traceback", caption=_("Traceback"), text=text))
    if details.history and details.history.entries:
        blocks.append(history_table(details.history, context))
    return blocks


def state_notice(details: MessageDetails, context: PageContext) -> Notice:
    """Return a notice that explains a message's state."""
    text, style = {
        "waiting": (_("The message is waiting to be delivered."), "quiet"),
        "running": (_("The message is being handled."), "quiet"),
        "retrying": (_("The message failed and will be retried."), "warning"),
        "halted": (_("The message failed and is halted."), "error"),
        "scheduled": (_("The message is scheduled."), "quiet"),
        "dead": (_("The message was dead-lettered."), "error"),
        "outbox": (_("The message is waiting in the outbox."), "quiet"),
        "rejected": (_("The queue rejected the message, which is still in the outbox."), "error"),
        "kept": (_("The message is kept in the database."), "warning"),
        "handled": (_("The message was handled."), "success"),
        "superseded": (_("The message was superseded by a newer one."), "quiet"),
        "duplicate": (_("The message was dropped as a duplicate."), "quiet"),
        "expired": (_("The message expired."), "warning"),
        "cancelled": (_("The message was cancelled."), "quiet"),
        "unknown": (_("The message's state is unknown."), "warning"),
    }[details.state]
    reason = printable(describe_message(context.queue, details))
    return Notice(text=text, details=[reason] if reason else [], style=style)


def _detail_rows(details: MessageDetails, context: PageContext) -> Iterator[tuple[str, Cell]]:
    yield _("Id"), formatting.message_id(details.id)
    if details.group not in ("", details.id):
        yield _("Group"), context.group_cell(details.group, details.id)
    if details.name:
        yield _("Topic"), context.topic_cell(details.name)
    if details.message:
        yield _("Published"), formatting.timestamp(details.message.published_at)
    if progress := details.progress:
        text = progress.text if context.permissions.see_payloads else ""
        yield _("Progress"), formatting.progress(progress.done, progress.total, text)
    if details.attempts:
        yield _("Deliveries"), formatting.count(details.attempts[0])
        yield _("Failures"), formatting.count(details.attempts[1])
    if head := details.head:
        if head.failed_at:
            yield _("Last failure"), formatting.timestamp(head.failed_at)
        if head.leased_since:
            yield _("Running since"), formatting.timestamp(head.leased_since)
            link = context.url("workers", worker=head.group.holder)
            yield _("Worker"), formatting.identifier(head.group.holder, link=link)
        elif head.state == "parked" and head.group.due_at and not head.group.paused_topic:
            yield _("Next attempt"), formatting.timestamp(head.group.due_at)
    if letter := details.dead_letter:
        yield _("Dead-lettered"), formatting.timestamp(letter.died_at)
        if letter.first_died_at:
            yield _("Redriven"), formatting.count(letter.redriven)
            yield _("First dead-lettered"), formatting.timestamp(letter.first_died_at)


def _task_blocks(details: MessageDetails, context: PageContext) -> Iterator[Block]:
    """Yield a task's result, its attempts and their distinct tracebacks."""
    if details.task_result:
        text, result = _("The result is hidden."), get_visible_result(context.queue_name, details)
        if result and context.permissions.see_payloads:
            text = payload_display.format_json(json_or_repr(result.payload))
        yield Text(id="result", caption=_("Result"), text=text)
    outcomes = {"succeeded": _("succeeded"), "failed": _("failed"), "": _("not recorded")}
    rows, tracebacks = [], dict[str, Text]()
    for number, attempt in reversed(list(enumerate(details.task_attempts, 1))):
        exception = replace(
            formatting.plain(attempt.exception.rpartition(".")[2]),
            title=printable(attempt.exception),
        )
        if text := formatting.escape_lines(attempt.traceback):
            caption = _("Traceback of attempt %d") % number
            block = Text(id=f"traceback-{number}", caption=caption, text=text)
            exception = replace(exception, link=f"#{tracebacks.setdefault(text, block).id}")
        start, end = attempt.started_at, attempt.ended_at
        cells = (
            formatting.optional_timestamp(start),
            formatting.optional_duration((end - start).total_seconds() if start and end else 0),
            formatting.plain(attempt.worker),
            Cell(outcomes[attempt.outcome]),
            exception,
        )
        rows.append(Row(Cell(str(number), style="number"), cells))
    if rows:
        columns = (
            *(numeric(_("Attempt")), Column(_("Started")), numeric(_("Duration"))),
            *map(Column, (_("Worker"), _("Outcome"), _("Exception"))),
        )
        yield Table(id="attempts", caption=_("Attempts, newest first"), columns=columns, rows=rows)
    yield from tracebacks.values()


def _links(details: MessageDetails, context: PageContext) -> Iterator[Cell]:
    if "edit" in details.actions and context.permissions.edit_payloads:
        url = context.url("edit", group=details.group, message=details.id)
        yield Cell(_("Edit payload"), link=url)
    if details.replaced_by:
        yield Cell(_("Show that task"), link=context.url("message", id=details.replaced_by))
    if details.state == "unknown":
        yield Cell(_("Search all queues"), link=context.url("find", text=details.id))


def _buttons(details: MessageDetails, context: PageContext) -> Iterator[Button]:
    if details.head and context.permissions.act:
        yield group_tables.retry_button(details.group, {})
        yield group_tables.release_button(details.head.group, {})
        yield replace(group_tables.skip_button(details.head.group), label=_("Skip"))
    if details.scheduled:
        yield from scheduled.message_buttons(details.scheduled, context)
    elif context.permissions.act_in_bulk:
        is_running = details.state == "running"
        yield scheduled.cancel_button(details.id, details.group, context, is_running=is_running)
    if details.row:
        yield from outbox.row_buttons([details.row], context)
    if details.dead_letter and context.permissions.act_in_bulk and not context.queue.skipped:
        redrive, drop = dead_letters.job_buttons({"entry": details.dead_letter.entry}, 1)
        yield replace(redrive, label=_("Redrive"))
        yield replace(drop, label=_("Delete"))
    if context.permissions.act_in_bulk:
        yield _run_again_button(details)


def _run_again_button(details: MessageDetails) -> Button:
    confirmation = _(
        "The task will be enqueued with the same arguments and a new id. Its effects, such as"
        " sending an email or charging a card, will happen again."
    )
    if details.dead_letter:
        confirmation += " " + _("Its dead letter is kept. To retry that instead, choose Redrive.")
    return Button(
        action="run-again",
        label=_("Run again"),
        description=_("Run %s again") % printable(details.name),
        confirmation=confirmation,
        fields=[group_tables.reason_field()],
        hidden={"id": details.id, "request": new_id()},
    )
