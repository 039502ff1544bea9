"""Print a repeated traceback only once, on consoles that the project hasn't configured."""

from __future__ import annotations

import copy
import logging
import re

from groupqueue import conf
from groupqueue.core.exception_chains import walk
from groupqueue.core.text_formatting import format_error, printable
from groupqueue.worker.log_escaping import LOGGERS

# After this long, the first traceback is hard to find, so it is printed again.
REPEAT_SECONDS = 600.0
MAX_TRACEBACKS = 1000

_FRAME = re.compile(r'^[ |]+File ".*", line \d+.*$', re.MULTILINE)


class ConsoleFormatter(logging.Formatter):
    """Replaces a traceback with its error if the same types were raised at the same lines."""

    def __init__(self, fmt: str | None = None) -> None:
        super().__init__(fmt)
        self._printed_at: dict[int, float] = {}
        """When each traceback was last printed, by the hash of its exception types and frames."""

    def format(self, record: logging.LogRecord) -> str:
        """Format a record without changing what other log handlers receive."""
        error = record.exc_info[1] if record.exc_info else None
        if error is None or record.name not in LOGGERS or not self._is_repeat(record, error):
            return super().format(record)
        brief = copy.copy(record)
        brief.exc_info = None
        brief.exc_text = None
        line = super().format(brief)
        summary = printable(format_error(error))
        if summary not in line:
            line += f". Error: {summary}"
        return f"{line} (traceback shown earlier)"

    def _is_repeat(self, record: logging.LogRecord, error: BaseException) -> bool:
        """Return whether a traceback was printed recently. If not, record it as printed."""
        # The filter in `log_escaping` has already formatted the traceback.
        frames = _FRAME.findall(record.exc_text or "")
        if not frames:
            return False
        types = [id(type(related)) for related in walk(error, with_context=True)]
        key = hash((*types, *frames))
        printed_at = self._printed_at.get(key)
        if printed_at is not None and record.created - printed_at < REPEAT_SECONDS:
            return True
        if len(self._printed_at) >= MAX_TRACEBACKS:
            self._printed_at.clear()
        self._printed_at[key] = record.created
        return False


def shorten_task_failures() -> None:
    """Also apply the formatter where the Tasks framework prints a final failure by default."""
    if conf.has_default_logging():
        for handler in logging.getLogger("django").handlers:
            if handler.name == "console" and handler.formatter is None:
                handler.setFormatter(ConsoleFormatter())
    # The backport's logger has no handler.
    if logging.lastResort is not None and logging.lastResort.formatter is None:
        logging.lastResort.setFormatter(ConsoleFormatter())
