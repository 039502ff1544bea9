"""Apply `SHOW_PAYLOADS`, which decides how much of a payload operators can see."""

from __future__ import annotations

import copy
import logging
from collections.abc import Mapping
from typing import Any, Protocol

from groupqueue import conf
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


def get_visible_data(queue: str, message: Message) -> dict[str, Any]:
    """Return the "payload" and "headers" that operators can see, omitting those that are hidden."""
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
        return {"payload": json_or_repr(show(message.topic, copy.deepcopy(message.payload)))}
    except Exception:
        log.exception("SHOW_PAYLOADS raised an exception; hiding the payload")
        return {}
