"""Handlers for the test site. Some fail until a test marks their bug as fixed."""

from __future__ import annotations

import time
from pathlib import Path

from django.conf import settings

from groupqueue import Delivery, handler


def is_fixed(bug: str) -> bool:
    """Return whether a test has marked the bug as fixed."""
    return (Path(settings.DIRECTORY) / f"{bug}-is-fixed").exists()


@handler("orders.paid")
def invoice(delivery: Delivery) -> None:
    """Simulate an invoice handler that was broken by a deployment."""
    if (bug := delivery.payload.get("bug")) and not is_fixed(bug):
        rate = delivery.payload["vat"]
        raise ValueError(f"order {delivery.group.partition('-')[2]} has no VAT rate {rate!r}")


@handler("mail.receipt", queue="mail", max_attempts=1)
def receipt(delivery: Delivery) -> None:
    """Simulate a mail server that rejects receipts."""
    if not is_fixed("mail"):
        raise RuntimeError(f"mailbox of {delivery.payload['to']} is full")


@handler("stock.sync")
def sync(delivery: Delivery) -> None:
    """Simulate a slow call to a partner's API."""
    time.sleep(delivery.payload.get("seconds", 0))


@handler("reports.quarterly_revenue_by_region", every="90d")
def report(_delivery: Delivery) -> None:
    """Do nothing. This handler exists so that the admin has a periodic schedule to show."""
