"""A sync and an async handler for the autodiscovery tests."""

from __future__ import annotations

from groupqueue import Delivery, handler


@handler("handlers_app.sync")
def handle(delivery: Delivery) -> None:
    """Handle a message in a thread."""


@handler("handlers_app.async")
async def handle_async(delivery: Delivery) -> None:
    """Handle a message on the event loop."""
