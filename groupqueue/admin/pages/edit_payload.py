"""The page for editing the payload of a halted message, and for confirming the changes.

Every button posts the draft to the "edit" action. The `step` field says what happens next:

- "review" shows the diff.
- "edit" returns to the editor.
- Without a step, the payload is saved. If that fails but can be retried, the diff is shown again.

The `digest` field identifies the stored payload that the user saw, to detect concurrent edits.
"""

from __future__ import annotations

from dataclasses import replace
from urllib.parse import quote

from django.utils.translation import gettext as _

from groupqueue.actions import edit_payload
from groupqueue.actions.base import ActionResult
from groupqueue.admin.components import Block, Button, Controls, Editor, Field, Notice, Text
from groupqueue.admin.consequences import get_call_formatter
from groupqueue.admin.formatting import Cell
from groupqueue.admin.group_tables import reason_field
from groupqueue.admin.request_state import PageContext
from groupqueue.core.text_formatting import printable
from groupqueue.exceptions import InvalidArgument, InvalidMessage
from groupqueue.reports.effects import GroupEffects


def get_blocks(context: PageContext) -> list[Block]:
    """Return the editor, the diff of a submitted draft, or why the payload can't be edited."""
    if not context.permissions.edit_payloads:
        return [Notice(text=_("You don't have permission to view and edit payloads."))]
    group = context.params["group"]
    draft = context.draft
    message = edit_payload.read(context.queue, group, context.params.get("message", ""))
    if isinstance(message, ActionResult):  # The message can't be edited, and the result says why.
        return [Notice(text=message.text)]
    blocks: list[Block] = []
    if draft and draft.get("digest") != message.digest:
        text = _("The stored payload changed while you were editing. Saving will overwrite it.")
        blocks.append(Notice(text=text))
    if draft and draft.get("step") != "edit":
        try:
            return [*blocks, *_review_blocks(message, context)]
        except (InvalidArgument, InvalidMessage) as error:  # Let the user correct the draft.
            blocks.append(Notice(text=printable(str(error)), style="error"))
    field = Field(
        name="payload",
        label=_("Task arguments (JSON)") if message.is_task else _("Payload (JSON)"),
        kind="textarea",
        value=draft.get("payload", message.text),
    )
    button = _button(message, _("Review changes"), step="review")
    back = Cell(_("Back to the group"), link=context.url("group", group=group))
    blocks += (Editor(button=replace(button, fields=[field])), Controls(buttons=(), links=[back]))
    if draft:
        blocks.append(Text(id="payload", caption=_("Stored payload"), text=message.text))
    return blocks


def _review_blocks(message: edit_payload.EditableMessage, context: PageContext) -> list[Block]:
    payload = context.draft.get("payload", "")
    revision = edit_payload.revise(context.queue, message, payload)
    save = replace(
        _button(message, _("Save and retry"), payload=payload, back="group"),
        confirmation=_(
            "The message keeps its id and its position in the group. The old payload is discarded."
            " If the retry succeeds, the group's later messages will run."
        ),
        fields=[reason_field(context.draft.get("why", ""))],
    )
    undone = (
        GroupEffects(context.queue, message.lease.group).start().warn(get_call_formatter(context))
    )
    warnings = [Notice(text=text) for text in (revision.warning, undone) if text]
    return [
        *warnings,
        Text(id="diff", caption=_("Changes"), text=revision.diff),
        Editor(button=save),
        Controls(buttons=[_button(message, _("Keep editing"), payload=payload, step="edit")]),
    ]


def _button(message: edit_payload.EditableMessage, label: str, **hidden: str) -> Button:
    return Button(
        action="edit",
        label=label,
        description=label,
        group=quote(message.lease.group, safe=""),
        message_id=quote(message.lease.id, safe="", errors="surrogateescape"),
        hidden={"digest": message.digest, **hidden},
        is_safe=True,
    )
