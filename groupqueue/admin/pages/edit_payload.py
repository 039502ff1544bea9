"""The page for editing the payload of a halted message."""

from __future__ import annotations

from urllib.parse import quote

from django.utils.translation import gettext as _

from groupqueue.actions import edit_payload
from groupqueue.actions.base import ActionResult
from groupqueue.admin.components import Block, Button, Controls, Editor, Field, Notice, Text
from groupqueue.admin.formatting import Cell
from groupqueue.admin.group_tables import reason_field
from groupqueue.admin.request_state import PageContext


def get_blocks(context: PageContext) -> list[Block]:
    """Return the form, or the reason why the payload can't be edited."""
    if not context.permissions.edit_payloads:
        return [Notice(text=_("You don't have permission to view and edit payloads."))]
    group, draft = context.params["group"], context.draft
    message = edit_payload.read(context.queue, group, context.params.get("message", ""))
    if isinstance(message, ActionResult):
        return [Notice(text=message.text)]
    label = _("Task arguments (JSON)") if message.is_task else _("Payload (JSON)")
    button = Button(
        action="edit",
        label=_("Save and retry"),
        description=_("Save and retry this message"),
        group=quote(group, safe=""),
        message_id=quote(message.lease.id, safe="", errors="surrogateescape"),
        confirmation=_(
            "The message keeps its id and its position in the group. The old payload is discarded."
        ),
        fields=[
            Field(
                name="payload",
                label=label,
                kind="textarea",
                value=draft.get("payload", message.text),
            ),
            reason_field(draft.get("why", "")),
        ],
        # Keep the original digest when redisplaying the form, to detect concurrent edits.
        hidden={"digest": draft.get("digest", message.digest), "back": "group"},
        is_safe=True,
    )
    blocks: list[Block] = [Editor(button=button)]
    back = Cell(_("Back to the group"), link=context.url("group", group=group))
    blocks.append(Controls(buttons=(), links=[back]))
    if draft:
        blocks.append(Text(id="payload", caption=_("Stored payload"), text=message.text))
    return blocks
