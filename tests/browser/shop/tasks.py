"""Tasks for the test site."""

from __future__ import annotations

import threading

from groupqueue.tasks import task
from tests.browser.shop.handlers import is_fixed


@task(priority=100, on_exhausted="dead_letter")
def send_welcome(customer_id: int, to: str) -> str:
    """Simulate a mail server that rejects one customer's mail."""
    if customer_id == 0 and not is_fixed("welcome"):
        raise RuntimeError("the mailbox is full")
    return f"sent to {to}"


@task(group="export:{shop_id}", timeout="1h")
def export_orders(shop_id: int) -> None:
    """Simulate a call that hangs."""
    threading.Event().wait()
