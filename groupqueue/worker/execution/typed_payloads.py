"""Does a payload have the type that its handler's annotation names?"""

from __future__ import annotations

from typing import Any

from groupqueue.core.delivery import Delivery
from groupqueue.core.payload_types import Misfit
from groupqueue.handlers import Handler


def misfit(handler: Handler[Any], delivery: Delivery) -> str:
    """Give a delivery's payload the handler's type; return what does not fit, or an empty text.

    For a handler with `read_payload`; callers look first, as most handlers have none.
    """
    read = handler.read_payload
    try:
        if read is not None:
            delivery.convert_payload(read)
    except Misfit as error:
        return str(error)
    return ""
