"""Convert durations, given as seconds, timedeltas or strings such as "15m"."""

from __future__ import annotations

import datetime
import re
from typing import Any

Duration = float | datetime.timedelta | str

DURATION_HINT = "a string with a unit, such as '90s', '15m' or '3d'"
UNIT_SECONDS = {"s": 1, "m": 60, "h": 3600, "d": 86_400}
UNIT_PATTERN = r"s|secs?|seconds?|m|mins?|minutes?|h|hrs?|hours?|d|days?"
"""The accepted unit names. The first letter of each name is its key in UNIT_SECONDS."""

_DURATION = re.compile(rf"(\d{{1,9}}(?:\.\d+)?) ?({UNIT_PATTERN})")


def parse_duration(text: str) -> float | None:
    """Convert a duration such as 90s, 15m, 2h or 7d to seconds. Return None if it is malformed."""
    match = _DURATION.fullmatch(text)
    return float(match[1]) * UNIT_SECONDS[match[2][0]] if match else None


def to_seconds(value: object) -> Any:
    """Convert a duration to seconds. Return any other value unchanged, for later validation."""
    if isinstance(value, datetime.timedelta):
        return value.total_seconds()
    if isinstance(value, str) and (seconds := parse_duration(value)) is not None:
        return seconds
    return value
