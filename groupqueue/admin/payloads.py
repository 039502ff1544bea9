"""What do pages show of the data in a message? As much as permissions and settings allow."""

from __future__ import annotations

import json
import logging
from typing import Any

from django.utils.translation import gettext as _

from groupqueue import conf
from groupqueue.admin import formatting
from groupqueue.admin.components import Text
from groupqueue.admin.context import Visit
from groupqueue.core.inspection.details import StoredMessage
from groupqueue.core.serializers import json_or_repr
from groupqueue.core.text import truncate

MOST_CHARACTERS = 20_000


log = logging.getLogger("groupqueue")


def shown(message: StoredMessage, visit: Visit) -> dict[str, Any]:
    """Return payload and headers, as far as the user may see them."""
    show = conf.get_config(visit.queue).show_payloads
    if not visit.rights.see_payloads or not show:
        return {}
    if not callable(show):
        return {
            "payload": json_or_repr(message.payload),
            "headers": json_or_repr(dict(message.headers)),
        }
    try:
        return {"payload": json_or_repr(show(message.topic, message.payload))}
    except Exception:
        log.exception("SHOW_PAYLOADS raised an error: the payload stays hidden")
        return {}


def text_of(message: StoredMessage, visit: Visit) -> list[Text]:
    """Return the blocks that show a message's data."""
    data = shown(message, visit)
    if "payload" not in data:
        return [Text(id="payload", caption=_("Payload"), text=_("It is hidden from you."))]
    blocks = [Text(id="payload", caption=_("Payload"), text=_written(data["payload"]))]
    if data.get("headers"):
        blocks.append(Text(id="headers", caption=_("Headers"), text=_written(data["headers"])))
    return blocks


def _written(value: object) -> str:
    text = json.dumps(value, indent=2, ensure_ascii=False, sort_keys=True)
    return truncate(formatting.lines(text), MOST_CHARACTERS)
