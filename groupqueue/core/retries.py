"""The retry policy: backoff delays and limits on attempts and crashes."""

from __future__ import annotations

import sys
from dataclasses import dataclass
from typing import Literal, get_args

from groupqueue.core import transient_errors

OnExhausted = Literal["halt", "halt_named", "dead_letter", "dead_letter_group"]
EXHAUSTED_POLICIES: tuple[OnExhausted, ...] = get_args(OnExhausted)

UNLIMITED_ATTEMPTS = sys.maxsize
"""The attempt limit used with `retry_for`, which allows any number of attempts."""
LIMIT_REASONS = ("max_attempts", "max_block", "retry_for")
"""The reasons that are recorded when a message reaches a limit set by one of these options."""
OUTAGE_SECONDS = 3600.0
SLOW_FAILURE_SECONDS = 0.1
"""A failure that takes less time never makes its retry wait for a turn."""
FAILOVER_SECONDS, MAX_FAILOVER_SECONDS = 30, 300
"""How long a call waits for a new primary. The server deduplicates retries for ten minutes."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RetryPolicy:
    """How a queue or handler responds to failures and crashes."""

    max_attempts: int = 5
    max_crashes: int = 3
    backoff_base_seconds: float = 1.0
    backoff_cap_seconds: float = 300.0
    max_block_seconds: float | None = None
    """How long a message's retries may block its group, measured from the first failure."""
    outage_seconds: float | None = OUTAGE_SECONDS
    """How long to retry transient errors. None treats them like any other error."""
    outage_errors: tuple[type[BaseException], ...] = ()
    """Exception classes to treat as transient in addition to the built-in ones."""
    on_exhausted: OnExhausted = "halt"

    @property
    def time_limit_reason(self) -> str:
        """The option that set `max_block_seconds`."""
        return "retry_for" if self.max_attempts == UNLIMITED_ATTEMPTS else "max_block"

    def backoff_seconds(self, failures: int, jitter: float) -> float:
        """Return the retry delay after the given number of failures.

        Uses exponential backoff with "equal jitter": half of min(cap, base * 2^(failures-1)) is
        fixed, and the other half is scaled by `jitter`, from 0 to 1 (Marc Brooker, "Exponential
        backoff and jitter", AWS Architecture Blog, 2015).
        """
        # 2^60 seconds is longer than any cap; a much higher power would overflow.
        exponential = self.backoff_base_seconds * 2.0 ** min(failures - 1, 60)
        ceiling = min(self.backoff_cap_seconds, exponential)
        return ceiling / 2 * (1 + jitter)

    def block_left_seconds(self, blocked_seconds: float) -> float:
        """Return how much longer a message may block its group."""
        if self.max_block_seconds is None:
            return float("inf")
        return self.max_block_seconds - blocked_seconds

    def exhausts_attempts_before_max_block(self) -> bool:
        """Return whether the attempts run out before `max_block` is reached.

        This is always False if the attempt limit was set explicitly.
        """
        # An explicit attempt limit clears outage_seconds.
        if self.max_block_seconds is None or self.outage_seconds is None:
            return False
        exponential_attempts = min(self.max_attempts, 60)
        total = sum(
            self.backoff_seconds(failures, 1) for failures in range(1, exponential_attempts)
        )
        total += (self.max_attempts - exponential_attempts) * self.backoff_cap_seconds
        return total < self.max_block_seconds

    def outage_left_seconds(self, elapsed_seconds: float) -> float:
        """Return the time left in the retry window for transient errors."""
        return (
            float("inf") if self.outage_seconds is None else self.outage_seconds - elapsed_seconds
        )

    def is_outage(
        self,
        error: BaseException,
        *,
        is_migrating: bool = False,
        is_project_file: transient_errors.FileTest | None = None,
    ) -> bool:
        """Return whether an error is transient.

        Transient errors are counted separately and have their own retry window.
        """
        return self.outage_seconds is not None and transient_errors.is_outage(
            error, self.outage_errors, is_migrating=is_migrating, is_project_file=is_project_file
        )

    def is_exhausted(self, failures: int) -> bool:
        """Return whether a message has reached the attempt limit."""
        return failures >= self.max_attempts

    def is_poison(self, crashes: int) -> bool:
        """Return whether a message has reached the crash limit."""
        return crashes >= self.max_crashes
