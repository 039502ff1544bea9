"""The group detail page: state, messages and actions."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

from django.utils.translation import gettext as _
from django.utils.translation import pgettext

from groupqueue import conf
from groupqueue.admin import formatting, payload_display
from groupqueue.admin.components import (
    Block,
    Column,
    Controls,
    DefinitionList,
    Notice,
    Row,
    Table,
    Text,
    numeric,
)
from groupqueue.admin.consequences import format_next_call
from groupqueue.admin.formatting import Cell
from groupqueue.admin.group_tables import held_reason_cell, state_cell
from groupqueue.admin.pages.audit_log import related_actions
from groupqueue.admin.pages.group_actions import action_buttons
from groupqueue.admin.pages.related_messages import incomplete_notice, related_tables
from groupqueue.admin.pagination import get_start, paginate
from groupqueue.admin.request_state import PageContext
from groupqueue.admin.tracebacks import traceback_blocks
from groupqueue.core import calls, json_output
from groupqueue.core.generated_groups import is_generated
from groupqueue.core.inspection.explanations import Explanation, decode_explanation
from groupqueue.core.inspection.inactive_message_finder import Query
from groupqueue.core.inspection.stored_messages import MessagePage, StoredMessage
from groupqueue.core.messages import SUBGROUP_SEPARATOR
from groupqueue.core.text_formatting import printable, truncate
from groupqueue.reports.glossary import REASONS
from groupqueue.reports.inactive_messages import RelatedMessages, find_related
from groupqueue.reports.next_message import find_next_message

MESSAGES_PER_PAGE = 20
MAX_LOOKUP_CALLS = 30
MAX_PAYLOAD_LENGTH = 20_000

_STYLES = {"halted": "error", "paused": "warning", "unhandled": "warning"}


def get_blocks(context: PageContext) -> list[Block]:
    """Return an explanation of the group's state, followed by its details and messages."""
    name = context.params["group"]
    context.titles.append(_("Group %s") % formatting.group(name).text)
    queue = context.queue
    start = get_start(context)
    explanation = queue.explain(name)
    page = queue.peek(name, start=start, limit=MESSAGES_PER_PAGE)
    related = _find_related(context)
    # The error to show is that of a concurrent group's halted message, or else the group's own.
    failing = _explain_halted_message(explanation, context) or explanation
    blocks: list[Block] = [
        Notice(text=_describe_state(explanation), style=_STYLES.get(explanation.state, "quiet"))
    ]
    if failing.group.last_error:
        error = formatting.long_text(failing.group.last_error)
        blocks.append(
            Notice(text=_("Last error: %s") % error.text, title=error.title, style="quiet")
        )
    following = find_next_message(explanation.group, page.messages, failing.group.head_id)
    next_call = format_next_call(following, context)
    buttons = list(action_buttons(explanation, failing.group, next_call, context))
    blocks.append(Controls(buttons=buttons, links=list(_links(explanation, context))))
    rows = list(_detail_rows(explanation, context.queue_name))
    blocks.append(DefinitionList(id="details", caption=_("Details"), rows=rows))
    if message := _find_halted_or_first(explanation, page, start):
        blocks.append(_payload_block(message, context))
    if failing.traceback:
        blocks += traceback_blocks(
            failing.traceback, failing.group.name, block_id="traceback", caption=_("Traceback")
        )
    blocks.append(_messages_table(page, start, context))
    blocks += related_tables(related, context)
    blocks += incomplete_notice(related, context)
    if not related.history and explanation.state == "empty":
        text = _("There is no record of finished messages, because the HISTORY setting is off.")
        blocks.append(Notice(text=text, style="quiet"))
    blocks.append(related_actions(name, context))
    return blocks


def _find_halted_or_first(
    explanation: Explanation, page: MessagePage, start: int
) -> StoredMessage | None:
    """Return the group's halted message, or else its first, if that message is on this page."""
    if explanation.halted_id:  # In a concurrent group, this may not be the first message.
        matches = (message for message in page.messages if message.id == explanation.halted_id)
        return next(matches, None)
    if start == 0 and page.messages:
        return page.messages[0]
    return None


def _payload_block(message: StoredMessage, context: PageContext) -> Text:
    payload, *_headers = payload_display.payload_blocks(message, context)
    caption = _("Payload of message …%s") % printable(message.id[-8:])
    if arguments := payload_display.arguments_block(message, context):
        payload = replace(arguments, id=payload.id)
        caption = _("Arguments of call …%s") % printable(message.id[-8:])
    return replace(payload, caption=caption, text=truncate(payload.text, MAX_PAYLOAD_LENGTH))


def _explain_halted_message(explanation: Explanation, context: PageContext) -> Explanation | None:
    """Return the details of a concurrent group's first halted message, or None if it has none.

    This takes a separate call, because the error is stored with the message, not with the group.
    """
    if not (explanation.group.halted and explanation.halted_id):
        return None
    group = context.params["group"]
    queue = context.queue
    subgroup = group + SUBGROUP_SEPARATOR.decode(errors="surrogateescape") + explanation.halted_id
    return queue.run(
        queue.shards.run_for_group(
            group, lambda prefix: calls.inspection.explain(prefix, subgroup, decode_explanation)
        )
    )


def _find_related(context: PageContext) -> RelatedMessages:
    query = Query(context.params["group"], MESSAGES_PER_PAGE, max_calls=MAX_LOOKUP_CALLS)
    return find_related(context.queue, query)


def get_json(context: PageContext) -> dict[str, Any]:
    """Return the group's details and first messages for the JSON view."""
    name = context.params["group"]
    explanation = context.queue.explain(name)
    page = context.queue.peek(name, limit=MESSAGES_PER_PAGE)
    return {
        "queue": context.queue_name,
        **json_output.explanation_to_dict(explanation),
        "related": _find_related(context).to_dict(),
        "traceback": explanation.traceback,
        "messages": [
            json_output.message_to_dict(message)
            | payload_display.get_visible_data(message, context)
            for message in page.messages
        ],
    }


def _describe_state(explanation: Explanation) -> str:
    view = explanation.group
    reason = explanation.reason
    if view.state == "halted" and view.held_reason in REASONS:
        reason = reason.replace(f"({view.held_reason})", f"({REASONS[view.held_reason]})")
    params = {
        "group": formatting.group(view.group).text,
        "state": state_cell(view).text,
        "reason": printable(reason),
    }
    if explanation.state == "empty":
        return _("Group %(group)s: %(reason)s") % params
    if explanation.state == "paused" and explanation.reason.startswith("paused"):
        # Avoid "is paused: paused by an operator".
        return _("Group %(group)s is %(reason)s") % params
    return _("Group %(group)s is %(state)s: %(reason)s") % params


def _detail_rows(explanation: Explanation, queue: str) -> Iterator[tuple[str, Cell]]:
    view = explanation.group
    if is_generated(view.group):
        yield _("Name for commands"), Cell(printable(view.group))
    yield pgettext("in a queue", "Messages"), formatting.count(view.depth)
    if explanation.shard is not None:
        yield _("Shard"), Cell(str(explanation.shard))
    if explanation.state != "empty":
        yield _("State"), state_cell(view)
        yield _("Tier"), Cell(str(view.tier))
        yield _("Deliveries of first message"), formatting.count(view.deliveries)
        if view.interruptions:
            yield _("Interruptions of first message"), formatting.count(view.interruptions)
        yield _("Failures of first message"), formatting.count(view.failures)
    if explanation.failed_at:
        yield _("Last failure"), formatting.timestamp(explanation.failed_at)
    # While leased, due_at is when the lease expires, or when a full group is checked again.
    # A topic's pause has no end time.
    is_busy = view.state == "leased" or view.in_flight >= view.width > 0
    if view.due_at and not is_busy and not view.paused_topic:
        label = _("Waiting for a worker since") if view.state == "due" else _("Waiting until")
        yield label, formatting.timestamp(view.due_at)
    if explanation.leased_since:
        yield _("Running since"), formatting.timestamp(explanation.leased_since)
        host = explanation.holder.get("host")
        pid = explanation.holder.get("pid")
        process = " ".join(part for part in (host, pid) if part)
        yield _("Worker"), formatting.plain(process or view.holder)
    if view.held_since:
        label = _("Halted since") if view.state == "halted" else _("Paused since")
        yield label, formatting.timestamp(view.held_since)
        yield _("Reason"), held_reason_cell(view)
    configured = conf.get_config(queue).rates.group
    default_rate = configured.text if configured else ""
    rate = view.rate or default_rate
    if rate:
        yield _("Rate"), formatting.plain(rate)
    if view.width:
        yield _("In flight"), Cell(f"{view.in_flight} / {view.width}")


def _messages_table(page: MessagePage, start: int, context: PageContext) -> Table:
    table = Table(
        id="messages",
        caption=_("Messages in delivery order"),
        columns=(
            Column(_("Call")),
            numeric(_("Position")),
            Column(_("Id")),
            Column(_("Published")),
            numeric(_("Bytes")),
        ),
        rows=[
            _message_row(position, message, context)
            for position, message in enumerate(page.messages, start + 1)
        ],
        note=_("Total messages: %(count)s.") % {"count": formatting.format_number(page.depth)},
        empty=_("The group has no messages."),
    )
    return paginate(table, context, "group", size=MESSAGES_PER_PAGE, total=page.depth)


def _message_row(position: int, message: StoredMessage, context: PageContext) -> Row:
    message_id = context.message_cell(message.id, context.params["group"])
    cells = (
        Cell(formatting.format_number(position), style="number"),
        message_id,
        formatting.timestamp(message.published_at),
        formatting.count(message.size_bytes),
    )
    return Row(payload_display.call_cell(message, context, link=message_id.link), cells)


def _links(explanation: Explanation, context: PageContext) -> Iterator[Cell]:
    if context.permissions.edit_payloads and explanation.halted_id:
        url = context.url("edit", group=explanation.group.group, message=explanation.halted_id)
        yield Cell(_("Edit payload"), link=url)
