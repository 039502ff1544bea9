"""What goes wrong on the site of `demo_admin`, so that its admin has something to show."""

from __future__ import annotations

import os
import time
import zlib

from groupqueue import Delivery, Reject, Retry

IS_WANTED = os.environ.get("DEMO_TROUBLE") == "1"
HANDLER_SECONDS = 0.15
MISSING_PAPERS_SECONDS = 20


class NoPositionReport(Exception):
    """An aircraft does not answer, however often it is asked."""


def strike(deliveries: list[Delivery]) -> None:
    """Take some time for each flight, and fail for a few; do nothing if DEMO_TROUBLE is not 1."""
    for delivery in deliveries if IS_WANTED else ():
        time.sleep(HANDLER_SECONDS)
        # By checksum: the same aircraft whenever the demo runs, and no list to keep.
        match zlib.crc32(delivery.group.encode()) % 150:
            case 0:
                raise Reject("grounded: a mechanic has to release it")
            case 1:
                raise NoPositionReport(f"{delivery.group} does not report its position")
        if delivery.attempt == 1 and zlib.crc32(delivery.id.encode()) % 15 == 0:
            raise Retry(MISSING_PAPERS_SECONDS)
