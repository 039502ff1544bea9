"""When has a worker process done what it was started for?"""

from __future__ import annotations

import time
from collections.abc import Callable

from groupqueue.worker.options import WorkerOptions


class Limits:
    """--max-messages, --max-seconds and --burst, as one process keeps to them."""

    def __init__(self, options: WorkerOptions, on_counted: Callable[[int], None]) -> None:
        """`on_counted` is told how many messages may still be claimed, whenever that changes."""
        self.messages_left = options.max_messages
        """None for any number."""
        self.ends_at = None
        """When no more is claimed, monotonic; None for never."""
        if options.max_seconds is not None:
            self.ends_at = time.monotonic() + options.max_seconds
        self.is_burst = options.burst
        self._on_counted = on_counted

    def count(self, claimed: int) -> None:
        """Count messages that were claimed; a negative number takes back what was not begun."""
        if self.messages_left is not None:
            self.messages_left -= claimed
            self._on_counted(self.messages_left)

    def reached(self, *, is_idle: bool, is_drained: bool) -> str:
        """Return which limit is reached, empty for none.

        `is_idle`: whether nothing is in flight; `is_drained`: whether a burst has come to its end.
        """
        if self.ends_at is not None and time.monotonic() >= self.ends_at:
            return "max_seconds"
        if self.messages_left == 0 and is_idle:
            return "max_messages"
        return "burst" if is_drained else ""
