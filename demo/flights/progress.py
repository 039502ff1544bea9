"""A progress bar for the demo."""

from __future__ import annotations

import sys
import time

BAR_WIDTH = 40


class Progress:
    """A progress bar that falls back to periodic log lines if the output is not a terminal."""

    def __init__(self, total: int) -> None:
        self._total = total
        self._is_terminal = sys.stderr.isatty()
        self._next_at = 0.0

    def show(self, done: int, *, is_last: bool = False) -> None:
        """Display the progress. Updates are rate-limited, except for the last one."""
        now = time.monotonic()
        if now < self._next_at and not is_last:
            return
        self._next_at = now + (0.1 if self._is_terminal else 3.0)
        bar = "#" * (BAR_WIDTH * done // self._total)
        text = f"[{bar:<{BAR_WIDTH}}] {done:,} of {self._total:,} flights"
        if self._is_terminal:
            print("\r" + text, end="\n" if is_last else "", file=sys.stderr, flush=True)
        else:
            print(text, file=sys.stderr, flush=True)
