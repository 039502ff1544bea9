"""Display message payloads and headers, subject to permissions and `SHOW_PAYLOADS`."""

from __future__ import annotations

import json
from typing import Any

from django.utils.translation import gettext as _

from groupqueue.admin import formatting
from groupqueue.admin.components import Text
from groupqueue.admin.request_state import PageContext
from groupqueue.core.display_names import format_payload
from groupqueue.core.text_formatting import printable, truncate
from groupqueue.payloads import visibility
from groupqueue.payloads.visibility import Message

MAX_PREVIEW_LENGTH = 500


def get_visible_data(message: Message, context: PageContext) -> dict[str, Any]:
    """Return the payload and headers that the user is allowed to see."""
    if not context.permissions.see_payloads:
        return {}
    return visibility.get_visible_data(context.queue_name, message)


def payload_blocks(message: Message, context: PageContext) -> list[Text]:
    """Return the blocks that display a message's payload and headers."""
    data = get_visible_data(message, context)
    if "payload" not in data:
        return [Text(id="payload", caption=_("Payload"), text=_("The payload is hidden."))]
    if not message.topic:
        text = _("The message is corrupt, or the queue's codec can't decode it.")
        return [Text(id="payload", caption=_("Payload"), text=text)]
    blocks = [Text(id="payload", caption=_("Payload"), text=format_json(data["payload"]))]
    if data.get("headers"):
        blocks.append(Text(id="headers", caption=_("Headers"), text=format_json(data["headers"])))
    return blocks


def payload_preview(message: Message, context: PageContext) -> formatting.Cell:
    """Return a one-line cell with as much of a message's payload as the user may see.

    The cell's title has a longer version of its text, so the two are equal if the payload fits.
    """
    data = get_visible_data(message, context)
    if "payload" not in data:
        return formatting.Cell(_("hidden"), style="quiet")
    if not message.topic:  # The message couldn't be decoded.
        return formatting.Cell(_("unreadable"), style="quiet")
    text = printable(truncate(format_payload(message.topic, data["payload"]), MAX_PREVIEW_LENGTH))
    short_text = truncate(text, formatting.MAX_TEXT_LENGTH)
    return formatting.Cell(short_text, title=text, style="long-text preview")


def format_json(value: object) -> str:
    """Format a value as indented JSON, with control characters escaped."""
    return formatting.escape_lines(json.dumps(value, indent=2, ensure_ascii=False, sort_keys=True))
