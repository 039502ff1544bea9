"""Display message payloads and headers, subject to permissions and `SHOW_PAYLOADS`."""

from __future__ import annotations

import json
import logging
from typing import Any

from django.utils.translation import gettext as _

from groupqueue import conf
from groupqueue.admin import formatting
from groupqueue.admin.components import Text
from groupqueue.admin.request_state import PageContext
from groupqueue.core.inspection.group_and_message_details import StoredMessage
from groupqueue.core.json_output import json_or_repr
from groupqueue.core.text_formatting import printable, truncate

MAX_DISPLAY_LENGTH = 20_000
MAX_PREVIEW_LENGTH = 500


log = logging.getLogger("groupqueue")


def get_visible_data(message: StoredMessage, context: PageContext) -> dict[str, Any]:
    """Return the payload and headers that the user is allowed to see."""
    show = conf.get_config(context.queue_name).show_payloads
    if not context.permissions.see_payloads or not show:
        return {}
    if not callable(show):
        return {
            "payload": json_or_repr(message.payload),
            "headers": json_or_repr(dict(message.headers)),
        }
    try:
        return {"payload": json_or_repr(show(message.topic, message.payload))}
    except Exception:
        log.exception("SHOW_PAYLOADS raised an exception; hiding the payload")
        return {}


def payload_blocks(message: StoredMessage, context: PageContext) -> list[Text]:
    """Return the blocks that display a message's payload and headers."""
    data = get_visible_data(message, context)
    if "payload" not in data:
        return [Text(id="payload", caption=_("Payload"), text=_("The payload is hidden."))]
    blocks = [Text(id="payload", caption=_("Payload"), text=_format_json(data["payload"]))]
    if data.get("headers"):
        blocks.append(Text(id="headers", caption=_("Headers"), text=_format_json(data["headers"])))
    return blocks


def payload_preview(message: StoredMessage, context: PageContext) -> formatting.Cell:
    """Return a one-line cell with as much of a message's payload as the user may see."""
    data = get_visible_data(message, context)
    if "payload" not in data:
        return formatting.Cell(_("hidden"), style="quiet")
    text = printable(truncate(json.dumps(data["payload"], ensure_ascii=False), MAX_PREVIEW_LENGTH))
    return formatting.Cell(truncate(text, formatting.MAX_TEXT_LENGTH), text, "long-text preview")


def _format_json(value: object) -> str:
    text = json.dumps(value, indent=2, ensure_ascii=False, sort_keys=True)
    return truncate(formatting.escape_lines(text), MAX_DISPLAY_LENGTH)
