"""Apply `SHOW_PAYLOADS`, which decides how much of a payload operators can see."""

from __future__ import annotations

import copy
import logging
from collections.abc import Mapping
from typing import Any, Protocol

from groupqueue import conf
from groupqueue.core.display_names import TASK_TOPICS
from groupqueue.core.json_output import json_or_repr

log = logging.getLogger("groupqueue")


class Message(Protocol):
    """A decoded message, wherever it is stored."""

    @property
    def topic(self) -> str: ...
    @property
    def payload(self) -> Any: ...
    @property
    def headers(self) -> Mapping[str, Any]: ...


def get_visible_data(
    queue: str, message: Message, failed_topics: set[str] | None = None
) -> dict[str, Any]:
    """Return the "payload" and "headers" that operators can see, omitting those that are hidden.

    A scan passes the same `failed_topics` for every message, so that each topic's error is logged
    once.
    """
    show = conf.get_config(queue).show_payloads
    if not show:
        return {}
    if not callable(show):
        return {
            "payload": json_or_repr(message.payload),
            "headers": json_or_repr(dict(message.headers)),
        }
    try:
        # The function may modify its argument.
        payload = show(message.topic, copy.deepcopy(message.payload))
        is_task = message.topic in TASK_TOPICS and isinstance(payload, dict)
        if is_task and payload != message.payload:
            payload.pop("types", None)  # It repeats the keys of dicts that may have been redacted.
        return {"payload": json_or_repr(payload)}
    except Exception:
        if message.topic not in (failed_topics or ()):
            log.exception("SHOW_PAYLOADS raised an exception; hiding the payload")
        if failed_topics is not None:
            failed_topics.add(message.topic)
        return {}
