"""Convert local timestamps to the server time of a shard."""

from __future__ import annotations

import math
import time
from typing import NamedTuple

# Rounding gives all senders the same converted commit time despite their different latencies.
OFFSET_STEP_MS = 100


class ClockReading(NamedTuple):
    """A server timestamp, with the local monotonic times before and after it was read."""

    server_ms: int
    sent_at: float
    received_at: float

    def before_ms(self, local_time: float) -> int:
        """Convert a local monotonic time to server time, erring on the early side."""
        return self.server_ms - max(0, math.ceil((self.received_at - local_time) * 1000))

    def offset_ms(self) -> int:
        """Return the offset of the server's clock from the local wall clock.

        Because of network latency, the offset is only known to lie within a range. The value in
        that range that is closest to zero is returned.
        """
        before, wall_ms, after = time.monotonic(), time.time() * 1000, time.monotonic()
        lowest = self.server_ms + (before - self.received_at) * 1000 - wall_ms
        highest = self.server_ms + (after - self.sent_at) * 1000 - wall_ms
        return round(min(max(0, lowest), highest) / OFFSET_STEP_MS) * OFFSET_STEP_MS
