"""Give a schedule a last tick at a known time."""

from __future__ import annotations

import time
from datetime import timedelta

TOPIC, KEY = "reports.daily", "gq:{default:0}:schedule:reports.daily"


TICKS_SINCE_1970 = 10


AN_HOUR_AGO, JUST_NOW = 3600.0, 5.0


def interval_with_last_tick(seconds_ago: float) -> timedelta:
    """Return an interval of several years whose latest tick was `seconds_ago` seconds ago."""
    return timedelta(seconds=round((time.time() - seconds_ago) / TICKS_SINCE_1970, 3))
