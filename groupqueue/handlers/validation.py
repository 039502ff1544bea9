"""Check a payload against the type that its handler declares."""

from __future__ import annotations

from typing import Any

from groupqueue.core.delivery import Delivery
from groupqueue.core.payload_types import PayloadMismatch
from groupqueue.handlers.base import Handler


def validate_payload(handler: Handler[Any], delivery: Delivery) -> str:
    """Convert a payload to the handler's declared type.

    Return an error message, or an empty string on success.
    """
    try:
        if handler.read_payload is not None:
            delivery.convert_payload(handler.read_payload)
    except PayloadMismatch as error:
        return str(error)
    return ""
