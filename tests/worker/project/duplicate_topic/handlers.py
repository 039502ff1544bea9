"""A handler that conflicts with one in the main test app."""

from __future__ import annotations

from groupqueue import Delivery, handler


@handler("note")
def duplicate(delivery: Delivery) -> None:
    """Never runs, because the topic already has a handler."""
