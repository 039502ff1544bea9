"""Parse and format rate limits such as "10/m"."""

from __future__ import annotations

import re
from typing import NamedTuple

from groupqueue.common.durations import UNIT_PATTERN, UNIT_SECONDS
from groupqueue.exceptions import InvalidArgument

_MAX_DISPLAY_PERIODS = 100
MAX_REFILL_DAYS = 3660
"""Ten years. A longer period is probably a typo and would exceed Lua's integer precision."""
MAX_DIGITS = 18
"""The maximum number of digits in a number in a reply. Longer numbers are treated as corrupt."""
_RATE = re.compile(
    r"(?P<count>[0-9]{1,9})/(?P<periods>[0-9]{0,6})"
    rf"(?P<unit>{UNIT_PATTERN})"
    r"(?::(?P<burst>[0-9]{1,9}))?"
)


class Rate(NamedTuple):
    """A limit of one message per interval, with bursts of up to `burst` after an idle period."""

    interval_us: int
    burst: int = 1

    @property
    def argument(self) -> str:
        """The rate encoded as a script argument."""
        return f"{self.interval_us} {self.burst}"

    @property
    def text(self) -> str:
        """The shortest human-readable form, such as "10/m", "1/7s" or "12/h:4"."""
        exact = f"{self.interval_us / 1_000_000:.6f}".rstrip("0").rstrip(".")
        candidates = [f"1/{exact}s"]
        for periods in range(_MAX_DISPLAY_PERIODS, 0, -1):
            for unit, seconds in UNIT_SECONDS.items():
                count = -(periods * seconds * -1_000_000 // self.interval_us)
                if _interval_us(count, periods * seconds) == self.interval_us:
                    candidates.append(f"{count}/{periods if periods > 1 else ''}{unit}")
        shortest = min(reversed(candidates), key=len)
        return f"{shortest}:{self.burst}" if self.burst > 1 else shortest


class Rates(NamedTuple):
    """The rate limits from a queue's settings."""

    queue: Rate | None = None
    """The limit for the queue as a whole."""
    group: Rate | None = None
    """The limit for each group."""


NO_RATES = Rates()


def parse_rate(text: str) -> Rate:
    """Parse a rate such as "10/m": ten messages per minute, or one every six seconds.

    The unit is s, m, h or d, or a word such as "min", with an optional multiplier as in "1/5m".
    "10/m:4" allows bursts of four, following the generic cell rate algorithm (ITU-T I.371).

    Raises:
        InvalidArgument: If the rate is malformed or out of range.
    """
    match = _RATE.fullmatch(text.replace(" ", "")) if isinstance(text, str) else None
    if match is None:
        raise InvalidArgument(
            f'invalid rate {text!r}: use a format such as "10/m", "5/s", "1/5m" or "10/m:4"'
        )
    count, periods = int(match["count"]), int(match["periods"] or 1)
    burst = int(match["burst"] or 1)
    if not (count and periods and burst):
        raise InvalidArgument(f"invalid rate {text!r}: every number must be at least 1")
    rate = Rate(_interval_us(count, periods * UNIT_SECONDS[match["unit"][0]]), burst)
    if rate.interval_us * burst > MAX_REFILL_DAYS * 86_400_000_000:
        raise InvalidArgument(
            f"invalid rate {text!r}: too slow; the time between messages, multiplied by the burst"
            " size, must not exceed ten years"
        )
    return rate


def _interval_us(count: int, seconds: int) -> int:
    """Return the microseconds between messages, rounded up so that the rate is never exceeded."""
    return -(seconds * -1_000_000 // count)


def format_rate(argument: bytes) -> str:
    """Format a stored rate for display. "none" and "" are returned unchanged."""
    interval, _, burst = argument.partition(b" ")
    if all(part.isdigit() and len(part) <= MAX_DIGITS and int(part) for part in (interval, burst)):
        return Rate(int(interval), int(burst)).text
    return argument.decode(errors="replace")
