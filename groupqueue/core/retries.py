"""When is a failed message tried again, and when is it exhausted?"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from groupqueue.core import transient_errors

OnExhausted = Literal["halt", "dead_letter", "dead_letter_group"]
EXHAUSTED_POLICIES: tuple[OnExhausted, ...] = ("halt", "dead_letter", "dead_letter_group")

OUTAGE_SECONDS = 3600.0
FAILOVER_SECONDS, MAX_FAILOVER_SECONDS = 30, 300
"""How long a call waits for a new primary. A server knows a repeated call for ten minutes."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RetryPolicy:
    """What a queue or a handler does after failures and crashes."""

    max_attempts: int = 5
    max_crashes: int = 3
    backoff_base_seconds: float = 1.0
    backoff_cap_seconds: float = 300.0
    max_block_seconds: float | None = None
    """How long retries of one message may block its group, from its first failure on."""
    outage_seconds: float | None = OUTAGE_SECONDS
    """How long trouble outside is waited for; None treats it like any other error."""
    outage_errors: tuple[type[BaseException], ...] = ()
    """Classes that count as trouble outside beside those of core.transient_errors."""
    on_exhausted: OnExhausted = "halt"

    def backoff_seconds(self, failures: int, jitter: float) -> float:
        """Return the wait after the given number of failures (1 after the first).

        Exponential with "equal jitter": half of min(cap, base * 2^(failures-1)) is
        sure, the other half is scaled by `jitter` from 0 to 1 (Marc Brooker,
        "Exponential backoff and jitter", AWS Architecture Blog, 2015).
        """
        # 2^60 seconds is longer than any cap; a much higher power would overflow.
        exponential = self.backoff_base_seconds * 2.0 ** min(failures - 1, 60)
        ceiling = min(self.backoff_cap_seconds, exponential)
        return ceiling / 2 * (1 + jitter)

    def block_left_seconds(self, blocked_seconds: float) -> float:
        """Return how much longer a message may block its group, after so many seconds."""
        if self.max_block_seconds is None:
            return float("inf")
        return self.max_block_seconds - blocked_seconds

    def outage_left_seconds(self, lasted_seconds: float) -> float:
        """Return how much longer trouble outside is waited for, after so many seconds of it."""
        return float("inf") if self.outage_seconds is None else self.outage_seconds - lasted_seconds

    def is_outage(self, error: BaseException) -> bool:
        """Say whether an error is trouble outside, which has a count and a patience of its own."""
        return self.outage_seconds is not None and transient_errors.is_outage(
            error, self.outage_errors
        )

    def is_exhausted(self, failures: int) -> bool:
        """Say whether a message with so many failures is exhausted."""
        return failures >= self.max_attempts

    def is_poison(self, crashes: int) -> bool:
        """Say whether a message with so many crashes is exhausted."""
        return crashes >= self.max_crashes
