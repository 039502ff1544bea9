"""Escape exception text in log records, so that it can't forge lines or control a terminal."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from traceback import TracebackException
from typing import Any

from groupqueue.core.text_formatting import (
    format_error,
    format_frames,
    format_with_messages,
    printable,
)

# The task frameworks log the exceptions of failed tasks themselves.
FRAMEWORK_LOGGERS = ("django.tasks", "django_tasks")
LOGGERS = ("groupqueue", "groupqueue.worker", *FRAMEWORK_LOGGERS)


def install() -> None:
    """Add the escaping filter to the loggers, so that it applies to all log handlers."""
    for name in LOGGERS:
        logging.getLogger(name).addFilter(escape_record)


def escape_record(record: logging.LogRecord) -> bool:
    """Escape a record's message and traceback. `exc_info` is kept for error trackers."""
    try:
        message = record.getMessage()
    except Exception:  # The log handler reports this, whereas a filter must not raise.
        message = ""
    if not message.isprintable():
        record.msg = printable(message)
        record.args = ()
    reason = getattr(record, "reason", None)
    if isinstance(reason, str):
        record.reason = printable(reason)
    error = record.exc_info[1] if record.exc_info else None
    if error is not None:
        try:
            record.exc_text = format_traceback(error)  # Formatters reuse this text.
        except BaseException:
            # The exception can't be formatted. Remove it from the record, because other formatters
            # and error trackers would fail in the same way.
            record.exc_text = format_frames(error) + printable(format_error(error))
            record.exc_info = None
    return True


def format_traceback(error: BaseException) -> str:
    """Format a traceback as Python does, but with each exception's message escaped."""
    text = format_with_messages(error, _format_message).removesuffix("\n")
    return "\n".join(printable(line) for line in text.split("\n"))


def _format_message(summary: TracebackException, **options: Any) -> Iterator[str]:
    """Yield the exception's message as one line, followed by its indented notes."""
    for index, text in enumerate(TracebackException.format_exception_only(summary, **options)):
        indent = "" if index == 0 else "  "
        line = printable(text.removesuffix("\n"))
        yield f"{indent}{line}\n"
