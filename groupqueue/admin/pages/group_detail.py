"""The group detail page: state, messages and actions."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any
from urllib.parse import quote

from django.utils.translation import gettext as _
from django.utils.translation import pgettext

from groupqueue import conf
from groupqueue.actions.inactive_messages import RelatedMessages, find_related
from groupqueue.admin import formatting, payload_display
from groupqueue.admin.components import (
    Block,
    Button,
    Column,
    Controls,
    DefinitionList,
    Field,
    Notice,
    Row,
    Table,
    Text,
    numeric,
)
from groupqueue.admin.formatting import Cell
from groupqueue.admin.group_tables import (
    group_buttons,
    reason_field,
    release_button,
    retry_button,
    state_cell,
)
from groupqueue.admin.pages.audit_log import actions_table
from groupqueue.admin.pages.related_messages import incomplete_notice, related_tables
from groupqueue.admin.pagination import get_start, paginate
from groupqueue.admin.request_state import PageContext
from groupqueue.core import calls, json_output
from groupqueue.core.inspection.explanations import Explanation, decode_explanation
from groupqueue.core.inspection.inactive_message_search import Query
from groupqueue.core.inspection.snapshot import GroupView
from groupqueue.core.inspection.stored_messages import MessagePage
from groupqueue.core.messages import SUBGROUP_SEPARATOR
from groupqueue.core.operations.groups import count_purgeable
from groupqueue.core.text_formatting import printable, truncate
from groupqueue.exceptions import ServerUnavailable

MESSAGES_PER_PAGE = 20
MAX_ACTIONS = 10
MAX_LOOKUP_CALLS = 4
MAX_PAYLOAD_LENGTH = 20_000


def get_blocks(context: PageContext) -> list[Block]:
    """Return an explanation of the group's state, followed by its details and messages."""
    name, queue = context.params["group"], context.queue
    start = get_start(context)
    explanation = queue.explain(name)
    page = queue.peek(name, start=start, limit=MESSAGES_PER_PAGE)
    related = _find_related(context)
    failing = _explain_halted_message(explanation, context) or explanation
    blocks: list[Block] = [
        Notice(text=_describe_state(explanation), style=_STYLES.get(explanation.state, "quiet"))
    ]
    if failing.group.last_error:
        error = formatting.long_text(failing.group.last_error)
        blocks.append(
            Notice(text=_("Last error: %s") % error.text, title=error.title, style="quiet")
        )
    blocks.append(
        Controls(
            buttons=list(_buttons(explanation, failing.group, context)),
            links=list(_links(explanation, context)),
        )
    )
    blocks.append(
        DefinitionList(
            id="details",
            caption=_("Details"),
            rows=list(_detail_rows(explanation, context.queue_name)),
        )
    )
    # In a concurrent group, the halted message may not be the first message.
    if explanation.halted_id:
        shown = [message for message in page.messages if message.id == explanation.halted_id]
    else:
        shown = [] if start else list(page.messages)
    if shown:
        payload = payload_display.payload_blocks(shown[0], context)[0]
        caption = _("Payload of message …%s") % printable(shown[0].id[-8:])
        blocks.append(
            replace(payload, caption=caption, text=truncate(payload.text, MAX_PAYLOAD_LENGTH))
        )
    if failing.traceback:
        blocks.append(
            Text(
                id="traceback",
                caption=_("Traceback"),
                text=formatting.escape_lines(failing.traceback),
            )
        )
    blocks.append(_messages_table(page, start, context))
    blocks += (*related_tables(related, context), *incomplete_notice(related, context))
    if not related.history and explanation.state == "empty":
        text = _("There is no record of finished messages, because the HISTORY setting is off.")
        blocks.append(Notice(text=text, style="quiet"))
    try:
        actions = queue.audit_log(group=name, limit=MAX_ACTIONS)
        blocks.append(actions_table(actions, context, limit=MAX_ACTIONS))
    except ServerUnavailable:  # The audit log is in shard 0, which may be on another node.
        blocks.append(Notice(text=_("The audit log is unavailable."), style="warning"))
    return blocks


def _explain_halted_message(explanation: Explanation, context: PageContext) -> Explanation | None:
    """Return the details of a concurrent group's first halted message, or None if it has none.

    This takes a separate call, because the error is stored with the message, not with the group.
    """
    if not (explanation.group.halted and explanation.halted_id):
        return None
    group, queue = context.params["group"], context.queue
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
    name, queue = context.params["group"], context.queue
    explanation, page = queue.explain(name), queue.peek(name, limit=MESSAGES_PER_PAGE)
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


_STYLES = {"halted": "error", "paused": "warning", "unhandled": "warning"}


def _describe_state(explanation: Explanation) -> str:
    params = {
        "group": formatting.identifier(explanation.group.group).text,
        "state": state_cell(explanation.group).text,
        "reason": printable(explanation.reason),
    }
    if explanation.state == "empty":
        return _("Group %(group)s: %(reason)s") % params
    if explanation.state == "paused" and explanation.reason.startswith("paused"):
        return _("Group %(group)s is %(reason)s") % params
    return _("Group %(group)s is %(state)s: %(reason)s") % params


def _detail_rows(explanation: Explanation, queue: str) -> Iterator[tuple[str, Cell]]:
    view, holder = explanation.group, explanation.holder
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
    # While leased, due_at is the lease expiry. A topic's pause has no end time.
    if view.due_at and not (explanation.leased_since or view.paused_topic):
        yield _("Due"), replace(formatting.timestamp(view.due_at), term="due")
    if explanation.leased_since:
        yield (
            _("Leased since"),
            replace(formatting.timestamp(explanation.leased_since), term="leased"),
        )
        process = " ".join(filter(None, (holder.get("host", ""), holder.get("pid", ""))))
        yield _("Worker"), formatting.plain(process or view.holder)
    if view.held_since:
        yield _("Held since"), replace(formatting.timestamp(view.held_since), term="held")
        yield _("Reason"), formatting.long_text(view.held_reason)
    configured = conf.get_config(queue).rates.group
    if rate := view.rate or (configured and configured.text):
        yield _("Rate"), formatting.plain(rate)
    if view.width:
        yield _("In flight"), Cell(f"{view.in_flight} / {view.width}")


def _messages_table(page: MessagePage, start: int, context: PageContext) -> Table:
    table = Table(
        id="messages",
        caption=_("Messages in delivery order"),
        columns=(
            numeric(_("Position")),
            Column(_("Id")),
            Column(_("Topic")),
            Column(_("Payload")),
            Column(_("Published")),
            numeric(_("Bytes")),
        ),
        rows=[
            Row(
                Cell(formatting.format_number(position), style="number"),
                (
                    context.message_cell(message.id, context.params["group"]),
                    context.topic_cell(message.name),
                    payload_display.payload_preview(message, context),
                    formatting.timestamp(message.published_at),
                    formatting.count(message.size_bytes),
                ),
            )
            for position, message in enumerate(page.messages, start + 1)
        ],
        note=_("Total messages: %(count)s.") % {"count": formatting.format_number(page.depth)},
        empty=_("The group has no messages."),
    )
    return paginate(table, context, "group", size=MESSAGES_PER_PAGE, total=page.depth)


def _links(explanation: Explanation, context: PageContext) -> Iterator[Cell]:
    if context.permissions.edit_payloads and explanation.halted_id:
        url = context.url("edit", group=explanation.group.group, message=explanation.halted_id)
        yield Cell(_("Edit payload"), link=url)


def _buttons(
    explanation: Explanation, failing: GroupView, context: PageContext
) -> Iterator[Button]:
    view = explanation.group
    group, hidden = quote(view.group, safe=""), {"back": "group"}
    head = quote(view.head_id, safe="", errors="surrogateescape")
    params = {"group": formatting.identifier(view.group).text}

    def button(
        action: str,
        label: str,
        description: str,
        confirmation: str = "",
        fields: Sequence[Field] = (),
    ) -> Button:
        return Button(
            action=action,
            label=label,
            description=description,
            group=group,
            message_id=head,
            confirmation=confirmation,
            fields=fields,
            hidden=hidden | ({"upto": explanation.cutoff} if action == "purge" else {}),
            is_safe=action != "purge",
        )

    if context.permissions.act:
        is_failing = (view.state == "due" and view.last_error) or (
            view.halted and not view.held_since
        )
        is_parked = view.state == "parked" and not view.paused_topic
        if is_failing or is_parked or view.state in ("halted", "unhandled"):
            yield retry_button(view.group, hidden)
        for row_button in group_buttons(view) if explanation.state != "empty" else ():
            if row_button.action == "pause":
                confirmation = _(
                    "The group stays paused until you resume it. Running handlers are not"
                    " interrupted."
                )
                yield button(
                    "pause",
                    row_button.label,
                    row_button.description,
                    confirmation,
                    [reason_field()],
                )
            elif row_button.action == "resume" and view.state != "halted":
                yield replace(row_button, hidden=hidden, message_id=head)
        for row_button in group_buttons(failing) if explanation.state != "empty" else ():
            if row_button.action == "skip":
                yield replace(row_button, hidden=hidden)
        yield button(
            "rate",
            _("Set rate"),
            _("Set the rate limit of group %(group)s") % params,
            _("Limit how often this group's messages are delivered."),
            [
                Field(
                    name="rate",
                    label=_("Rate"),
                    value=view.rate,
                    help_text=_(
                        "For example, 10/m. Use “none” for no limit, or leave blank for the"
                        " default."
                    ),
                )
            ],
        )
        tiers = [(str(tier), str(tier)) for tier in range(4, -1, -1)]
        if view.depth:
            yield button(
                "set-tier",
                _("Set tier"),
                _("Move group %(group)s to another tier") % params,
                _("Tier 4 is the most urgent. The new tier applies until the group is empty."),
                [Field(name="tier", label=_("Tier"), value=str(view.tier), choices=tiers)],
            )
        if view.token:
            yield release_button(view, hidden)
    if context.permissions.act_in_bulk and (count := count_purgeable(view)):
        yield button(
            "purge",
            _("Delete messages"),
            _("Delete all messages in group %(group)s") % params,
            _(
                "Messages that will be permanently deleted: %(count)s. Messages published after"
                " this page was loaded will be kept."
            )
            % {"count": formatting.format_number(count)},
            [reason_field()],
        )
