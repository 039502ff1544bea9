"""Inject delays and failures so that `demo_admin` has something to show."""

from __future__ import annotations

import os
import time
import zlib

from groupqueue import Delivery, Reject, Retry

IS_ENABLED = os.environ.get("DEMO_TROUBLE") == "1"
HANDLER_SECONDS = 0.15
RETRY_DELAY_SECONDS = 20


class NoPositionReport(Exception):
    """A simulated permanent failure that exhausts the message's retries."""


def inject(deliveries: list[Delivery]) -> None:
    """Delay every flight and fail a few of them, if DEMO_TROUBLE is set to 1."""
    for delivery in deliveries if IS_ENABLED else ():
        time.sleep(HANDLER_SECONDS)
        # A checksum selects the same aircraft in every run.
        match zlib.crc32(delivery.group.encode()) % 1500:
            case 0:
                raise Reject("aircraft grounded for maintenance")
            case 1:
                raise NoPositionReport(f"no position report from {delivery.group}")
        if delivery.attempt == 1 and zlib.crc32(delivery.id.encode()) % 100 == 0:
            raise Retry(RETRY_DELAY_SECONDS, "the radar feed is busy")
