"""Display message payloads and headers, subject to permissions and `SHOW_PAYLOADS`."""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import replace
from typing import Any, TypeGuard

from django.utils.translation import gettext as _

from groupqueue import conf
from groupqueue.admin import formatting
from groupqueue.admin.components import Text
from groupqueue.admin.request_state import PageContext
from groupqueue.core.display_names import TASK_TOPICS, format_payload, get_name
from groupqueue.core.text_formatting import printable, truncate
from groupqueue.reports import payload_visibility
from groupqueue.reports.declared_tasks import find_task
from groupqueue.reports.payload_visibility import Message

MAX_PREVIEW_LENGTH = 500
MAX_INLINE_ARGUMENT_LENGTH = 80


def can_see_arguments(context: PageContext) -> bool:
    """Return whether the user may see payloads, at least in part."""
    config = conf.get_config(context.queue_name)
    return context.permissions.see_payloads and bool(config.show_payloads)


def get_visible_data(message: Message, context: PageContext) -> dict[str, Any]:
    """Return the payload and headers that the user is allowed to see."""
    if not context.permissions.see_payloads:
        return {}
    return payload_visibility.get_visible_data(context.queue_name, message)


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


def arguments_block(message: Message, context: PageContext) -> Text | None:
    """Return a task's visible arguments by parameter name, or None if no call is visible."""
    payload = get_visible_data(message, context).get("payload")
    if not _is_call(payload, message.topic):
        return None
    name = get_name(message.topic, message.payload)
    lines = [
        f"{printable(str(parameter))} = {_format_argument(value)}"
        for parameter, value in _name_arguments(name, payload["args"], payload["kwargs"])
    ]
    text = "\n".join(lines) or _("The call has no arguments.")
    return Text(id="arguments", caption=_("Arguments"), text=text)


def call_cell(message: Message, context: PageContext, *, link: str = "") -> formatting.Cell:
    """Return a cell such as `send(17)` or `orders.paid {"id": 17}`, as far as the user may see it.

    The cell's title has a longer version of its text, so the two are equal if the payload fits.
    """
    if not message.topic:  # The message couldn't be decoded.
        return formatting.Cell(_("unreadable"), style="quiet", link=link)
    name = get_name(message.topic, message.payload)
    bare = bare_call_cell(message.topic, name, context, link=link)
    data = get_visible_data(message, context)
    if "payload" not in data:
        return bare
    text = format_payload(message.topic, data["payload"])
    if not _is_call(data["payload"], message.topic):
        text = f"{bare.text} {text}"
    text = printable(truncate(text, MAX_PREVIEW_LENGTH))
    return replace(bare, text=truncate(text, formatting.MAX_TEXT_LENGTH), title=text)


def bare_call_cell(
    topic: str, name: str, context: PageContext, *, link: str = ""
) -> formatting.Cell:
    """Return a cell for a call whose arguments aren't available: `send(…)`, or the topic."""
    text = name if name == topic else f"{name.rpartition('.')[2]}(…)"
    text = truncate(printable(text), formatting.MAX_TEXT_LENGTH) or _("unknown")
    subject = None
    if name and name != context.params.get("topic"):  # A page about one task needs no such links.
        subject = replace(context.topic_cell(name), text=_("topic") if name == topic else _("task"))
    return formatting.Cell(text, printable(name), "long-text preview", link=link, subject=subject)


def format_json(value: object) -> str:
    """Format a value as indented JSON, with control characters escaped."""
    return formatting.escape_lines(json.dumps(value, indent=2, ensure_ascii=False, sort_keys=True))


def _is_call(payload: Any, topic: str) -> TypeGuard[dict[str, Any]]:
    """Return whether a payload has the form of a task's call, which redaction may not preserve."""
    match payload:
        case {"task": str(), "args": list(), "kwargs": dict()}:
            return topic in TASK_TOPICS
    return False


def _name_arguments(path: str, args: list[Any], kwargs: dict[str, Any]) -> list[tuple[str, Any]]:
    if task := find_task(path):
        with suppress(TypeError):  # The parameters may have changed since the call.
            task.signature.bind(*args, **kwargs)
            return [*task.signature.bind_partial(*args).arguments.items(), *kwargs.items()]
    numbered = [(_("argument %d") % number, value) for number, value in enumerate(args, 1)]
    return [*numbered, *kwargs.items()]


def _format_argument(value: object) -> str:
    text = json.dumps(value, ensure_ascii=False)
    return printable(text) if len(text) <= MAX_INLINE_ARGUMENT_LENGTH else format_json(value)
